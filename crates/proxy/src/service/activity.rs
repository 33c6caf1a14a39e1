//! What the open connections to a service are doing, so that a move can wait for long work and say
//! beforehand what will become of each. The node that has the client reports it to the service's node.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use flocker_base::sync::locked;
use tokio::time::{Instant, sleep};

use super::cohort::Member;
use super::gate::Gate;
use crate::io::framed;

/// How an SSH server begins.
pub(crate) const SSH_GREETING: &[u8] = b"SSH-2.0-";
/// An SSH connection that carries this much within [`TRANSFER_WINDOW`] is taken to transfer a file.
const TRANSFER_BYTES: u64 = 16 * 1024;
const TRANSFER_WINDOW: Duration = Duration::from_secs(1);

/// The protocol that was recognized on a connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum ConnectionKind {
    /// Any other protocol, or an encrypted one.
    #[default]
    Other,
    /// PostgreSQL.
    Postgres,
    /// MySQL or MariaDB.
    Mysql,
    /// Redis or Valkey.
    Redis,
    /// HTTP/1.1 outside a route.
    Http,
}

/// Why a session of a known protocol cannot be carried.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Obstacle {
    /// The service carries no sessions.
    Disabled,
    /// No password is known for its user.
    Password,
    /// The proxy cannot log in as the client did.
    Login,
    /// It has state that cannot be restored.
    State,
}

/// What a connection is doing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct ConnectionStatus {
    /// Its protocol.
    pub kind: ConnectionKind,
    /// What is known to keep it from being carried. The server is asked for more only in a drain.
    pub obstacle: Option<Obstacle>,
    /// Whether a long request or transaction is in progress.
    pub is_busy: bool,
}

impl ConnectionStatus {
    const KINDS: [ConnectionKind; 5] = {
        use ConnectionKind::{Http, Mysql, Other, Postgres, Redis};
        [Other, Postgres, Mysql, Redis, Http]
    };
    const OBSTACLES: [Option<Obstacle>; 5] = {
        use Obstacle::{Disabled, Login, Password, State};
        [None, Some(Disabled), Some(Password), Some(Login), Some(State)]
    };

    /// Bits 0 to 2 are the kind, bits 3 to 5 the obstacle, and bit 6 says whether it is busy.
    fn to_byte(self) -> u8 {
        let obstacle = self.obstacle.map_or(0, |it| it as u8 + 1);
        self.kind as u8 | obstacle << 3 | u8::from(self.is_busy) << 6
    }

    fn from_byte(byte: u8) -> Self {
        let obstacle = Self::OBSTACLES.get(usize::from(byte >> 3 & 7)).copied();
        Self {
            kind: Self::KINDS.get(usize::from(byte & 7)).copied().unwrap_or_default(),
            obstacle: obstacle.unwrap_or(Some(Obstacle::State)),
            is_busy: byte & 1 << 6 != 0,
        }
    }
}

/// All open connections to one service.
#[derive(Debug, Default)]
pub(crate) struct Activities {
    /// How many have each status, other than the default.
    counts: Mutex<BTreeMap<ConnectionStatus, usize>>,
    ssh: Mutex<Vec<Weak<Activity>>>,
}

/// One of them.
#[derive(Debug, Default)]
pub(crate) struct Activity {
    all: Arc<Activities>,
    gate: Option<Arc<Gate>>,
    status: AtomicU8,
    /// Held while it is busy.
    work: Mutex<Option<Member>>,
    is_ssh: AtomicBool,
    /// Counted for SSH only.
    bytes: AtomicU64,
}

impl Activities {
    pub(crate) fn open(self: &Arc<Self>, gate: &Arc<Gate>) -> Arc<Activity> {
        let (status, work, is_ssh, bytes) = Default::default();
        let (all, gate) = (Arc::clone(self), Some(Arc::clone(gate)));
        Arc::new(Activity { all, gate, status, work, is_ssh, bytes })
    }

    /// How many of the `open` connections have each status.
    pub(crate) fn census(&self, open: usize) -> Vec<(ConnectionStatus, usize)> {
        let mut counts: Vec<_> = locked(&self.counts).clone().into_iter().collect();
        let known = counts.iter().map(|(_, count)| count).sum();
        counts.push((ConnectionStatus::default(), open.saturating_sub(known)));
        counts.retain(|(_, count)| *count > 0);
        counts
    }

