//! The limits on concurrent work and on its duration.

use std::time::Duration;

/// Bounds on what runs at once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Snapshots that the schedule has taken. Storage that makes many durable together profits
    /// from many.
    pub snapshots: usize,
    /// Streams that the schedule has sent.
    pub sends: usize,
    /// Volumes that are brought up to date at someone's request.
    pub asked: usize,
    /// Streams being served, either way.
    pub served: usize,
    /// Longest time to open a stream to a peer.
    pub open: Duration,
    /// Longest time for a replica to get what is new from another one before it is sent from here.
    pub relay: Duration,
    /// Longest time that one session may take, a full copy included.
    pub session: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            snapshots: 64,
            sends: 32,
            asked: 32,
            served: 64,
            open: Duration::from_secs(5),
            relay: Duration::from_secs(60),
            // A stalled one reaches its own deadlines long before.
            session: Duration::from_secs(30 * 24 * 3600),
        }
    }
}
