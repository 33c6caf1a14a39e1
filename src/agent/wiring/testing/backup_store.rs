//! Backup repositories in memory, for clusters in virtual time, which cannot run restic.
#![expect(clippy::disallowed_methods, reason = "it writes a volume's files")]

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use flocker_base::sync::locked;
use flocker_restic::{BackupCall, BackupStore};
use serde_json::{Value, json};

/// A directory has no content.
type Files = BTreeMap<PathBuf, Option<Vec<u8>>>;

/// The description and the files of each snapshot, by repository.
#[derive(Default)]
pub(super) struct MemoryStore {
    repositories: Mutex<BTreeMap<String, Vec<(Value, Files)>>>,
    unreadable: Mutex<Option<String>>,
    is_append_only: AtomicBool,
}

impl super::TestCluster {
    /// From now on every call for this repository fails, or none does.
    pub(crate) fn set_unreadable(&self, repository: Option<String>) {
        *locked(&self.backups.unreadable) = repository;
    }

    /// While this is set, `forget` succeeds and deletes nothing.
    pub(crate) fn set_append_only(&self, is_append_only: bool) {
        self.backups.is_append_only.store(is_append_only, Ordering::SeqCst);
    }
}

#[async_trait::async_trait]
impl BackupStore for MemoryStore {
    async fn run(&self, call: BackupCall<'_>) -> Result<Bytes, (i32, String)> {
        if locked(&self.unreadable)
            .as_ref()
            .is_some_and(|name| call.repository.ends_with(name.as_str()))
        {
            return Err((1, "failed to load snapshot".to_owned()));
        }
        let mut repositories = locked(&self.repositories);
        let snapshots = repositories.entry(call.repository.to_owned()).or_default();
        let is_named =
            |(about, _): &(Value, Files)| call.operands.iter().any(|id| about["id"] == *id);
        let named = snapshots.iter().find(|snapshot| is_named(snapshot)).map(|(_, files)| files);
        let mut output = json!({});
        match call.command {
            "snapshots" => output = snapshots.iter().map(|(about, _)| about.clone()).collect(),
            "dump" => {
                return Ok(named.unwrap()[Path::new(&call.operands[1])].clone().unwrap().into());
            }
            "restore" => {
                for (path, content) in named.unwrap() {
                    match content {
                        Some(content) => fs::write(call.directory.join(path), content).unwrap(),
                        None => fs::create_dir_all(call.directory.join(path)).unwrap(),
                    }
                }
            }
            "forget" if self.is_append_only.load(Ordering::SeqCst) => {}
            "forget" => snapshots.retain(|snapshot| !is_named(snapshot)),
            "backup" => {
                let snapshot = back_up(&call);
                output = snapshot.0["summary"].clone();
                snapshots.push(snapshot);
            }
            "init" | "cat" | "check" | "prune" | "unlock" => {}
            other => panic!("restic {other} is not simulated"),
        }
        Ok(output.to_string().into())
    }
}

fn back_up(call: &BackupCall<'_>) -> (Value, Files) {
    let values = |name: &'static str| {
        call.options.iter().filter_map(move |option| option.strip_prefix(name))
    };
    let mut files = Files::new();
    match values("--stdin-filename=").next() {
        Some(name) => drop(files.insert(name.into(), Some(call.input.to_vec()))),
        None => read(call.directory, Path::new(&call.operands[0]), &mut files),
    }
    let id = blake3::hash(format!("{call:?}{:?}", flocker_simulator::now()).as_bytes()).to_string();
    let about = json!({
        "id": id,
        "time": values("--time=").next().map(|time| time.replace(' ', "T") + "Z"),
        "tags": values("--tag=").collect::<Vec<_>>(),
        "summary": {
            "snapshot_id": id,
            "total_files_processed": files.values().flatten().count(),
            "total_bytes_processed": files.values().flatten().map(Vec::len).sum::<usize>(),
        },
    });
    (about, files)
}

fn read(root: &Path, path: &Path, files: &mut Files) {
    files.insert(path.to_owned(), fs::read(root.join(path)).ok());
    for entry in root.join(path).read_dir().into_iter().flatten() {
        read(root, &path.join(entry.unwrap().file_name()), files);
    }
}
