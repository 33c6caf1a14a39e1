//! Faults in the middle of a planned move: at each of its steps a host dies, or the two no longer hear one another.

use anyhow::{Context, Result, ensure};
use flocker::api::client::Client;
use flocker::api::{Destination, MoveRequest, StepState};
use flocker_base::{Clock as _, Name, SystemClock};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::harness::mesh::{Mesh, PATIENCE};

/// More steps than any move has.
const MOST_STEPS: usize = 16;

/// The steps of a move of a process, as it tells them; `chaos/tests/docker/moves.rs` has those of a container.
pub(super) const STEPS: [&str; 6] =
    ["pre-copy", "drain", "stop", "last-snapshot", "release", "start"];

/// A move that is at the step at which something is to happen. It goes on by itself when this is dropped.
#[derive(Debug)]
pub struct Moving {
    asking: JoinSet<()>,
}

impl Moving {
    /// Begins to move the one service to that host, and returns once it is at this step.
    ///
    /// # Errors
    /// If it never comes to it.
    pub async fn start(mesh: &Mesh, from: usize, to: usize, step: &str) -> Result<Self> {
        let status = mesh.status(from).await?;
        let service = status.services.first().context("there is no service")?.name.clone();
        let request =
            MoveRequest { service, to: Destination::Node(Name::new(mesh.nodes()[to].name())?) };
        // The one that moves it tells of each step at once.
        let client = Client::new(mesh.nodes()[from].client().socket().to_owned(), PATIENCE);
        let (steps, mut begun) = mpsc::channel(2 * MOST_STEPS);
        let mut asking = JoinSet::new();
        asking.spawn(async move {
            let told = client.move_service(&request, |progress| {
                if progress.state == StepState::Started {
                    drop(steps.try_send(progress.step.clone()));
                }
            });
            // How it ends is seen at the service.
            drop(told.await);
        });
        let deadline = SystemClock.boot() + PATIENCE;
        let mut seen = Vec::new();
        while seen.last().is_none_or(|last: &String| last != step) {
            let left = deadline.saturating_since(SystemClock.boot());
            let next = tokio::time::timeout(left, begun.recv()).await;
            let next = next.ok().flatten();
            ensure!(next.is_some(), "the move never came to '{step}', but to {seen:?}");
            seen.extend(next);
        }
        Ok(Self { asking })
    }

    /// Waits until it has ended in whichever way: it may outlive its fault, and no other begins before.
    pub async fn end(self) {
        self.asking.join_all().await;
    }
}
