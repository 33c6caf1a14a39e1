//! Finds SQLite databases in what is to be restored. A journal damages any other version of its database, and so
//! does a writer that has the database open while it is replaced.

use flocker_protocol::exchange::plan::{DATABASE_SUFFIXES, JOURNAL_SUFFIXES};
use flocker_replicate::{BackendError, FileKind, Tree};

const HEADER: &[u8; 16] = b"SQLite format 3\0";
/// The entries of a directory that are read at a time.
const PAGE: usize = 4096;

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Content {
    Other,
    Database,
    /// The journal of the database at this path.
    Journal(Vec<u8>),
    /// A directory with a database somewhere in it.
    Directory,
}

/// What a path is in the snapshot, or else in the live volume.
pub(crate) fn classify(trees: &[&dyn Tree], path: &[u8]) -> Result<Content, BackendError> {
    let database = JOURNAL_SUFFIXES.iter().find_map(|end| path.strip_suffix(end.as_bytes()));
    for &tree in trees {
        if is_database(tree, path)? {
            return Ok(Content::Database);
        } else if let Some(database) = database
            && is_database(tree, database)?
        {
            return Ok(Content::Journal(database.to_vec()));
        } else if has_database(tree, path)? {
            return Ok(Content::Directory);
        }
    }
    Ok(Content::Other)
}

/// An encrypted or damaged database has no header, and is known by its journal.
fn is_database(tree: &dyn Tree, path: &[u8]) -> Result<bool, BackendError> {
    let is_file = |path: &[u8]| Ok(tree.look(path)?.is_some_and(|it| it.kind == FileKind::File));
    if !is_file(path)? {
        return Ok(false);
    }
    for suffix in JOURNAL_SUFFIXES {
        // A name that is too long for a suffix has no journal.
        let found: Result<bool, BackendError> = is_file(&[path, suffix.as_bytes()].concat());
        if found.unwrap_or(false) {
            return Ok(true);
        }
    }
    Ok(tree.piece(path, 0, 16)? == HEADER)
}

/// It opens only the files whose names suggest a database.
fn has_database(tree: &dyn Tree, path: &[u8]) -> Result<bool, BackendError> {
    let mut directories =
        Vec::from_iter(tree.look(path)?.filter(|it| it.is_folder()).map(|_| path.to_vec()));
    while let Some(directory) = directories.pop() {
        let mut after: Option<Vec<u8>> = None;
        loop {
            let page = match tree.list(&directory, after.as_deref(), PAGE) {
                // A service may remove a live directory at any time.
                Err(BackendError::NotThere { .. }) => Vec::new(),
                page => page?,
            };
            let Some(last) = page.last() else { break };
            after = Some(last.name.clone());
            for entry in page {
                let path = [&directory[..], b"/", &entry.name].concat();
                let named =
                    JOURNAL_SUFFIXES.iter().find_map(|end| path.strip_suffix(end.as_bytes()));
                let is_named = DATABASE_SUFFIXES.iter().any(|end| path.ends_with(end.as_bytes()));
                if entry.is_folder() {
                    directories.push(path);
                } else if let Some(candidate) = named.or(is_named.then_some(&path[..]))
                    && is_database(tree, candidate)?
                {
                    return Ok(true);
                }
            }
        }
    }
    Ok(false)
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "tests write a service's files")]
mod tests {
    use std::fs;

    use flocker_replicate::FolderTree;

    use super::*;

    #[test]
    fn a_database_is_known_by_its_header_or_its_journal_in_either_version() {
        let [saved, live] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        for (root, path, content) in [
            (&saved, "state", &HEADER[..]),
            (&saved, "text.db", b"no database"),
            (&saved, "notes/text.db", b"no database"),
            (&saved, "app/deep/app.sqlite", HEADER),
            (&saved, "damaged", b""),
            (&live, "damaged", b""),
            (&live, "damaged-wal", b""),
            (&live, "travel-journal", b""),
        ] {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, content).unwrap();
        }
        let trees = [&saved, &live].map(|root| FolderTree::new(root.path()).unwrap());
        for (path, expected) in [
            ("state", Content::Database),
            ("damaged", Content::Database),
            ("state-wal", Content::Journal(b"state".to_vec())),
            ("app", Content::Directory),
            ("notes", Content::Other),
            ("text.db", Content::Other),
            ("travel-journal", Content::Other),
        ] {
            let found = classify(&[&trees[0], &trees[1]], path.as_bytes()).unwrap();
            assert_eq!(found, expected, "{path}");
        }
    }
}
