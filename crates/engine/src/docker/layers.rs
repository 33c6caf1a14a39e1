//! Removes from an image archive the layers that the receiver already has. The manifest comes last
//! in the archive, so it is read twice. A file that a later layer needs is never removed.

use std::collections::BTreeSet;
use std::io;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use flocker_base::sync::locked;
use futures_util::{Stream, StreamExt as _, stream};
use serde::Deserialize;

/// Archives are made of these.
const BLOCK: usize = 512;
/// The longest list of layers.
const MAX_LIST: u64 = 1 << 20;
/// Larger files have their length elsewhere than in their header.
pub const MAX_FILE: u64 = 8 << 30;

/// The file at the archive's end that names its layers.
const LIST: &str = "manifest.json";

#[derive(Deserialize)]
struct Listed {
    #[serde(rename = "Layers")]
    layers: Vec<String>,
}

/// A file of an archive, as its header has it.
pub(crate) struct File<'a> {
    name: &'a str,
    bytes: u64,
    is_link: bool,
}

/// The files of the image's first layers, so many, if no later one needs them.
pub(crate) async fn first(
    archive: impl Stream<Item = io::Result<Bytes>>,
    count: usize,
) -> io::Result<BTreeSet<String>> {
    let (mut archive, mut list, mut has_links) = (Box::pin(archive), Vec::new(), false);
    {
        let mut only_list = Filter::new(|file: &File<'_>| {
            has_links |= file.is_link;
            file.name == LIST && file.bytes <= MAX_LIST
        });
        while let Some(piece) = archive.next().await {
            list.extend(only_list.pass(&piece?)?);
        }
    }
    let listed = parse_list(&list)?;
    let [Listed { layers }] = &listed[..] else { return Ok(BTreeSet::new()) };
    let (first, later) = layers.split_at(count.min(layers.len()));
    // A link may lead to any of them.
    let left_out = first.iter().filter(|file| !has_links && !later.contains(file));
    Ok(left_out.cloned().collect())
}

/// Reads the manifest from its header and padded content.
fn parse_list(entry: &[u8]) -> io::Result<Vec<Listed>> {
    let text = entry.get(BLOCK..).unwrap_or_default();
    let end = text.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
    serde_json::from_slice(&text[..end]).map_err(io::Error::other)
}

/// Passes an archive on, and fails at its end if it lacks its manifest or a layer. An archive that
/// [`Filter`] cannot read, such as one with a file above [`MAX_FILE`], is not judged.
pub(crate) fn checked(
    archive: impl Stream<Item = io::Result<Bytes>> + Send,
) -> impl Stream<Item = io::Result<Bytes>> + Send {
    let names = Arc::new(Mutex::new(BTreeSet::new()));
    let seen = Arc::clone(&names);
    let mut only_list = Filter::new(move |file: &File<'_>| {
        locked(&seen).insert(file.name.to_owned());
        file.name == LIST && file.bytes <= MAX_LIST
    });
    let mut list = Vec::new();
    let mut is_readable = true;
    archive.map(Some).chain(stream::iter([None])).map(move |piece| -> io::Result<Bytes> {
        let Some(piece) = piece.transpose()? else {
            let names = locked(&names);
            let listed = parse_list(&list).unwrap_or_default();
            let mut layers = listed.iter().flat_map(|image| &image.layers);
            let is_complete = !listed.is_empty() && layers.all(|layer| names.contains(layer));
            if is_readable && !names.is_empty() && !is_complete {
                return Err(io::Error::other(
                    "Docker exported the image without all of its layers",
                ));
            }
            return Ok(Bytes::new());
        };
        if is_readable {
            match only_list.pass(&piece) {
                Ok(kept) => list.extend(kept),
                Err(_) => is_readable = false,
            }
        }
        Ok(piece)
    })
}

/// Passes an archive on that comes in pieces, but for the files that are not wanted.
pub(crate) struct Filter<F> {
    is_wanted: F,
    header: Vec<u8>,
    /// Of the present file, with what fills its last block.
    left: u64,
    stays: bool,
}

impl<F: FnMut(&File<'_>) -> bool> Filter<F> {
    pub(crate) const fn new(is_wanted: F) -> Self {
        Self { is_wanted, header: Vec::new(), left: 0, stays: true }
    }

    /// What stays of the next piece.
    pub(crate) fn pass(&mut self, mut piece: &[u8]) -> io::Result<Vec<u8>> {
        let mut kept = Vec::with_capacity(piece.len());
        while !piece.is_empty() {
            let length = match usize::try_from(self.left) {
                Ok(0) => BLOCK - self.header.len(),
                left => left.unwrap_or(usize::MAX),
            };
            let (now, later) = piece.split_at(length.min(piece.len()));
            piece = later;
            if self.left > 0 {
                self.left -= now.len() as u64;
                kept.extend_from_slice(if self.stays { now } else { &[] });
                continue;
            }
            self.header.extend_from_slice(now);
            if self.header.len() == BLOCK {
                let file = file(&self.header)?;
                self.left = file.bytes.next_multiple_of(BLOCK as u64);
                self.stays = (self.is_wanted)(&file);
                kept.extend_from_slice(if self.stays { &self.header } else { &[] });
                self.header.clear();
            }
        }
        Ok(kept)
    }
}

