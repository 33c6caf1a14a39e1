//! Compares two [bundles](crate::bundle) of one directory, and adds to the newer what only the
//! older has.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufReader, Write};
use std::path::{Path, PathBuf};

use tar::{Archive, Builder, Entry};

/// What replacing one bundle with another would delete.
#[derive(Debug, Default)]
pub struct Comparison {
    /// Whether each path of the newer bundle is a directory.
    newer: BTreeMap<PathBuf, bool>,
    has_data: bool,
    deleted: Vec<PathBuf>,
}

type Visitor<'a> = dyn FnMut(PathBuf, &mut Entry<'_, BufReader<File>>) -> io::Result<()> + 'a;

fn for_each_entry(archive: &Path, visit: &mut Visitor<'_>) -> io::Result<()> {
    for entry in Archive::new(BufReader::new(File::open(archive)?)).entries_with_seek()? {
        let mut entry = entry?;
        visit(entry.path()?.into_owned(), &mut entry)?;
    }
    Ok(())
}

impl Comparison {
    /// Compares two archives that [`crate::bundle::identify`] has accepted.
    ///
    /// # Errors
    /// If one cannot be read.
    pub fn of(older: &Path, newer: &Path) -> io::Result<Self> {
        let mut this = Self::default();
        for_each_entry(newer, &mut |path, entry| {
            this.has_data |= entry.size() > 0;
            this.newer.insert(path, entry.header().entry_type().is_dir());
            Ok(())
        })?;
        for_each_entry(older, &mut |path, _| {
            // A directory is followed by its entries, which stand for it.
            let name: PathBuf = path.iter().skip(1).collect();
            if this.lacks(&path) {
                this.deleted.pop_if(|last| name.parent() == Some(last.as_path()));
                this.deleted.push(name);
            }
            Ok(())
        })?;
        Ok(this)
    }

    /// Whether the newer bundle has nothing at this path, and no file or link in place of a parent.
    fn lacks(&self, path: &Path) -> bool {
        !self.newer.contains_key(path)
            && path.ancestors().all(|parent| self.newer.get(parent) != Some(&false))
    }

    /// The files, links and empty directories that only the older bundle has, relative to its directory.
    #[must_use]
    pub fn deleted(&self) -> &[PathBuf] {
        &self.deleted
    }

    /// Whether any file of the newer bundle is not empty.
    #[must_use]
    pub const fn has_data(&self) -> bool {
        self.has_data
    }

    /// Writes the newer archive, followed by what only the older has.
    ///
    /// # Errors
    /// If an archive cannot be read or written.
    pub fn write_union(&self, older: &Path, newer: &Path, to: impl Write) -> io::Result<()> {
        let mut union = Builder::new(to);
        for (archive, is_newer) in [(newer, true), (older, false)] {
            for_each_entry(archive, &mut |path, entry| {
                if !is_newer && !self.lacks(&path) {
                    return Ok(());
                }
                let mut header = entry.header().clone();
                match entry.link_name()?.map(|target| target.into_owned()) {
                    Some(target) => union.append_link(&mut header, path, target),
                    None => union.append_data(&mut header, path, entry),
                }
            })?;
        }
        union.into_inner()?.flush()
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "tests write a user's files")]
mod tests {
    use std::fs;

    use super::*;
    use crate::bundle;

    #[test]
    fn a_union_has_the_newer_files_and_those_that_only_the_older_has() {
        let temporary = tempfile::tempdir().expect("a directory");
        let long = format!("album/{}", "n".repeat(200));
        let pack = |name: &str, files: &[(&str, &str)]| {
            let directory = temporary.path().join(name);
            for (path, text) in files {
                let path = directory.join(path);
                fs::create_dir_all(path.parent().expect("a parent")).expect("creates");
                fs::write(path, text).expect("writes");
            }
            let archive = directory.with_extension("tar");
            let to = File::create(&archive).expect("creates");
            bundle::pack(&directory, bundle::Ownership::default(), to).expect("packs");
            archive
        };
        let older = pack("older", &[(&long, "photo"), ("index", "old"), ("cache/entry", "old")]);
        let newer = pack("newer", &[("index", "new"), ("cache", "now a file")]);
        let comparison = Comparison::of(&older, &newer).expect("compares");
        assert_eq!(comparison.deleted(), [PathBuf::from(&long)]);
        assert!(comparison.has_data());

        let [archive, copy] = ["union.tar", "copy"].map(|name| temporary.path().join(name));
        let to = File::create(&archive).expect("creates");
        comparison.write_union(&older, &newer, to).expect("writes");
        bundle::identify(File::open(&archive).expect("opens")).expect("it is a bundle");
        bundle::unpack(&archive, &copy).expect("unpacks");
        let read = |path: &str| fs::read_to_string(bundle::content(&copy).join(path)).expect(path);
        assert_eq!([&long, "index", "cache"].map(read), ["photo", "new", "now a file"]);

        fs::create_dir_all(temporary.path().join("spool/queue/empty")).expect("creates");
        let spool = pack("spool", &[("index", "old")]);
        let comparison = Comparison::of(&spool, &newer).expect("compares");
        assert_eq!(comparison.deleted(), [Path::new("queue/empty")], "Git has no such directory");

        let placeholder = pack("checkout", &[(".gitkeep", "")]);
        assert!(!Comparison::of(&older, &placeholder).expect("compares").has_data());
    }
}
