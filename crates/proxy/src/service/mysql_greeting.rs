//! The last greeting of a service's MySQL server. The proxy greets clients with it before it knows
//! which service they want. With it is kept whether the node may end TLS for that server.

use arc_swap::ArcSwapOption;
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::codec::mysql::Greeting;
use crate::routing::certificate::Identity;

/// What is known of a service's server, if it speaks this protocol.
#[derive(Debug, Default)]
pub(crate) struct GreetingCache {
    /// What it said last.
    pub(crate) greeting: ArcSwapOption<Greeting>,
    /// Whose turn it is to ask for it.
    pub(crate) turn: Mutex<()>,
    pub(crate) termination: Mutex<Termination>,
}

/// The last check of the server's TLS settings.
#[derive(Debug, Default)]
pub(crate) struct Termination {
    /// Whether the node may end TLS outside routes, and until when that holds.
    pub(crate) verdict: Option<(bool, Instant)>,
    pub(crate) identity: Option<Identity>,
    /// The account that could read the settings.
    pub(crate) user: String,
}