impl File<'_> {
    pub(crate) const fn name(&self) -> &str {
        self.name
    }
}

fn file(header: &[u8]) -> io::Result<File<'_>> {
    let text = |field: std::ops::Range<usize>| {
        let bytes = header[field].split(|byte| *byte == 0).next().unwrap_or_default();
        std::str::from_utf8(bytes).map(str::trim).map_err(io::Error::other)
    };
    let length = text(124..136)?;
    let bytes = if length.is_empty() { Ok(0) } else { u64::from_str_radix(length, 8) };
    let bytes = bytes.ok().filter(|bytes| *bytes <= MAX_FILE);
    let bytes =
        bytes.ok_or_else(|| io::Error::other("a file in the image has an invalid length"))?;
    Ok(File { name: text(0..100)?, bytes, is_link: matches!(header[156], b'1' | b'2') })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn entry(name: &str, kind: u8, content: &[u8]) -> Vec<u8> {
        let mut header = vec![0; BLOCK];
        header[..name.len()].copy_from_slice(name.as_bytes());
        header[124..135].copy_from_slice(format!("{:011o}", content.len()).as_bytes());
        header[156] = kind;
        let mut all = [&header, content].concat();
        all.resize(all.len().next_multiple_of(BLOCK), 0);
        all
    }

    fn archive(files: &[(&str, u8, &[u8])]) -> Vec<u8> {
        let files = files.iter().flat_map(|(name, kind, content)| entry(name, *kind, content));
        files.chain(vec![0; 2 * BLOCK]).collect()
    }

    async fn first_of(archive: &[u8], count: usize) -> Vec<String> {
        let pieces = archive.chunks(700).map(|piece| Ok(Bytes::copy_from_slice(piece)));
        let found = first(stream::iter(pieces.collect::<Vec<_>>()), count).await;
        found.expect("reads").into_iter().collect()
    }

    const LAYERS: &[u8] = br#"[{"Config":"c","RepoTags":["x:1"],"Layers":["a/layer.tar","b/layer.tar","a/layer.tar"]}]"#;

    #[tokio::test]
    async fn what_a_later_layer_needs_is_not_left_out() {
        let plain = archive(&[("a/layer.tar", b'0', b"one"), (LIST, b'0', LAYERS)]);
        assert_eq!(first_of(&plain, 0).await, [""; 0]);
        assert_eq!(first_of(&plain, 2).await, ["b/layer.tar"]);
        assert_eq!(first_of(&plain, 9).await, ["a/layer.tar", "b/layer.tar"]);
        let linked = archive(&[("b/layer.tar", b'2', b""), (LIST, b'0', LAYERS)]);
        assert_eq!(first_of(&linked, 2).await, [""; 0]);
    }

    #[tokio::test]
    async fn an_archive_without_a_layer_or_its_manifest_is_an_error() {
        let files: [(&str, u8, &[u8]); 3] =
            [("a/layer.tar", b'0', b"1"), ("b/layer.tar", b'0', b"2"), (LIST, b'0', LAYERS)];
        for (range, is_complete) in [(0..3, true), (1..3, false), (0..2, false)] {
            let pieces = checked(stream::iter([Ok(Bytes::from(archive(&files[range])))]));
            assert_eq!(pieces.collect::<Vec<_>>().await.iter().all(Result::is_ok), is_complete);
        }
    }

    proptest! {
        #[test]
        fn the_others_pass_as_they_are(lengths in prop::collection::vec(0..1500_usize, 1..6), cut in 1..2000_usize) {
            let contents: Vec<Vec<u8>> = lengths.iter().map(|length| vec![b'x'; *length]).collect();
            let name = |n: usize| if n.is_multiple_of(2) { "even" } else { "odd" };
            let files: Vec<_> = contents.iter().enumerate().map(|(n, it)| (name(n), b'0', &it[..])).collect();
            let odd: Vec<_> = files.iter().filter(|it| it.0 == "odd").copied().collect();
            let mut filter = Filter::new(|file: &File<'_>| file.name() != "even");
            let all = archive(&files);
            let kept: Vec<u8> = all.chunks(cut).flat_map(|it| filter.pass(it).expect("passes")).collect();
            prop_assert_eq!(kept, archive(&odd));
        }

        #[test]
        fn any_bytes_pass_or_are_refused(bytes in prop::collection::vec(any::<u8>(), 0..2000)) {
            let mut filter = Filter::new(|_: &File<'_>| true);
            if let Ok(kept) = filter.pass(&bytes) {
                prop_assert!(bytes.starts_with(&kept));
            }
        }
    }
}
