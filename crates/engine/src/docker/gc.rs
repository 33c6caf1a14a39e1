//! Takes away what containers leave behind when their attendants were killed: the containers that
//! Docker still lists, and the frozen control groups that keep them from running should they start
//! after all.
//!
//! A control group goes only after Docker has no container that could start in it.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;

use super::{connect, no_docker, ours, remove, shared, start_directory, words, writable_layer};
use crate::Cgroups;
use crate::cgroup::{self, Cgroup};
use crate::process::ProcessConfig;

/// The pauses between tries while something is left, the first and the longest.
const PAUSES: [Duration; 2] = [Duration::from_millis(200), Duration::from_secs(30)];
/// One try may take so long. A Docker that hangs is asked again later.
const TRY_LIMIT: Duration = Duration::from_secs(20);
/// Time for systemd to hear of one.
const SYSTEMD_LIMIT: Duration = Duration::from_secs(5);

/// What is looked at.
#[derive(Clone, Debug)]
pub(crate) struct Collector {
    socket: PathBuf,
    /// The stem of the guard's control groups.
    guard: String,
    cgroups: Cgroups,
    /// Where the records of writable layers are.
    layers: PathBuf,
}

impl Collector {
    /// `None` on a node that runs no containers.
    pub(crate) fn new(config: &ProcessConfig, cgroups: Option<Cgroups>) -> Option<Self> {
        Some(Self {
            socket: config.docker.as_ref()?.socket.clone(),
            guard: cgroup::stem(&config.guard_dir),
            cgroups: cgroups?,
            layers: writable_layer::directory(&config.state_dir),
        })
    }

    /// Clears them away now and whenever it is told that there may be some.
    pub(crate) async fn run(self, told: Arc<Notify>) {
        loop {
            let [mut pause, longest] = PAUSES;
            loop {
                let tried = tokio::time::timeout(TRY_LIMIT, self.clear()).await;
                match tried.unwrap_or_else(|_| Err("Docker did not respond in time".to_owned())) {
                    Ok(()) if self.groups().is_empty() => break,
                    // Something that was killed has not quite ended.
                    Ok(()) => {}
                    Err(_) if self.groups().is_empty() => break,
                    Err(why) => tracing::warn!("cannot remove exited containers: {why}"),
                }
                tokio::time::sleep(pause).await;
                pause = (pause * 2).min(longest);
            }
            told.notified().await;
        }
    }

    /// Removes every container, which has its variables, and the volumes that have a share's password.
    pub(crate) async fn erase(&self) -> Result<(), String> {
        let client = match connect(&self.socket).await {
            Ok(client) => client,
            // No container has ever run here.
            Err(_) if !self.layers.exists() => return Ok(()),
            Err(why) => return Err(why),
        };
        let erasing = async {
            self.clear().await?;
            let left = ours(&client, &self.guard, None).await;
            if !left.map_err(|error| no_docker(&self.socket, &error))?.is_empty() {
                return Err("Docker still has a container of this node".to_owned());
            }
            shared::remove_passwords(&client).await.map_err(|error| words(&error))
        };
        let erased = tokio::time::timeout(TRY_LIMIT, erasing).await;
        erased.unwrap_or_else(|_| Err("Docker did not respond in time".to_owned()))
    }

    /// The groups that held a container and whose attendant is gone.
    fn groups(&self) -> Vec<Cgroup> {
        let all = self.cgroups.all().into_iter();
        let boxed = all.filter(Cgroup::has_container_box);
        boxed.filter(|c| c.start().is_some_and(|start| !start.leader_stands())).collect()
    }

    async fn clear(&self) -> Result<(), String> {
        for group in self.groups() {
            // Docker waits for one that has started late, and would remove none meanwhile.
            group.kill().map_err(|error| format!("cannot kill {}: {error}", group.path()))?;
        }
        let client = connect(&self.socket).await?;
        // Before the containers: what has none in a later list can have none that starts.
        let groups = self.groups();
        start_directory::remove_unused(&self.guard)
            .map_err(|error| format!("cannot remove a container's permit: {error}"))?;
        let listed = ours(&client, &self.guard, None).await;
        let listed = listed.map_err(|error| no_docker(&self.socket, &error))?;
        let mut kept = BTreeSet::new();
        let mut failure = None;
        for container in listed {
            let Some(start) = cgroup::start_named(&container.start) else { continue };
            if start.leader_stands() {
                continue;
            }
            let removed = async {
                writable_layer::save(&client, &self.layers, &container).await?;
                remove(&client, &container.id).await.map_err(|error| words(&error))
            };
            match removed.await {
                Ok(()) => tracing::debug!(start = container.start, "removed an exited container"),
                Err(error) => {
                    failure = Some(error);
                    kept.insert(start);
                }
            }
        }
        for group in groups {
            if group.start().is_some_and(|start| !kept.contains(&start)) {
                group.forget_container();
                end_slice(&group).await;
            }
        }
        self.cgroups.close();
        failure.map_or(Ok(()), Err)
    }
}

/// Where Docker has systemd make its control groups, that keeps a unit for each, though its folder is gone.
async fn end_slice(group: &Cgroup) {
    if !Path::new("/run/systemd/system").is_dir() {
        return;
    }
    let path = group.path();
    let slice = path.rsplit('/').next().unwrap_or_default();
    let mut ending = tokio::process::Command::new("systemctl");
    ending.args(["stop", "--no-block", "--quiet", slice]).kill_on_drop(true);
    match tokio::time::timeout(SYSTEMD_LIMIT, ending.output()).await {
        Ok(Ok(done)) if done.status.success() => {}
        told => tracing::debug!(slice, ?told, "cannot stop an empty systemd slice"),
    }
}
