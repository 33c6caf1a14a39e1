//! Transfers between real directories, and to and from GNU tar.
#![expect(clippy::disallowed_methods, reason = "tests write the files that users would")]

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use ::tar::{Builder, EntryType, Header};
use flocker_base::{Clock as _, SystemClock, WallTime};
use proptest::prelude::*;
use rustix::fs::{CWD, FileType, Mode, XattrFlags};

use super::*;
use crate::file_tree::FolderTree;
use crate::fs::xattr;

const MIB: u64 = 1 << 20;

fn directories<const N: usize>() -> (tempfile::TempDir, [PathBuf; N]) {
    let top = tempfile::tempdir().unwrap();
    let paths = std::array::from_fn(|number| top.path().join(number.to_string()));
    paths.iter().for_each(|path| fs::create_dir(path).unwrap());
    (top, paths)
}

/// Everything that a transfer keeps, by path.
fn describe(root: &Path) -> BTreeMap<PathBuf, String> {
    let (mut all, mut pending) = (BTreeMap::new(), vec![root.to_owned()]);
    while let Some(path) = pending.pop() {
        let found = path.symlink_metadata().unwrap();
        let (mut content, mut attributes) = (String::new(), Vec::new());
        if found.is_dir() {
            pending.extend(fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
        } else if found.is_symlink() {
            content = format!("{:?}", fs::read_link(&path).unwrap());
        } else if found.is_file() {
            content = format!("{} {}", found.nlink(), blake3::hash(&fs::read(&path).unwrap()));
        }
        if found.is_dir() || found.is_file() {
            attributes = xattr::read(File::open(&path).unwrap()).unwrap();
        }
        let (owner, time) = ((found.uid(), found.gid()), (found.mtime(), found.mtime_nsec()));
        let (mode, device) = (found.mode(), found.rdev());
        let text = format!("{mode:o} {owner:?} {time:?} {device} {content} {attributes:?}");
        all.insert(path.strip_prefix(root).unwrap().to_owned(), text);
    }
    all
}

/// One of every kind of file. Only root can make some of them.
fn populate(root: &Path) {
    let long = root.join("d".repeat(120));
    fs::create_dir_all(long.join("empty")).unwrap();
    fs::write(long.join("n".repeat(200)), "long").unwrap();
    fs::write(root.join("file"), "content").unwrap();
    fs::write(
        root.join(<std::ffi::OsStr as std::os::unix::ffi::OsStrExt>::from_bytes(b"a\n\xff")),
        "",
    )
    .unwrap();
    fs::hard_link(root.join("file"), long.join("link")).unwrap();
    symlink("/etc/passwd", root.join("absolute")).unwrap();
    symlink("t".repeat(150), root.join("dangling")).unwrap();
    let sparse = File::create(root.join("sparse")).unwrap();
    (1..8).for_each(|n| sparse.write_all_at(b"data", n * MIB + 5).unwrap());
    sparse.set_len(9 * MIB).unwrap();
    rustix::fs::mknodat(CWD, root.join("pipe"), FileType::Fifo, Mode::RUSR | Mode::WUSR, 0)
        .unwrap();
    let set = |path: PathBuf, name: &str, value: &[u8]| {
        rustix::fs::setxattr(path, name, value, XattrFlags::empty()).unwrap();
    };
    set(root.join("file"), "user.a=%b", b"binary\n\0\xff");
    // user::rwx, user:10:r--, group::r-x, mask::r-x, other::---
    let entries = [
        (1_u16, 7_u16, u32::MAX),
        (2, 4, 10),
        (4, 5, u32::MAX),
        (16, 5, u32::MAX),
        (32, 0, u32::MAX),
    ];
    let entries = entries.map(|(tag, bits, id)| {
        [&tag.to_le_bytes()[..], &bits.to_le_bytes(), &id.to_le_bytes()].concat()
    });
    let list = [vec![2, 0, 0, 0], entries.concat()].concat();
    set(root.join("sparse"), "system.posix_acl_access", &list);
    set(long, "system.posix_acl_default", &list);
    if rustix::process::geteuid().is_root() {
        std::os::unix::fs::chown(root.join("file"), Some(3_000_000), Some(999)).unwrap();
        std::os::unix::fs::lchown(root.join("absolute"), Some(33), Some(33)).unwrap();
        std::os::unix::fs::chown(root, Some(999), Some(998)).unwrap();
        let null = rustix::fs::makedev(1, 3);
        rustix::fs::mknodat(CWD, root.join("null"), FileType::CharacterDevice, Mode::RUSR, null)
            .unwrap();
    }
    fs::set_permissions(root.join("file"), Permissions::from_mode(0o4751)).unwrap();
    fs::set_permissions(root, Permissions::from_mode(0o1770)).unwrap();
}

fn apply(mut stream: &[u8], to: &Path) -> Result<Totals> {
    unpack(&mut stream, to, "", &mut |_| Ok(()))
}

/// A time at which every file counts as settled.
fn later() -> WallTime {
    SystemClock.wall() + std::time::Duration::from_secs(60)
}

fn pass(scanner: &mut Scanner, to: &Path, now: WallTime) -> Totals {
    let mut stream = Vec::new();
    scanner.send(&mut stream, now, false).unwrap();
    apply(&stream, to).unwrap()
}

fn import(mut archive: &[u8], to: &Path) -> Result<Totals> {
    let mut stream = Vec::new();
    send_tar(&mut archive, &mut stream)?;
    apply(&stream, to)
}

fn gnu_tar(directory: &Path, arguments: &[&str]) -> Vec<u8> {
    let output = Command::new("tar").current_dir(directory).args(arguments).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

fn is_sparse(root: &Path) -> bool {
    root.join("sparse").metadata().unwrap().blocks() * 512 < MIB
}

#[test]
fn a_directory_is_copied_with_all_its_metadata_and_left_unchanged() {
    let (_top, [from, to]) = directories();
    populate(&from);
    let before = describe(&from);
    let totals = pass(&mut Scanner::new(from.clone()), &to, later());
    assert_eq!((describe(&to), describe(&from)), (before.clone(), before));
    assert!(is_sparse(&to) && totals.incomplete == 0);
    assert_eq!(measure(&from).unwrap().files, totals.files);
}

#[test]
fn a_single_file_can_be_the_root() {
    let (_top, [from, to]) = directories();
    fs::write(from.join("db.sqlite"), "rows").unwrap();
    let mut stream = Vec::new();
    Scanner::new(from.join("db.sqlite")).send(&mut stream, later(), true).unwrap();
    unpack(&mut stream.as_slice(), &to, "member", &mut |_| Ok(())).unwrap();
    assert_eq!(fs::read(to.join("member")).unwrap(), b"rows");
    assert!(matches!(apply(&stream, &to), Err(TransferError::Damaged(_))));
}

#[test]
fn a_later_pass_sends_only_changed_files_and_blocks() {
    let (_top, [from, to]) = directories();
    populate(&from);
    fs::write(from.join("table"), vec![7; 8 << 20]).unwrap();
    let mut scanner = Scanner::new(from.clone());
    // These files have just changed, so their time stamps prove nothing yet.
    let first = pass(&mut scanner, &to, WallTime::default());
    assert_eq!(pass(&mut scanner, &to, later()).files, first.files);
    assert_eq!(pass(&mut scanner, &to, later()), Totals::default());
    let table = File::options().write(true).open(from.join("table")).unwrap();
    table.write_all_at(b"row", 3 * MIB).unwrap();
    table.set_len(7 * MIB).unwrap();
    let totals = pass(&mut scanner, &to, later());
    assert_eq!((totals.files, totals.bytes), (1, 256 << 10));
    assert_eq!(describe(&to), describe(&from));
}

/// A change that fails, such as a link to a directory, is left out.
fn change(root: &Path, (kind, one, other, block): (u8, usize, usize, u64)) -> io::Result<()> {
    const PATHS: [&str; 6] = ["a", "b", "c", "a/x", "b/x", "a/x/y"];
    let (one, other) = (root.join(PATHS[one]), root.join(PATHS[other]));
    let open = || File::options().write(true).create(true).truncate(false).open(&one);
    match kind {
        0 | 1 => open()?.write_all_at(&[kind + 1; 5000], block * 300_000),
        2 => open()?.set_len(block * 300_000),
        3 => crate::fs::sparse::punch(&open()?, block * 262_144, 600_000),
        4 => fs::create_dir(one),
        5 => fs::remove_file(&one).or_else(|_| fs::remove_dir_all(&one)),
        6 => fs::rename(one, other),
        7 => fs::hard_link(one, other),
        _ => symlink("missing/target", one),
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn each_pass_makes_the_copy_equal_after_any_changes(
        rounds in prop::collection::vec(prop::collection::vec((0..9_u8, 0..6_usize, 0..6_usize, 0..7_u64), 0..10), 1..5)
    ) {
        let (_top, [from, to]) = directories();
        let mut scanner = Scanner::new(from.clone());
        for changes in rounds {
            changes.into_iter().for_each(|step| drop(change(&from, step)));
            pass(&mut scanner, &to, SystemClock.wall());
            prop_assert_eq!(describe(&to), describe(&from));
        }
    }

    #[test]
    fn a_damaged_stream_never_writes_outside(at in any::<prop::sample::Index>(), byte in any::<u8>()) {
        let (top, [to, outside]) = directories();
        let archive = archive(&[(EntryType::Symlink, "up", "../1"), (EntryType::Regular, "uq/file", "")]);
        let mut stream = Vec::new();
        send_tar(&mut archive.as_slice(), &mut stream).unwrap();
        *at.get_mut(&mut stream) = byte;
        drop(apply(&stream, &to));
        prop_assert_eq!(fs::read_dir(outside).unwrap().count(), 0);
        prop_assert_eq!(fs::read_dir(top.path()).unwrap().count(), 2);
    }
}

#[test]
fn an_exported_archive_is_read_by_gnu_tar_and_by_the_import() {
    let (top, [from, extracted, imported]) = directories();
    populate(&from);
    let (mut stream, mut archive) = (Vec::new(), Vec::new());
    send_snapshot(&FolderTree::new(top.path()).unwrap(), b"0", &mut stream).unwrap();
    write_tar(&mut stream.as_slice(), "unused", &mut archive).unwrap();
    fs::write(top.path().join("tar"), &archive).unwrap();
    gnu_tar(&extracted, &["--numeric-owner", "--xattrs", "--acls", "-xpf", "../tar"]);
    import(&archive, &imported).unwrap();
    assert_eq!(describe(&imported), describe(&from));
    assert_eq!(describe(&extracted), describe(&from));
    assert!(is_sparse(&imported));
}

#[test]
fn each_format_of_gnu_tar_is_imported() {
    let (_top, [from]) = directories();
    populate(&from);
    for version in ["0.0", "0.1", "1.0"] {
        let (_top, [to]) = directories();
        let version = format!("--sparse-version={version}");
        let archive =
            gnu_tar(&from, &["--xattrs", "--acls", "--numeric-owner", "-S", &version, "-c", "."]);
        import(&archive, &to).unwrap();
        assert_eq!(describe(&to), describe(&from), "{version}");
    }
    let (_top, [to]) = directories();
    import(&gnu_tar(&from, &["--format=gnu", "-S", "-c", "."]), &to).unwrap();
    assert!(describe(&to).keys().eq(describe(&from).keys()) && is_sparse(&to));
    assert_eq!(fs::read(to.join("sparse")).unwrap(), fs::read(from.join("sparse")).unwrap());
}

/// An archive of entries with these types, paths and targets, which are not checked.
fn archive(entries: &[(EntryType, &str, &str)]) -> Vec<u8> {
    let mut builder = Builder::new(Vec::new());
    for (kind, path, target) in entries {
        let (mut header, data) =
            (Header::new_gnu(), if kind.is_file() { &[1; 600][..] } else { &[] });
        header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
        header.as_old_mut().linkname[..target.len()].copy_from_slice(target.as_bytes());
        header.set_entry_type(*kind);
        header.set_size(data.len() as u64);
        header.set_mode(0o644);
        header.set_uid(0);
        header.set_gid(0);
        header.set_cksum();
        builder.append(&header, data).unwrap();
    }
    builder.into_inner().unwrap()
}

#[test]
fn a_truncated_or_damaged_archive_is_refused() {
    let whole = archive(&[(EntryType::Regular, "a", ""), (EntryType::Regular, "b/c", "")]);
    let send = |mut archive: &[u8]| send_tar(&mut archive, &mut io::sink());
    assert_eq!(send(&whole).unwrap().files, 2);
    for length in 0..whole.len() {
        assert!(matches!(send(&whole[..length]), Err(TransferError::Truncated)), "{length}");
    }
    let (mut flipped, mut zeroed, mut huge) = (whole.clone(), whole, Header::new_gnu());
    flipped[1540] ^= 1;
    zeroed[1536..2048].fill(0);
    huge.set_entry_type(EntryType::GNULongName);
    huge.set_size(1 << 32);
    huge.set_cksum();
    for (archive, why) in [
        (&flipped[..], "checksum"),
        (&zeroed, "follows its end"),
        (&[0; 10240], "no entries"),
        (huge.as_bytes(), "too large"),
        (b"BZh9", "cannot be imported: pipe it through 'bzip2 -dc'"),
    ] {
        let error = send(archive).unwrap_err().to_string();
        assert!(error.contains(why), "{error}");
    }
}

#[test]
fn a_compressed_archive_is_imported_only_if_it_is_intact() {
    let plain = archive(&[(EntryType::Regular, "a", ""), (EntryType::Regular, "b/c", "")]);
    let gzip = |bytes: &[u8]| {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        io::copy(&mut &*bytes, &mut encoder).unwrap();
        encoder.finish().unwrap()
    };
    // A pipe may deliver one byte at a time.
    let send =
        |bytes: &[u8]| send_tar(&mut io::BufReader::with_capacity(1, bytes), &mut io::sink());
    for whole in [gzip(&plain), zstd::encode_all(&plain[..], 1).unwrap()] {
        assert_eq!(send(&whole).unwrap().files, 2);
        for length in 0..whole.len() {
            assert!(matches!(send(&whole[..length]), Err(TransferError::Truncated)), "{length}");
        }
    }
    let padded_members = [gzip(&plain[..700]), gzip(&plain[700..]), vec![0; 99]].concat();
    assert_eq!(send(&padded_members).unwrap().files, 2);
    let mut flipped = gzip(&plain);
    let checksum = flipped.len() - 8;
    flipped[checksum] ^= 1;
    assert!(matches!(send(&flipped), Err(TransferError::Damaged(_))));
}

#[test]
fn a_full_dump_is_imported_and_an_increment_is_refused() {
    for format in ["--format=gnu", "--format=pax"] {
        let (_top, [from, to]) = directories();
        populate(&from);
        import(&gnu_tar(&from, &[format, "-S", "-g", "../list", "-c", "."]), &to).unwrap();
        assert!(describe(&to).keys().eq(describe(&from).keys()), "{format}");
        let increment = gnu_tar(&from, &[format, "-g", "../list", "-c", "."]);
        assert!(matches!(import(&increment, &to), Err(TransferError::Unsupported(_))), "{format}");
    }
}

#[test]
fn no_path_or_link_of_an_archive_leaves_the_destination() {
    use EntryType::{Directory, Link, Regular, Symlink};
    let (_top, [to, outside]) = directories();
    fs::write(outside.join("secret"), "kept").unwrap();
    let (before, secret) = (describe(&outside), outside.join("secret").display().to_string());
    let up = (Symlink, "up", "../1");
    for entries in [
        &[(Regular, "../1/secret", "")][..],
        &[(Regular, "a/../../1/secret", "")],
        &[(Regular, &secret, "")],
        &[up, (Regular, "up/secret", "")],
        &[up, (Directory, "up/new/deeper", "")],
        &[(Link, "hard", "../1/secret")],
        &[(Link, "hard", &secret)],
        &[up, (Link, "hard", "up/secret")],
        &[(Regular, "up/a", ""), up, (Regular, "up/secret", "")],
    ] {
        let error = import(&archive(entries), &to).unwrap_err();
        assert!(matches!(error, TransferError::Escapes { .. }), "{entries:?}: {error}");
    }
    // A later entry replaces a link, and is not written through it.
    let link = (Symlink, "name", secret.as_str());
    import(&archive(&[link, (Link, "hard", "name"), (Regular, "hard", "")]), &to).unwrap();
    import(&archive(&[(Directory, "up", ""), up]), &to).unwrap();
    assert_eq!(describe(&outside), before);
}

#[test]
fn a_stream_without_its_end_or_without_space_fails() {
    let (_top, [from, to]) = directories();
    fs::write(from.join("large"), vec![1; 9 << 20]).unwrap();
    let mut stream = Vec::new();
    Scanner::new(from).send(&mut stream, later(), true).unwrap();
    assert!(matches!(apply(&stream[..stream.len() - 5], &to), Err(TransferError::Truncated)));
    let full = unpack(&mut stream.as_slice(), &to, "", &mut |_| Err(TransferError::Full));
    assert!(matches!(full, Err(TransferError::Full)));
}
