//! Removes the locks of restic processes that were killed. Only the machine that made such a lock can
//! do so before it expires, so a file notes each repository in which this node may have left one.

use std::fs;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use flocker_base::durable;
use flocker_protocol::link::on_thread;
use flocker_restic::{Call, Restic, ResticError};

fn note(restic: &Restic) -> PathBuf {
    restic.directory.join("locked").join(&restic.name)
}

/// The repositories that have a note.
pub(crate) fn noted(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory.join("locked")).into_iter().flatten().flatten();
    entries
        .filter_map(|entry| entry.file_name().into_string().ok())
        .filter(|name| !name.contains('.'))
        .collect()
}

/// Changes when process ids are reset: the boot's id, and the start time of process 1.
fn boot() -> String {
    let [id, init] = ["/proc/sys/kernel/random/boot_id", "/proc/1/stat"]
        .map(|path| fs::read_to_string(path).unwrap_or_default());
    id + init.rsplit(") ").next().and_then(|fields| fields.split(' ').nth(19)).unwrap_or_default()
}

/// Runs a call that takes a lock.
pub(crate) async fn locking(
    restic: &Restic,
    call: impl Fn() -> Call,
) -> Result<Bytes, ResticError> {
    clear(restic).await?;
    let path = note(restic);
    drop(on_thread(move || durable::write_plain(&path, boot().as_bytes(), 0o600)).await);
    let mut outcome = restic.run(call()).await;
    if matches!(outcome, Err(ResticError::Locked(_))) {
        restic.run(Call::new("unlock")).await?;
        outcome = restic.run(call()).await;
    }
    if outcome.is_ok() {
        drop(fs::remove_file(note(restic)));
    }
    outcome
}

/// Removes this node's abandoned locks, if there may be any. The caller has the turn.
pub(crate) async fn clear(restic: &Restic) -> Result<(), ResticError> {
    let Ok(then) = fs::read_to_string(note(restic)) else { return Ok(()) };
    // restic tests a lock by sending SIGHUP to its process id, which after a reboot is another program's.
    let call = if then == boot() { Call::new("unlock") } else { Call::new("unlock").isolated() };
    match restic.run(call).await {
        Ok(_) | Err(ResticError::Missing(_)) => drop(fs::remove_file(note(restic))),
        Err(error) => return Err(error),
    }
    Ok(())
}
