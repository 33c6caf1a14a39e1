//! Rate-limited log lines about refused connections. It decides nothing about the clients.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use flocker_base::BootTime;
use flocker_base::log_limit::KeyedLogLimit;

/// One line is written in this period for each address and kind.
const PERIOD: Duration = Duration::from_secs(1);
/// Pairs of address and kind that are remembered. All others share one line in each period.
const MAX_REMEMBERED: usize = 1024;

/// Which check a client failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Refusal {
    /// TLS refused it: no certificate, another cluster's, an expired one.
    Handshake,
    /// It did not finish its handshake.
    Unfinished,
    /// It asked for the mesh without a certificate.
    NoCertificate,
    /// Its certificate names no node.
    NoIdentity,
    /// It shows this node's own identity.
    Myself,
}

/// The log of refusals.
#[derive(Debug)]
pub(crate) struct Refusals(KeyedLogLimit<(IpAddr, Refusal)>);

impl Default for Refusals {
    fn default() -> Self {
        Self(KeyedLogLimit::new(PERIOD, MAX_REMEMBERED))
    }
}

impl Refusals {
    /// Logs the refusal, or counts it for the next line.
    pub(crate) fn log(&self, now: BootTime, remote: SocketAddr, kind: Refusal, reason: &str) {
        if let Some(unsaid) = self.0.allow(now, (remote.ip(), kind)) {
            tracing::warn!(%remote, ?kind, unsaid, "refused a connection: {reason}");
        }
    }
}
