//! Keeps the output of `docker save` in a directory, where none of Docker's prune commands reaches it.
//!
//! ```text
//!   index/HASH-OF-NAME   the image's name, and the pieces that make up its archive
//!   pieces/HASH          a layer, or the bytes between two layers
//!   incoming             the archive that is being written
//! ```
//!
//! Images share their common layers. An index is written after its pieces, so a crash leaves only unused
//! pieces. One task may change the directory while others read it. All functions block.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::ops::Range;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use flocker_base::durable;
use serde::{Deserialize, Serialize};

const INDEX_VERSION: u8 = 1;
const MAX_INDEX_BYTES: usize = 1 << 20;
/// A file of the archive is a piece of its own from this size on.
const MIN_SHARED_BYTES: u64 = 64 << 10;
/// Archives leave a tenth of the disk free, up to this much.
const MAX_RESERVE_BYTES: u64 = 5 << 30;

/// The directory of archives.
#[derive(Clone, Debug)]
pub struct ImageArchives(pub PathBuf);

/// How an image comes back if Docker loses it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Fallback {
    /// Its registry serves it without a login.
    Registry,
    /// The names of its archive's pieces, in order.
    Archive(Vec<String>),
}

#[derive(Serialize, Deserialize)]
struct Index {
    image: String,
    fallback: Fallback,
}

impl ImageArchives {
    fn index(&self, image: &str) -> PathBuf {
        self.0.join("index").join(blake3::hash(image.as_bytes()).to_hex().as_str())
    }

    fn piece(&self, name: &str) -> PathBuf {
        self.0.join("pieces").join(name)
    }

    fn incoming(&self) -> PathBuf {
        self.0.join("incoming")
    }

    /// The fallback of each image. An image whose index is damaged has none, and is saved again.
    pub fn list(&self) -> io::Result<BTreeMap<String, Fallback>> {
        let mut all = BTreeMap::new();
        for path in files_in(&self.0.join("index"))? {
            match read_index(&path) {
                Ok(Some(index)) if path == self.index(&index.image) => {
                    all.insert(index.image, index.fallback);
                }
                // A crash has left this temporary file.
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                    tracing::warn!(%error, "an image's archive is unusable");
                }
                Err(error) => return Err(error),
            }
        }
        Ok(all)
    }

    /// The files that together are an image's archive, if there is one.
    pub fn pieces(&self, image: &str) -> io::Result<Option<Vec<PathBuf>>> {
        Ok(match read_index(&self.index(image))?.map(|index| index.fallback) {
            Some(Fallback::Archive(names)) => {
                Some(names.iter().map(|name| self.piece(name)).collect())
            }
            Some(Fallback::Registry) | None => None,
        })
    }

    /// Records that an image needs no archive.
    pub fn rely_on_registry(&self, image: &str) -> io::Result<()> {
        self.create()?;
        self.write_index(image, Fallback::Registry)
    }

    /// Starts a new archive, in place of an unfinished one.
    pub fn begin(&self) -> io::Result<()> {
        self.create()?;
        OpenOptions::new().write(true).create(true).truncate(true).open(self.incoming()).map(drop)
    }

    /// Adds to the new archive.
    pub fn append(&self, bytes: &[u8]) -> io::Result<()> {
        self.require_space(bytes.len() as u64)?;
        OpenOptions::new().append(true).open(self.incoming())?.write_all(bytes)
    }

    /// Makes the new archive that of this image, durably.
    pub fn commit(&self, image: &str) -> io::Result<()> {
        let mut archive = File::open(self.incoming())?;
        let mut names = Vec::new();
        for range in split(&mut archive)? {
            names.push(self.store_piece(&mut archive, &range)?);
        }
        File::open(self.0.join("pieces"))?.sync_all()?;
        self.write_index(image, Fallback::Archive(names))?;
        fs::remove_file(self.incoming())
    }

    /// Forgets an image. [`Self::sweep`] frees its space.
    pub fn remove(&self, image: &str) -> io::Result<()> {
        fs::remove_file(self.index(image))
    }

    /// Deletes the pieces that no image uses, and an unfinished archive.
    pub fn sweep(&self) -> io::Result<()> {
        let mut used = BTreeSet::new();
        for fallback in self.list()?.values() {
            if let Fallback::Archive(names) = fallback {
                used.extend(names.iter().map(|name| self.piece(name)));
            }
        }
        let mut all = files_in(&self.0.join("pieces"))?;
        all.extend(Some(self.incoming()).filter(|path| path.exists()));
        all.iter().filter(|path| !used.contains(*path)).try_for_each(fs::remove_file)
    }

    /// Images can contain secrets, so only the agent's user may read them.
    fn create(&self) -> io::Result<()> {
        ["index", "pieces"].into_iter().try_for_each(|name| {
            fs::DirBuilder::new().recursive(true).mode(0o700).create(self.0.join(name))
        })
    }

    fn write_index(&self, image: &str, fallback: Fallback) -> io::Result<()> {
        let content = serde_json::to_vec(&Index { image: image.to_owned(), fallback })?;
        durable::write(&self.index(image), INDEX_VERSION, &content).map_err(io::Error::other)
    }

    fn store_piece(&self, archive: &mut File, range: &Range<u64>) -> io::Result<String> {
        let length = range.end - range.start;
        archive.seek(SeekFrom::Start(range.start))?;
        let hash = blake3::Hasher::new().update_reader((&*archive).take(length))?.finalize();
        let name = hash.to_hex().to_string();
        if !self.piece(&name).exists() {
            self.require_space(length)?;
            let temporary = self.piece("new");
            let mut piece =
                OpenOptions::new().write(true).create(true).truncate(true).open(&temporary)?;
            archive.seek(SeekFrom::Start(range.start))?;
            io::copy(&mut (&*archive).take(length), &mut piece)?;
            piece.sync_all()?;
            fs::rename(temporary, self.piece(&name))?;
        }
        Ok(name)
    }

    fn require_space(&self, bytes: u64) -> io::Result<()> {
        let disk = rustix::fs::statvfs(&self.0)?;
        let total = disk.f_blocks.saturating_mul(disk.f_frsize);
        let free = disk.f_bavail.saturating_mul(disk.f_frsize);
        if free.saturating_sub(bytes) < (total / 10).min(MAX_RESERVE_BYTES) {
            let text = format!("the disk of {} is nearly full", self.0.display());
            return Err(io::Error::new(io::ErrorKind::StorageFull, text));
        }
        Ok(())
    }
}

