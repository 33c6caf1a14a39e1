//! Off-site backups with restic. Each repository has one writer: a volume's master, or for the
//! cluster's definitions the live node with the lowest name.
//!
//! A command passes through `requests` on the node that received it, `endpoint` on the writer, `job`, and
//! `volume` or `definitions`, which run restic.
//!
//! | module | responsibility |
//! |---|---|
//! | `requests` | the commands of `flocker backup` |
//! | `endpoint` | a node's part in such a command |
//! | `scheduler`, `schedule` | start the jobs that are due; decide which are (pure) |
//! | `point` | takes a project's restore point, which the volumes' masters then upload |
//! | `job` | runs a job while this node is the writer, and records its result |
//! | `volume`, `definitions`, `upkeep` | what the jobs do, and reading their backups |
//! | `locks` | removes those of killed processes |
//! | `layout`, `saved` | the stored format, as tags and definitions (pure) |
//! | `archive`, `choice` | find backups in a location, and those that make up one state of a project |
//! | `ambiguity` | refuses a choice that may not be the data that the user means |
//! | `plan`, `isolation` | what a restore of those changes (pure); the restrictions of a copy |
//! | `source`, `digest` | a snapshot as restic reads it; what is recorded to verify it |
//! | `records`, `annotations`, `diagnosis` | the settings and results in the map; what status says of them |

#![allow(missing_docs, reason = "this crate is internal")]

use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::sync::Arc;

use data_encoding::BASE64;
use flocker_agent::context::Context;
use flocker_api::{ApiError, ErrorCode};
use flocker_gossip::model::SecretName;
use flocker_restic::{Access, Call, Observer, Restic, ResticError};
use serde::Serialize;
use serde::de::DeserializeOwned;
use zeroize::Zeroizing;

mod ambiguity;
pub mod annotations;
pub(crate) mod archive;
pub(crate) mod choice;
pub mod context;
pub mod definitions;
pub mod diagnosis;
mod digest;
pub(crate) mod endpoint;
pub mod isolation;
pub mod job;
pub(crate) mod layout;
mod locks;
pub(crate) mod plan;
pub mod point;
pub mod records;
pub mod requests;
pub mod saved;
pub mod schedule;
mod scheduler;
mod source;
mod upkeep;
pub(crate) mod volume;

use annotations::BACKUP_SETTINGS;
use records::{CLUSTER, Settings};
pub use scheduler::spawn;

use crate::context::BackupContext;

pub fn settings(cx: &Context) -> Result<Settings, ApiError> {
    BACKUP_SETTINGS.get(&cx.map_view(), &())?.ok_or_else(|| {
        ApiError::new(ErrorCode::Usage, "this cluster has no backup location")
            .hint("set one with 'flocker backup enable', or read another cluster's with --from")
    })
}

fn sealed_name() -> SecretName {
    SecretName::new("flocker-backup").expect("a valid name")
}

/// Encrypts a value like a secret. It is not stored as one, so no service can ask for it.
pub(crate) fn seal(cx: &Context, value: &impl Serialize) -> Result<String, ApiError> {
    let seal = || -> anyhow::Result<String> {
        let key = cx.certificate.sealing_key().map_err(anyhow::Error::msg)?;
        let plain = Zeroizing::new(serde_json::to_vec(value)?);
        Ok(BASE64.encode(&key.seal(&sealed_name(), &plain, cx.random32())?))
    };
    seal().map_err(|why| {
        ApiError::new(ErrorCode::NotPermitted, format!("cannot store the recovery key: {why}"))
    })
}

pub(crate) fn unseal<T: DeserializeOwned>(cx: &Context, sealed: &str) -> Result<T, ApiError> {
    let open = || -> anyhow::Result<T> {
        let key = cx.certificate.sealing_key().map_err(anyhow::Error::msg)?;
        let plain = key.open(&sealed_name(), &BASE64.decode(sealed.as_bytes())?)?;
        serde_json::from_slice(&plain).ok().ok_or_else(|| anyhow::anyhow!("its format is unknown"))
    };
    open().map_err(|why| {
        ApiError::new(ErrorCode::NotPermitted, format!("cannot read the recovery key: {why}"))
    })
}

pub(crate) async fn program(cx: &BackupContext) -> Result<std::path::PathBuf, ApiError> {
    if cx.backups.store.is_some() {
        return Ok("restic".into());
    }
    flocker_restic::installed().await.map(|(path, _)| path).map_err(|why| {
        ApiError::new(ErrorCode::FileMissing, format!("{why} on {}", cx.name))
            .hint(flocker_restic::INSTALL_HINT)
    })
}

/// restic for the repository of definitions.
pub(crate) async fn open(
    cx: &BackupContext,
    access: Access,
    observer: Observer,
) -> Result<Restic, ApiError> {
    access.check().map_err(|why| ApiError::new(ErrorCode::Usage, why))?;
    let (program, directory) = (program(cx).await?, cx.backups.directory.clone());
    for name in ["scratch", "locked", "source/data"] {
        let created =
            std::fs::DirBuilder::new().recursive(true).mode(0o700).create(directory.join(name));
        created.map_err(local)?;
    }
    Ok(Restic {
        program,
        store: cx.backups.store.clone(),
        access,
        name: CLUSTER.to_owned(),
        directory,
        is_background: false,
        observer,
    })
}

pub fn unobserved() -> Observer {
    Arc::new(drop)
}

/// Flocker's snapshots in a repository, oldest first. It takes no lock, so it writes nothing.
pub(crate) async fn snapshots(restic: &Restic) -> Result<Vec<layout::Snapshot>, ResticError> {
    let listed =
        restic.run(Call::new("snapshots").flag("no-lock").option("host", [layout::HOST])).await?;
    layout::parse(&listed)
        .map_err(|why| ResticError::Other(format!("cannot read {}: {why}", restic.url())))
}

#[expect(clippy::needless_pass_by_value, reason = "it is passed to map_err")]
fn local(error: io::Error) -> ApiError {
    ApiError::internal(format!("cannot use the node's directory for backups: {error}"))
}
