//! The last greeting of a service's MySQL server. The proxy greets clients with it before it knows
//! which service they want.

use arc_swap::ArcSwapOption;
use tokio::sync::Mutex;

use crate::codec::mysql::Greeting;

/// What is known of a service's server, if it speaks this protocol.
#[derive(Debug, Default)]
pub(crate) struct GreetingCache {
    /// What it said last.
    pub(crate) greeting: ArcSwapOption<Greeting>,
    /// Whose turn it is to ask for it.
    pub(crate) turn: Mutex<()>,
}
