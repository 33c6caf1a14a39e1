//! The differences between two snapshots, path by path. Both are walked together, one page of a
//! directory at a time, so memory is bounded. No file content is read.

use std::cmp::Ordering;
use std::collections::VecDeque;
use std::ops::ControlFlow;

use super::{FileInfo, FileKind, Tree};
use crate::error::Result;

/// Most entries of a folder that are held at a time; a folder in it gets half, one in that a third,
/// and so on: even the deepest tree then takes no more than some megabytes.
const PAGE: usize = 32 * 1024;

/// A path that is not the same in both.
#[derive(Debug)]
pub struct Difference<'a> {
    /// The path.
    pub path: &'a [u8],
    /// What is there in the first; `None` if it was added.
    pub old: Option<&'a FileInfo>,
    /// What is there in the second; `None` if it was removed.
    pub new: Option<&'a FileInfo>,
}

/// Goes through all that differs, each folder before what it holds, until `visit` breaks it off.
///
/// A file counts as changed if its size or its time of change differ, as for rsync; where the
/// backend knows the content by its print, if that differs.
///
/// # Errors
/// What either tree says.
pub fn diff(
    old: &dyn Tree,
    new: &dyn Tree,
    visit: &mut dyn FnMut(Difference<'_>) -> ControlFlow<()>,
) -> Result<()> {
    let mut levels = vec![Level::new(Vec::new(), true, true)];
    while let Some(depth) = levels.len().checked_sub(1) {
        let level = &mut levels[depth];
        let page = (PAGE / (depth + 1)).max(16);
        level.old.fill(old, &level.path, page)?;
        level.new.fill(new, &level.path, page)?;
        let Some((a, b)) = level.next() else {
            levels.pop();
            continue;
        };
        let name = a.as_ref().or(b.as_ref()).map(|info| info.name.as_slice()).unwrap_or_default();
        let path = super::below(&level.path, name);
        if !same(a.as_ref(), b.as_ref()) {
            let difference = Difference { path: &path, old: a.as_ref(), new: b.as_ref() };
            if visit(difference).is_break() {
                return Ok(());
            }
        }
        let is_folder = |info: Option<FileInfo>| info.is_some_and(|info| info.is_folder());
        let (in_old, in_new) = (is_folder(a), is_folder(b));
        if in_old || in_new {
            levels.push(Level::new(path, in_old, in_new));
        }
    }
    Ok(())
}

/// A folder that is being gone through.
struct Level {
    path: Vec<u8>,
    old: Side,
    new: Side,
}

/// What one of the trees has in that folder.
struct Side {
    page: VecDeque<FileInfo>,
    last: Option<Vec<u8>>,
    ended: bool,
}

impl Level {
    fn new(path: Vec<u8>, in_old: bool, in_new: bool) -> Self {
        let side = |there: bool| Side { page: VecDeque::new(), last: None, ended: !there };
        Self { path, old: side(in_old), new: side(in_new) }
    }

    /// The next name, as each side has it.
    fn next(&mut self) -> Option<(Option<FileInfo>, Option<FileInfo>)> {
        let order = match (self.old.page.front(), self.new.page.front()) {
            (None, None) => return None,
            (Some(_), None) => Ordering::Less,
            (None, Some(_)) => Ordering::Greater,
            (Some(a), Some(b)) => a.name.cmp(&b.name),
        };
        let a = if order.is_le() { self.old.page.pop_front() } else { None };
        let b = if order.is_ge() { self.new.page.pop_front() } else { None };
        Some((a, b))
    }
}

impl Side {
    fn fill(&mut self, tree: &dyn Tree, path: &[u8], page: usize) -> Result<()> {
        if self.page.is_empty() && !self.ended {
            self.page = tree.list(path, self.last.as_deref(), page)?.into();
            match self.page.back() {
                Some(last) => self.last = Some(last.name.clone()),
                None => self.ended = true,
            }
        }
        Ok(())
    }
}

fn same(a: Option<&FileInfo>, b: Option<&FileInfo>) -> bool {
    let (Some(a), Some(b)) = (a, b) else { return false };
    let rights = |info: &FileInfo| (info.mode, info.uid, info.gid);
    a.kind == b.kind
        && rights(a) == rights(b)
        && (a.kind != FileKind::File
            || a.bytes == b.bytes
                && match (a.print, b.print) {
                    (Some(a), Some(b)) => a == b,
                    _ => a.modified == b.modified,
                })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::io::Write;

    use proptest::prelude::*;

    use super::*;
    use crate::file_tree::not_there;

    /// Files by path, the content being a number.
    #[derive(Clone, Debug, Default)]
    struct Files(BTreeMap<Vec<u8>, Option<u8>>);

    impl Files {
        fn of(paths: &[(&str, u8)]) -> Self {
            let mut files = Self::default();
            for (path, content) in paths {
                let parts: Vec<&str> = path.split('/').collect();
                for depth in 1..parts.len() {
                    files.0.insert(parts[..depth].join("/").into_bytes(), None);
                }
                files.0.insert(path.as_bytes().to_vec(), Some(*content));
            }
            files
        }
    }

    fn info(path: &[u8], content: Option<u8>) -> FileInfo {
        FileInfo {
            name: path.rsplit(|b| *b == b'/').next().unwrap_or_default().to_vec(),
            kind: if content.is_some() { FileKind::File } else { FileKind::Folder },
            bytes: 1,
            mode: 0,
            uid: 0,
            gid: 0,
            modified: (0, 0),
            print: content.map(|content| [content; 32]),
            id: None,
        }
    }

    impl Tree for Files {
        fn look(&self, path: &[u8]) -> Result<Option<FileInfo>> {
            Ok(self.0.get(path).map(|content| info(path, *content)))
        }

        fn list(&self, folder: &[u8], after: Option<&[u8]>, _: usize) -> Result<Vec<FileInfo>> {
            if !folder.is_empty() && self.0.get(folder) != Some(&None) {
                return Err(not_there("directory", folder));
            }
            let inside = |path: &[u8]| {
                let at = path.iter().rposition(|b| *b == b'/');
                at.map_or(&b""[..], |at| &path[..at]) == folder
            };
            let mut all: Vec<FileInfo> = self
                .0
                .iter()
                .filter(|(path, _)| inside(path))
                .map(|(path, content)| info(path, *content))
                .filter(|info| after.is_none_or(|after| info.name.as_slice() > after))
                .collect();
            all.sort_by(|a, b| a.name.cmp(&b.name));
            // Pages as short as they may be.
            all.truncate(2);
            Ok(all)
        }

        fn read(&self, file: &[u8], _: u64, _: &mut dyn Write) -> Result<u64> {
            Err(not_there("file", file))
        }
    }

    fn differences(old: &Files, new: &Files) -> Vec<String> {
        let mut all = Vec::new();
        diff(old, new, &mut |it| {
            let sign = match (it.old, it.new) {
                (None, _) => '+',
                (_, None) => '-',
                _ => '~',
            };
            all.push(format!("{sign}{}", String::from_utf8_lossy(it.path)));
            ControlFlow::Continue(())
        })
        .expect("diff");
        all
    }

    #[test]
    fn what_was_added_removed_and_changed_is_told_with_all_that_is_in_it() {
        let old =
            Files::of(&[("a/x", 1), ("a/y", 1), ("b", 1), ("gone/deep/file", 1), ("same", 1)]);
        let new =
            Files::of(&[("a/x", 1), ("a/y", 2), ("b/now/folder", 1), ("new", 1), ("same", 1)]);
        let expected = [
            "~a/y",
            "~b",
            "+b/now",
            "+b/now/folder",
            "-gone",
            "-gone/deep",
            "-gone/deep/file",
            "+new",
        ];
        assert_eq!(differences(&old, &new), expected);
        assert!(differences(&old, &old).is_empty());
    }

    /// So many files in one folder, made up as they are asked for.
    #[derive(Debug)]
    struct Many(u32);

    impl Tree for Many {
        fn look(&self, _: &[u8]) -> Result<Option<FileInfo>> {
            Ok(None)
        }

        fn list(&self, _: &[u8], after: Option<&[u8]>, most: usize) -> Result<Vec<FileInfo>> {
            assert!(most <= PAGE, "memory is bounded by what is asked for");
            let number = |name: &[u8]| u32::from_be_bytes(name.try_into().expect("four bytes"));
            let first = after.map_or(0, |after| number(after) + 1);
            let all = (first..self.0).take(most);
            let file = |number: u32| FileInfo {
                name: number.to_be_bytes().to_vec(),
                ..info(b"", Some(1))
            };
            Ok(all.map(file).collect())
        }

        fn read(&self, file: &[u8], _: u64, _: &mut dyn Write) -> Result<u64> {
            Err(not_there("file", file))
        }
    }

    #[test]
    fn a_million_files_are_gone_through_a_page_at_a_time() {
        let mut added = 0;
        let mut count = |_: Difference<'_>| {
            added += 1;
            ControlFlow::Continue(())
        };
        diff(&Many(10), &Many(1_000_000), &mut count).expect("diff");
        assert_eq!(added, 999_990);
    }

    proptest! {
        #[test]
        fn it_finds_what_a_comparison_of_all_paths_finds(
            old in prop::collection::vec(("[ab](/[ab]{1,2}){0,3}/f", 0_u8..3), 0..12),
            new in prop::collection::vec(("[ab](/[ab]{1,2}){0,3}/f", 0_u8..3), 0..12),
        ) {
            let files = |paths: &[(String, u8)]| {
                Files::of(&paths.iter().map(|(p, c)| (p.as_str(), *c)).collect::<Vec<_>>())
            };
            let (old, new) = (files(&old), files(&new));
            let found = differences(&old, &new).len();
            let all: std::collections::BTreeSet<_> = old.0.keys().chain(new.0.keys()).collect();
            prop_assert_eq!(found, all.iter().filter(|p| old.0.get(**p) != new.0.get(**p)).count());
        }
    }
}
