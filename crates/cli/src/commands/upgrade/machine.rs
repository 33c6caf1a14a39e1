//! What `flocker upgrade` reads and changes on one machine. Each step can be repeated, and is refused once
//! a later run of the command has claimed the machine.

use std::collections::BTreeSet;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use flocker_api::client::Client;
use flocker_api::{ApiError, ErrorCode, NodeInfo};
use flocker_base::{ClusterId, StoreId};
use serde::{Deserialize, Serialize};

use crate::commands::node_add::install;
use crate::commands::node_add::survey::Survey;
use crate::commands::{READING, doctor};
use crate::remote;
use crate::remote::binaries::Binary;
use crate::remote::ssh::{self, Session};
use crate::render::values::clean;

const STEPS: &str = include_str!("steps.sh");
/// As in `steps.sh`.
const STAGED: &str = "/usr/bin/.flocker-new";
/// As in `steps.sh`. It is apart from [`STAGED`], which another run may be about to install.
const READER: &str = "/usr/bin/.flocker-reader";
/// The step of an interrupted run may still be going on. This lock waits for it.
const LOCK: [&str; 3] = ["flock", "--close", "/run/flocker-upgrade.lock"];
/// Time for such a step and this one, if each stops an agent.
const STEP_TIMEOUT: Duration = Duration::from_secs(600);

/// Kept on a machine from before its drain until after its undrain.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Journal {
    pub(super) cluster: ClusterId,
    /// The node as it was before the upgrade.
    pub(super) node: NodeInfo,
    /// What was not ready then, and was ignored.
    pub(super) unready: BTreeSet<String>,
}

pub(super) struct Machine {
    pub(super) session: Arc<Session>,
    /// Its node, as its own agent describes it.
    pub(super) agent: Result<NodeInfo, ApiError>,
    pub(super) journal: Option<Journal>,
    facts: Survey,
    /// Identifies this run of the command.
    run: String,
}

async fn step(session: &Session, arguments: &[&str]) -> Result<String, ApiError> {
    step_with(session, arguments, Stdio::null()).await
}

async fn step_with(
    session: &Session,
    arguments: &[&str],
    input: Stdio,
) -> Result<String, ApiError> {
    let words = [&LOCK[..], &ssh::script(STEPS, arguments)].concat();
    session.run(&ssh::as_root(&words), input, STEP_TIMEOUT).await
}

impl Machine {
    pub(super) async fn inspect(session: Arc<Session>, run: &str) -> Result<Self, ApiError> {
        let text = step(&session, &["inspect"]).await?;
        let journal = text.lines().find_map(|line| line.strip_prefix("journal="));
        let journal = journal.map(serde_json::from_str).transpose().map_err(|cause| {
            ApiError::internal(format!(
                "/var/lib/flocker-upgrade on {} is damaged: {cause}",
                session.host()
            ))
            .hint("delete it, and undrain the node")
        })?;
        let agent = remote::own_node(&session).await;
        Ok(Self { session, agent, journal, facts: Survey::parse(&text), run: run.to_owned() })
    }

    pub(super) fn client(&self) -> Client {
        remote::client(&self.session, READING)
    }

    pub(super) fn store(&self) -> Option<StoreId> {
        self.agent
            .as_ref()
            .map(|node| node.store)
            .ok()
            .or(self.journal.as_ref().map(|journal| journal.node.store))
    }

    pub(super) fn arch(&self) -> &str {
        self.facts.get("arch").unwrap_or("unknown")
    }

    /// Whether this binary is both installed and running.
    pub(super) fn runs(&self, binary: &Binary) -> bool {
        let matches = |fact| self.facts.get(fact) == Some(binary.sha256.as_str());
        self.agent.is_ok() && matches("installed") && matches("running")
    }

    pub(super) fn require_unit(&self) -> Result<(), ApiError> {
        if self.journal.is_some() || self.facts.get("running").is_some() {
            return Ok(());
        }
        let text = format!(
            "the agent on {} is not /usr/bin/flocker under flocker.service",
            self.session.host()
        );
        Err(ApiError::new(ErrorCode::Usage, text)
            .hint("upgrade it by hand, and select the other nodes with --node"))
    }

    /// Runs a step of `steps.sh`.
    pub(super) async fn step(&self, name: &str) -> Result<String, ApiError> {
        step(&self.session, &[name, &self.run]).await
    }

    /// Has this binary read a copy of the node's map, and returns its answer. Both are deleted again.
    pub(super) async fn read_map(&self, binary: &Binary, input: Stdio) -> Result<String, ApiError> {
        install::binary(&self.session, binary, READER).await?;
        step_with(&self.session, &["effects"], input).await
    }

    /// Sends the binary, and checks that it runs there, accepts the configuration and has what it needs.
    /// Returns its version.
    pub(super) async fn stage(&self, binary: &Binary) -> Result<String, ApiError> {
        self.step("unstage").await?;
        install::binary(&self.session, binary, STAGED).await?;
        let version = clean(self.step("check").await?.trim().trim_start_matches("flocker "));
        // An unfinished node may return to the release that it had.
        let node = self.journal.as_ref().map(|journal| &journal.node).or(self.agent.as_ref().ok());
        let running = node.and_then(|node| node.version.as_deref());
        if let Some(running) = running.filter(|running| is_older(&version, running)) {
            let text = format!("the binary is release {version}, and the node runs {running}");
            return Err(ApiError::new(ErrorCode::Usage, text).hint("downgrades are not supported"));
        }
        doctor::require_containers(&self.session, STAGED).await?;
        Ok(version)
    }

    pub(super) async fn begin(&self, journal: &Journal) -> Result<(), ApiError> {
        let text = serde_json::to_string(journal)
            .map_err(|cause| ApiError::internal(cause.to_string()))?;
        step(&self.session, &["begin", &self.run, &text]).await.map(drop)
    }

    /// Stops the agent, and starts the staged binary.
    pub(super) async fn install(&self, binary: &Binary) -> Result<(), ApiError> {
        install::units(&self.session).await?;
        step(&self.session, &["install", &self.run, &binary.sha256]).await.map(drop)
    }

    /// Starts the binary from before the upgrade.
    pub(super) async fn revert(&self) -> Result<(), ApiError> {
        self.step("revert").await?;
        install::started(&self.session, STEP_TIMEOUT).await.map(drop)
    }
}

pub(super) fn is_older(version: &str, other: &str) -> bool {
    let numbers = |text: &str| -> Vec<u64> {
        text.split(['.', '-', '+']).take(3).map_while(|part| part.parse().ok()).collect()
    };
    numbers(version) < numbers(other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_are_compared_by_their_numbers() {
        assert!(is_older("0.9.1", "0.10.0"));
        assert!(!is_older("0.10.0", "0.9.1"));
        assert!(!is_older("0.3.0", "0.3.0+cff"));
    }
}