/// None if the directory does not exist.
fn files_in(directory: &Path) -> io::Result<Vec<PathBuf>> {
    match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        entries => entries?.map(|entry| Ok(entry?.path())).collect(),
    }
}

fn read_index(path: &Path) -> io::Result<Option<Index>> {
    let stored = durable::read(path, INDEX_VERSION, MAX_INDEX_BYTES).map_err(|error| {
        let kind = match error {
            durable::DurableError::Io { .. } => io::ErrorKind::Other,
            _ => io::ErrorKind::InvalidData,
        };
        io::Error::new(kind, error)
    })?;
    stored.map(|(_, content)| Ok(serde_json::from_slice(&content)?)).transpose()
}

/// Cuts a tar archive before and after the content of each large file.
fn split(archive: &mut File) -> io::Result<Vec<Range<u64>>> {
    let length = archive.metadata()?.len();
    let mut cuts = BTreeSet::from([0, length]);
    for entry in tar::Archive::new(archive).entries_with_seek()? {
        let entry = entry?;
        let start = entry.raw_file_position();
        let end = start.saturating_add(entry.size());
        if end > length {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if entry.size() >= MIN_SHARED_BYTES {
            cuts.extend([start, end]);
        }
    }
    Ok(cuts.iter().zip(cuts.iter().skip(1)).map(|(start, end)| *start..*end).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    const LAYER_BYTES: usize = 100_000;

    /// An archive with one layer for each of these bytes.
    fn image(layers: &[u8]) -> Vec<u8> {
        let mut builder = tar::Builder::new(Vec::new());
        for byte in layers {
            let mut header = tar::Header::new_ustar();
            header.set_size(LAYER_BYTES as u64);
            let name = format!("{}-{byte}/layer.tar", layers.len());
            builder.append_data(&mut header, name, &vec![*byte; LAYER_BYTES][..]).unwrap();
        }
        builder.into_inner().unwrap()
    }

    fn save(archives: &ImageArchives, name: &str, content: &[u8]) -> io::Result<()> {
        archives.begin()?;
        content.chunks(70_001).try_for_each(|chunk| archives.append(chunk))?;
        archives.commit(name)
    }

    fn read(archives: &ImageArchives, name: &str) -> Option<Vec<u8>> {
        let pieces = archives.pieces(name).unwrap()?;
        Some(pieces.iter().flat_map(|piece| fs::read(piece).unwrap()).collect())
    }

    fn stored_layers(archives: &ImageArchives) -> u64 {
        let pieces = files_in(&archives.0.join("pieces")).unwrap();
        pieces.iter().map(|path| path.metadata().unwrap().len()).sum::<u64>() / LAYER_BYTES as u64
    }

    #[test]
    fn images_share_their_layers_and_come_back_byte_for_byte() {
        let directory = tempfile::tempdir().unwrap();
        let archives = ImageArchives(directory.path().join("images"));
        save(&archives, "app:1", &image(&[1, 2])).unwrap();
        save(&archives, "app:2", &image(&[1, 3, 4])).unwrap();
        archives.rely_on_registry("public:1").unwrap();
        assert_eq!(stored_layers(&archives), 4);
        assert_eq!(read(&archives, "app:1"), Some(image(&[1, 2])));
        assert_eq!(read(&archives, "public:1"), None);

        archives.remove("app:1").unwrap();
        archives.sweep().unwrap();
        assert_eq!(stored_layers(&archives), 3);
        assert_eq!(read(&archives, "app:2"), Some(image(&[1, 3, 4])));
        assert_eq!(Vec::from_iter(archives.list().unwrap().into_keys()), ["app:2", "public:1"]);
    }

    #[test]
    fn a_truncated_archive_or_a_damaged_index_does_not_count() {
        let directory = tempfile::tempdir().unwrap();
        let archives = ImageArchives(directory.path().to_owned());
        save(&archives, "cut:1", &image(&[1])[..LAYER_BYTES / 2]).unwrap_err();
        save(&archives, "damaged:1", &image(&[2])).unwrap();
        OpenOptions::new()
            .write(true)
            .open(archives.index("damaged:1"))
            .unwrap()
            .set_len(50)
            .unwrap();
        archives.begin().unwrap();
        archives.sweep().unwrap();
        assert!(archives.list().unwrap().is_empty() && !archives.incoming().exists());
        assert_eq!(stored_layers(&archives), 0);
    }
}