    /// Waits, at most for `limit`, for the file transfers that SSH connections have in progress. Fails with the
    /// number of those that outlast it.
    pub(crate) async fn settle_transfers(&self, limit: Duration) -> Result<(), usize> {
        let deadline = Instant::now() + limit;
        let bytes = |it: &Weak<Activity>| Some(it.upgrade()?.bytes.load(Relaxed));
        let mut transfers: Vec<_> =
            locked(&self.ssh).iter().filter_map(|it| Some((it.clone(), bytes(it)?))).collect();
        while !transfers.is_empty() && limit >= TRANSFER_WINDOW {
            if Instant::now() >= deadline {
                return Err(transfers.len());
            }
            sleep(TRANSFER_WINDOW).await;
            transfers.retain_mut(|(activity, before)| {
                bytes(activity)
                    .is_some_and(|now| now - std::mem::replace(before, now) >= TRANSFER_BYTES)
            });
        }
        Ok(())
    }
}

impl Activity {
    pub(crate) fn status(&self) -> ConnectionStatus {
        ConnectionStatus::from_byte(self.status.load(Relaxed))
    }

    pub(crate) fn set(&self, status: ConnectionStatus) {
        let before = ConnectionStatus::from_byte(self.status.swap(status.to_byte(), Relaxed));
        if before == status {
            return;
        }
        if before.is_busy != status.is_busy {
            let gate = self.gate.as_ref().filter(|_| status.is_busy);
            *locked(&self.work) = gate.map(|gate| gate.cohorts.join());
        }
        let mut counts = locked(&self.all.counts);
        counts.entry(before).and_modify(|count| *count -= 1);
        if status != ConnectionStatus::default() {
            *counts.entry(status).or_default() += 1;
        }
    }

    /// Looks at the first bytes of the server.
    pub(crate) fn note_greeting(self: &Arc<Self>, said: &[u8]) {
        if said.starts_with(SSH_GREETING) && !self.is_ssh.swap(true, Relaxed) {
            let mut ssh = locked(&self.all.ssh);
            ssh.retain(|it| it.strong_count() > 0);
            ssh.push(Arc::downgrade(self));
        }
    }

    /// Counts bytes that passed in either direction.
    pub(crate) fn note_bytes(&self, count: usize) {
        if self.is_ssh.load(Relaxed) {
            self.bytes.fetch_add(count as u64, Relaxed);
        }
    }
}

impl framed::Status for Activity {
    fn load(&self) -> u8 {
        self.status.load(Relaxed)
    }

    fn store(&self, status: u8) {
        self.set(ConnectionStatus::from_byte(status));
    }
}

impl Drop for Activity {
    fn drop(&mut self) {
        self.set(ConnectionStatus::default());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(all: &Arc<Activities>) -> Arc<Activity> {
        let mut activity = Activity::default();
        activity.all = Arc::clone(all);
        Arc::new(activity)
    }

    #[test]
    fn every_status_survives_the_wire_and_is_counted_while_it_lasts() {
        let all = Arc::default();
        let activity = open(&all);
        for kind in ConnectionStatus::KINDS {
            for obstacle in ConnectionStatus::OBSTACLES {
                let status = ConnectionStatus { kind, obstacle, is_busy: obstacle.is_some() };
                assert_eq!(ConnectionStatus::from_byte(status.to_byte()), status);
                activity.set(status);
                assert_eq!(all.census(1), [(status, 1)]);
            }
        }
        drop(activity);
        assert_eq!(all.census(2), [(ConnectionStatus::default(), 2)]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_transfer_by_ssh_is_awaited_and_a_shell_is_not() {
        let cases = [
            (&b"SSH-2.0-x"[..], 32_768, 5, 6, Ok(())),
            (b"SSH-2.0-x", 32_768, 20, 10, Err(1)),
            (b"SSH-2.0-x", 100, 20, 1, Ok(())),
            (b"220 x", 32_768, 20, 0, Ok(())),
        ];
        for (greeting, piece, seconds, waited, outcome) in cases {
            let (all, began) = (Arc::default(), Instant::now());
            let activity = open(&all);
            activity.note_greeting(greeting);
            let traffic = async {
                for _ in 0..seconds {
                    sleep(TRANSFER_WINDOW / 2).await;
                    activity.note_bytes(piece);
                    sleep(TRANSFER_WINDOW / 2).await;
                }
            };
            let wait = async {
                let outcome = all.settle_transfers(Duration::from_secs(10)).await;
                (began.elapsed().as_secs(), outcome)
            };
            assert_eq!(tokio::join!(traffic, wait).1, (waited, outcome));
        }
    }
}
