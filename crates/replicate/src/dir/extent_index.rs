//! Remembers positions in the extent lists of large files that are read piece by piece, so that
//! later pieces cost no more than earlier ones.

use std::collections::VecDeque;
use std::sync::Arc;

use super::chunk::ChunkHash;

/// So many files are remembered: the system asks for pieces of several at a time.
const FILES: usize = 8;

/// The files read last, the last one first.
#[derive(Debug, Default)]
pub(super) struct ExtentIndex(VecDeque<File>);

#[derive(Debug)]
struct File {
    path: Vec<u8>,
    lists: Arc<[ChunkHash]>,
    /// Where the first lists begin.
    starts: Vec<u64>,
}

/// A place in a file: one of its lists, by its number, and where that begins.
#[derive(Clone, Debug)]
pub(super) struct At {
    pub(super) lists: Arc<[ChunkHash]>,
    pub(super) number: usize,
    pub(super) start: u64,
}

impl ExtentIndex {
    /// The last list that is known to begin no later than this byte.
    pub(super) fn find(&self, path: &[u8], offset: u64) -> Option<At> {
        let file = self.0.iter().find(|file| file.path == path)?;
        let number = file.starts.partition_point(|start| *start <= offset).checked_sub(1)?;
        let start = *file.starts.get(number)?;
        Some(At { lists: file.lists.clone(), number, start })
    }

    /// Notes where a list begins.
    pub(super) fn note(&mut self, path: &[u8], at: &At) {
        let place = self.0.iter().position(|file| file.path == path);
        let known = place.and_then(|place| self.0.remove(place));
        let mut file = known.unwrap_or_else(|| File {
            path: path.to_vec(),
            lists: at.lists.clone(),
            starts: Vec::new(),
        });
        if file.starts.len() == at.number {
            file.starts.push(at.start);
        }
        self.0.push_front(file);
        self.0.truncate(FILES);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_piece_is_found_from_where_the_one_before_was_and_no_file_pushes_another_out_at_once() {
        let mut begun = ExtentIndex::default();
        let lists: Arc<[ChunkHash]> = (0..4).map(|number| ChunkHash([number; 32])).collect();
        let at = |number: usize| At { lists: lists.clone(), number, start: number as u64 * 100 };
        assert!(begun.find(b"a", 0).is_none());
        for number in [0, 1, 2, 1, 2] {
            begun.note(b"a", &at(number));
            begun.note(b"b", &at(0));
        }
        let found = |begun: &ExtentIndex, path: &[u8], offset| {
            begun.find(path, offset).map(|at| (at.number, at.start))
        };
        assert_eq!(found(&begun, b"a", 0), Some((0, 0)));
        assert_eq!(found(&begun, b"a", 199), Some((1, 100)));
        assert_eq!(found(&begun, b"a", 5000), Some((2, 200)), "from there on it is read");
        assert_eq!(found(&begun, b"b", 5000), Some((0, 0)));
        for other in 0..7 {
            begun.note(&[other], &at(0));
        }
        assert_eq!(found(&begun, b"a", 0), None);
        assert_eq!(found(&begun, b"b", 0), Some((0, 0)));
    }
}
