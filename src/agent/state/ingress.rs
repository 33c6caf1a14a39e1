//! The routes' credentials, and the ports and links that this node failed to open.

use std::collections::BTreeMap;
use std::sync::Mutex;

use flocker_base::sync::locked;

use crate::agent::routing::certificates::Certificates;

/// What routes need of this node.
#[derive(Debug, Default)]
pub(crate) struct IngressState {
    pub(crate) closed: ClosedPorts,
    /// Held while the proxy is given routes, so that older ones never replace newer.
    pub(crate) certificates: Mutex<Certificates>,
}

/// Why this node does not listen where routes want it to.
#[derive(Debug, Default)]
pub(crate) struct ClosedPorts(pub(crate) Mutex<BTreeMap<u16, String>>, Mutex<Option<String>>);

impl ClosedPorts {
    /// The ports and the reasons.
    pub(crate) fn list(&self) -> BTreeMap<u16, String> {
        locked(&self.0).clone()
    }

    /// Why links don't work here, if they should.
    pub(crate) fn links(&self) -> Option<String> {
        locked(&self.1).clone()
    }

    pub(crate) fn note_links(&self, trouble: Option<String>) {
        let mut noted = locked(&self.1);
        if let Some(why) = trouble.as_ref().filter(|why| noted.as_ref() != Some(*why)) {
            tracing::warn!(why, "links between containers don't work here");
        }
        *noted = trouble;
    }

    pub(crate) fn close(&self, port: u16, why: &str) {
        if locked(&self.0).insert(port, why.to_owned()).is_none_or(|before| before != why) {
            tracing::warn!(port, why, "cannot listen on a port that a route needs");
        }
    }
}
