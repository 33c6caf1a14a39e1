//! Rewrites an image archive from a client, so that loading it sets one tag and no other.
//!
//! Docker takes tags from `manifest.json`, `index.json` and `repositories`. So only the files with content are passed
//! on, under new headers, and the manifest is written anew.

use std::cell::Cell;
use std::io::{self, Read, Write};
use std::rc::Rc;

use serde::{Deserialize, Serialize};
use tar::{Archive, Builder, EntryType, Header};

/// The most content in one archive.
pub const MAX_BYTES: u64 = 32 << 30;
const MAX_ENTRIES: usize = 4096;
const MAX_MANIFEST_BYTES: u64 = 1 << 20;
const MANIFEST: &str = "manifest.json";

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Manifest {
    config: String,
    layers: Vec<String>,
    #[serde(skip_deserializing)]
    repo_tags: Vec<String>,
}

fn invalid(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the image's archive {what}"))
}

/// The names of layers and configurations in the two layouts of `docker save`.
fn is_content(name: &str) -> bool {
    let forms = [
        name.strip_prefix("blobs/sha256/"),
        name.strip_suffix("/layer.tar"),
        name.strip_suffix(".json"),
    ];
    forms
        .into_iter()
        .flatten()
        .any(|id| id.len() == 64 && id.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

fn header(kind: EntryType, size: u64) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_size(size);
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(0);
    header
}

/// It blocks. After an error the output has no manifest, so Docker loads nothing.
/// The tag comes last: it calls `before_tagging` once the whole archive has arrived, and returns its result.
///
/// # Errors
/// If the archive is not that of one image, or exceeds a limit.
pub fn retag<T>(
    from: impl Read,
    to: impl Write,
    image: &str,
    before_tagging: impl FnOnce() -> T,
) -> io::Result<T> {
    // It also bounds the extended headers, which are read into memory.
    let from = Metered { inner: from, left: Rc::default() };
    let allowance = Rc::clone(&from.left);
    let (mut archive, mut output) = (Archive::new(from), Builder::new(to));
    let (mut manifests, mut total): (Vec<Manifest>, u64) = (Vec::new(), 0);
    allowance.set(MAX_MANIFEST_BYTES);
    for (count, entry) in archive.entries()?.enumerate() {
        let mut entry = entry?;
        let (kind, size) = (entry.header().entry_type(), entry.size());
        total = total.saturating_add(size);
        if total > MAX_BYTES || count >= MAX_ENTRIES {
            return Err(invalid(&format!(
                "has more than {} GiB or {MAX_ENTRIES} files",
                MAX_BYTES >> 30
            )));
        }
        allowance.set(size + MAX_MANIFEST_BYTES);
        let name = String::from_utf8_lossy(&entry.path_bytes()).trim_start_matches("./").to_owned();
        if name == MANIFEST {
            manifests = serde_json::from_reader(io::BufReader::new(
                entry.by_ref().take(MAX_MANIFEST_BYTES),
            ))?;
        } else if is_content(&name) && kind.is_file() {
            output.append_data(&mut header(EntryType::Regular, size), &name, &mut entry)?;
        } else if is_content(&name) && kind.is_symlink() {
            // The older layout links to a layer that the image has twice.
            let target =
                String::from_utf8_lossy(&entry.link_name_bytes().unwrap_or_default()).into_owned();
            if !name.ends_with("/layer.tar") || !target.strip_prefix("../").is_some_and(is_content)
            {
                return Err(invalid("has a link that leads out of it"));
            }
            output.append_link(&mut header(EntryType::Symlink, 0), &name, target)?;
        }
        io::copy(&mut entry, &mut io::sink())?;
        allowance.set(MAX_MANIFEST_BYTES);
    }
    let [manifest] = &mut manifests[..] else {
        return Err(invalid("does not have exactly one image"));
    };
    if !manifest.layers.iter().chain([&manifest.config]).all(|name| is_content(name)) {
        return Err(invalid("names a file that is not a layer"));
    }
    manifest.repo_tags = vec![super::images::with_tag(image)];
    let text = serde_json::to_vec(&manifests)?;
    // Docker may lock a layer until it has all of it, and the caller may wait for another load of that layer.
    output.get_mut().flush()?;
    let result = before_tagging();
    output.append_data(&mut header(EntryType::Regular, text.len() as u64), MANIFEST, &text[..])?;
    output.into_inner()?.flush()?;
    Ok(result)
}

/// Reads no more than it is allowed to.
struct Metered<R> {
    inner: R,
    left: Rc<Cell<u64>>,
}

impl<R: Read> Read for Metered<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.left.get() == 0 {
            return Err(invalid("has a header that is too long"));
        }
        let count = self.inner.by_ref().take(self.left.get()).read(buffer)?;
        self.left.set(self.left.get() - count as u64);
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn rewritten(files: &[(&str, String)]) -> io::Result<Vec<(String, String)>> {
        let mut archive = Builder::new(Vec::new());
        for (name, text) in files {
            archive.append_data(
                &mut header(EntryType::Regular, text.len() as u64),
                name,
                text.as_bytes(),
            )?;
        }
        let mut output = Vec::new();
        retag(&archive.into_inner()?[..], &mut output, "own/app", || ())?;
        let read = |entry: io::Result<tar::Entry<'_, _>>| {
            let mut entry = entry?;
            Ok((entry.path()?.display().to_string(), io::read_to_string(&mut entry)?))
        };
        Archive::new(&output[..]).entries()?.map(read).collect()
    }

    #[test]
    fn only_the_content_and_the_given_tag_remain() {
        let blob = format!("blobs/sha256/{}", "a".repeat(64));
        let image = json!({"Config": blob, "Layers": [blob], "RepoTags": ["db:17"], "Parent": "x"});
        let files = [
            ("index.json", "db:17".to_owned()),
            ("repositories", "db:17".to_owned()),
            (blob.as_str(), "content".to_owned()),
            (MANIFEST, json!([image]).to_string()),
        ];
        let found = rewritten(&files).expect("valid");
        assert_eq!(Vec::from_iter(found.iter().map(|(name, _)| name.as_str())), [&blob, MANIFEST]);
        let manifest: serde_json::Value = serde_json::from_str(&found[1].1).expect("JSON");
        assert_eq!(
            manifest,
            json!([{"Config": blob, "Layers": [blob], "RepoTags": ["own/app:latest"]}])
        );

        let outside = json!({"Config": "../../etc/shadow", "Layers": []});
        for manifest in [json!([]), json!([image, image]), json!([outside]), json!("text")] {
            assert!(rewritten(&[(MANIFEST, manifest.to_string())]).is_err(), "{manifest}");
        }
        let long = "n".repeat(2 << 20);
        assert!(rewritten(&[(&long, String::new()), files[3].clone()]).is_err());
    }
}
