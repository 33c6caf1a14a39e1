//! The backup store that all machines share, with the commands of restic that the agent uses.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use async_trait::async_trait;
use bytes::Bytes;
use flocker::agent::{BackupCall, BackupStore};
use flocker_base::sync::locked;
use serde_json::{Value, json};

use crate::random::seconds;

const MISSING_REPOSITORY: i32 = 10;

static REPOSITORIES: Mutex<BTreeMap<String, Vec<Snapshot>>> = Mutex::new(BTreeMap::new());

/// A directory has no content.
type Files = BTreeMap<PathBuf, (Permissions, Option<Vec<u8>>)>;

struct Snapshot {
    description: Value,
    files: Files,
}

pub(super) struct Restic;

#[async_trait]
impl BackupStore for Restic {
    async fn run(&self, call: BackupCall<'_>) -> Result<Bytes, (i32, String)> {
        tokio::time::sleep(seconds(0.05..1.0)).await;
        let mut repositories = locked(&REPOSITORIES);
        match (call.command, repositories.get_mut(call.repository)) {
            ("init", Some(_)) => Err((1, "create repository failed: it already exists".to_owned())),
            ("init", None) => {
                repositories.insert(call.repository.to_owned(), Vec::new());
                Ok("{}".into())
            }
            (_, None) => Err((MISSING_REPOSITORY, "there is no repository".to_owned())),
            (_, Some(snapshots)) => {
                execute(&call, snapshots).map_err(|error| (1, error.to_string()))
            }
        }
    }
}

fn values<'a>(
    call: &BackupCall<'a>,
    prefix: &'static str,
) -> impl Iterator<Item = &'a str> + use<'a> {
    call.options.iter().filter_map(move |option| option.strip_prefix(prefix))
}

fn execute(call: &BackupCall<'_>, snapshots: &mut Vec<Snapshot>) -> io::Result<Bytes> {
    let is_named =
        |snapshot: &Snapshot| call.operands.iter().any(|id| snapshot.description["id"] == *id);
    let named = snapshots.iter().find(|snapshot| is_named(snapshot)).ok_or(io::ErrorKind::NotFound);
    let mut output = json!({});
    match call.command {
        "snapshots" => {
            output = snapshots.iter().map(|snapshot| snapshot.description.clone()).collect();
        }
        "dump" => {
            return Ok(named?.files[Path::new(&call.operands[1])]
                .1
                .clone()
                .unwrap_or_default()
                .into());
        }
        "restore" => restore(&named?.files, call.directory)?,
        "forget" => snapshots.retain(|snapshot| !is_named(snapshot)),
        "backup" => {
            let snapshot = back_up(call)?;
            output = snapshot.description["summary"].clone();
            snapshots.push(snapshot);
        }
        "cat" | "check" | "prune" | "unlock" => {}
        other => panic!("restic {other} is not simulated"),
    }
    Ok(output.to_string().into())
}

fn back_up(call: &BackupCall<'_>) -> io::Result<Snapshot> {
    let mut files = Files::new();
    match values(call, "--stdin-filename=").next() {
        Some(name) => drop(
            files.insert(name.into(), (Permissions::from_mode(0o644), Some(call.input.to_vec()))),
        ),
        None => read(call.directory, Path::new(&call.operands[0]), &mut files)?,
    }
    let sizes = || files.values().filter_map(|(_, content)| content.as_ref().map(Vec::len));
    let id = blake3::Hash::from_bytes(rand::random()).to_string();
    let description = json!({
        "id": id,
        "time": values(call, "--time=").next().map(|time| time.replace(' ', "T") + "Z"),
        "tags": values(call, "--tag=").collect::<Vec<_>>(),
        "summary": {
            "snapshot_id": id,
            "total_files_processed": sizes().count(),
            "total_bytes_processed": sizes().sum::<usize>(),
        },
    });
    Ok(Snapshot { description, files })
}

fn read(root: &Path, path: &Path, files: &mut Files) -> io::Result<()> {
    let source = root.join(path);
    let content = source.is_file().then(|| fs::read(&source)).transpose()?;
    let permissions = if source.is_dir() {
        Permissions::from_mode(0o755)
    } else {
        source.metadata()?.permissions()
    };
    files.insert(path.to_owned(), (permissions, content));
    for entry in source.read_dir().into_iter().flatten() {
        read(root, &path.join(entry?.file_name()), files)?;
    }
    Ok(())
}

fn restore(files: &Files, root: &Path) -> io::Result<()> {
    for (path, (permissions, content)) in files {
        let target = root.join(path);
        match content {
            Some(content) => fs::write(&target, content)?,
            None => fs::create_dir_all(&target)?,
        }
        fs::set_permissions(target, permissions.clone())?;
    }
    Ok(())
}
