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
pub(crate) struct ClosedPorts(pub(crate) Mutex<BTreeMap<u16, String>>, Mutex<LinkProblems>);

/// Why containers on this node cannot reach other services.
#[derive(Debug, Default)]
struct LinkProblems {
    listeners: Option<String>,
    redirect: Option<String>,
}

impl ClosedPorts {
    /// The ports and the reasons.
    pub(crate) fn list(&self) -> BTreeMap<u16, String> {
        locked(&self.0).clone()
    }

    /// Why links don't work here, if they should.
    pub(crate) fn links(&self) -> Option<String> {
        let problems = locked(&self.1);
        problems.listeners.clone().or_else(|| problems.redirect.clone())
    }

    pub(crate) fn note_links(&self, trouble: Option<String>) {
        let mut noted = locked(&self.1);
        if let Some(why) = trouble.as_ref().filter(|why| noted.listeners.as_ref() != Some(*why)) {
            tracing::warn!(why, "links between containers don't work here");
        }
        noted.listeners = trouble;
    }

    /// Records why connections to peers cannot be redirected, or that they can.
    pub(crate) fn note_peers(&self, problem: Option<String>) {
        let mut noted = locked(&self.1);
        if let Some(why) = problem.as_ref().filter(|why| noted.redirect.as_ref() != Some(*why)) {
            tracing::warn!(why, "containers here cannot reach their peers");
        }
        noted.redirect = problem;
    }

    pub(crate) fn close(&self, port: u16, why: &str) {
        if locked(&self.0).insert(port, why.to_owned()).is_none_or(|before| before != why) {
            tracing::warn!(port, why, "cannot listen on a port that a route needs");
        }
    }
}
