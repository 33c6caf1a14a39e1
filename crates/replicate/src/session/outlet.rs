//! The way out to one peer: content goes no faster than the limits for it allow.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use flocker_base::sync::locked;
use flocker_base::{Clock, Name};

use super::SessionError;
use super::pipe::Content;
use super::wire::Link;
use crate::bandwidth::Bandwidth;
use crate::model::{Guid, SnapshotInfo};
use crate::transport::Stream;

/// Where a stream comes from.
#[async_trait]
pub(crate) trait Source: Sync {
    /// By which way it goes.
    fn outlet(&self) -> &Outlet;

    /// Keeps a snapshot, and the one that the stream builds on, from being pruned for as long as the answer lives.
    fn keep(&self, base: Option<Guid>, snapshot: Guid) -> Box<dyn Send>;

    /// Whether streams may build on this snapshot, which the peer has.
    fn is_usable(&self, base: Guid) -> bool;

    /// The peer has said what it makes of a stream on this base.
    fn ended(&self, base: Option<Guid>, ending: Ending);

    /// The peer holds this snapshot durably, and the session goes on with a newer one.
    fn acknowledged(&self, _snapshot: &SnapshotInfo) {}

    /// The snapshots that the peer must not skip on its way to the newest.
    fn named(&self) -> Vec<Guid> {
        Vec::new()
    }

    /// Whether it sends an earlier snapshot or a branch, on which no later stream builds.
    fn is_history(&self) -> bool {
        false
    }

    /// Lets more urgent streams go before the next piece.
    async fn give_way(&self) {}
}

/// What a peer made of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ending {
    Taken,
    NotSound,
    NoRoom,
}

/// Where nothing is pruned, and nothing is remembered.
impl Source for Outlet {
    fn outlet(&self) -> &Outlet {
        self
    }

    fn keep(&self, _base: Option<Guid>, _snapshot: Guid) -> Box<dyn Send> {
        Box::new(())
    }

    fn is_usable(&self, _base: Guid) -> bool {
        true
    }

    fn ended(&self, _base: Option<Guid>, _ending: Ending) {}
}

/// What is sent to one peer goes through here.
#[derive(Clone, Debug)]
pub(crate) struct Outlet {
    pub(crate) clock: Arc<dyn Clock>,
    /// Shared by all streams of this node.
    pub(crate) bandwidth: Arc<Mutex<Bandwidth>>,
    /// The peer's region, if it is known.
    pub(crate) region: Option<Name>,
}

impl Outlet {
    /// Sends a piece when its turn has come. `small` says that the whole stream is.
    pub(crate) async fn send<S: Stream>(
        &self,
        link: &mut Link<S>,
        content: &Content,
        small: bool,
    ) -> Result<(), SessionError> {
        let mut wait = self.wait(content.sent_len(), small);
        // Nothing at all would look like a dead peer.
        let sign_of_life = link.config().idle / 3;
        while wait > Duration::ZERO {
            let nap = wait.min(sign_of_life);
            tokio::time::sleep(nap).await;
            wait -= nap;
            if wait > Duration::ZERO {
                link.data(&Content::Plain(Bytes::new())).await?;
            }
        }
        link.data(content).await
    }

    pub(super) fn wait(&self, bytes: usize, small: bool) -> Duration {
        let mut bandwidth = locked(&self.bandwidth);
        if !bandwidth.is_limited() {
            return Duration::ZERO;
        }
        bandwidth.send((self.clock.boot(), self.clock.wall()), self.region.as_ref(), bytes, small)
    }
}
