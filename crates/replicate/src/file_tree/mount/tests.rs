//! What can be said of a mounted snapshot without mounting one: the conformance suite does that.

use super::*;

#[test]
fn the_systems_table_tells_whose_mount_is_where() {
    let table =
        b"36 35 0:98 / /mnt/a\\040view\\134x ro,nosuid - fuse flocker:me:pg@tail rw,user_id=0\n\
        37 35 0:99 / /mnt/b ro shared:7 master:3 - fuse flocker:you:pg@tail rw\n\
        38 35 0:97 / /mnt/c rw - ext4 flocker:me:x rw\n\
        39 35 0:96 / /mnt/d ro shared:7 - fuse.x flocker:me:pg rw\n\
        \n40 35\n41 35 0:1 / /mnt/e ro -\n";
    assert_eq!(left_by("me", table), [Path::new("/mnt/a view\\x"), Path::new("/mnt/d")]);
    assert!(left_by("m", table).is_empty());
}

#[test]
fn any_time_that_a_file_has_can_be_shown() {
    for seconds in [i64::MIN, -1, 0, 1_800_000_000, i64::MAX] {
        let info = FileInfo {
            name: b"x".to_vec(),
            kind: FileKind::File,
            bytes: u64::MAX,
            mode: u32::MAX,
            uid: 1,
            gid: 2,
            modified: (seconds, 999_999_999),
            print: None,
            id: None,
        };
        let shown = attributes(INodeNo(2), &info);
        let since = shown.mtime.duration_since(SystemTime::UNIX_EPOCH).map_or(0, |d| d.as_secs());
        assert_eq!((shown.perm, since == 1_800_000_000), (0o7777, seconds == 1_800_000_000));
    }
}
