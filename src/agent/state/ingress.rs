//! The routes' credentials, and the ports and links that this node failed to open.

use std::collections::BTreeMap;
use std::sync::Mutex;

use flocker_base::sync::locked;

use crate::agent::routing::acme::Acme;
use crate::agent::routing::certificates::Certificates;

/// What routes need of this node.
#[derive(Debug, Default)]
pub(crate) struct IngressState {
    pub(crate) closed: ClosedPorts,
    /// Held while the proxy is given routes, so that older ones never replace newer.
    pub(crate) certificates: Mutex<Certificates>,
    /// The account and the certificates of automatic HTTPS, as the proxy last got them.
    pub(crate) acme: Mutex<Acme>,
    /// The hosts for which this node failed to obtain a certificate, each with the reason.
    pub(crate) acme_failures: Mutex<Vec<String>>,
}

/// Why this node does not listen where routes and published ports want it to.
#[derive(Debug, Default)]
pub(crate) struct ClosedPorts {
    pub(crate) routed: Mutex<BTreeMap<u16, String>>,
    published: Mutex<BTreeMap<u16, String>>,
    links: Mutex<LinkProblems>,
}

/// Why containers on this node cannot reach other services.
#[derive(Debug, Default)]
struct LinkProblems {
    listeners: Option<String>,
    redirect: Option<String>,
    names: Option<String>,
    transparency: Option<String>,
}

impl ClosedPorts {
    /// The ports and the reasons.
    pub(crate) fn list(&self) -> BTreeMap<u16, String> {
        let mut all = locked(&self.routed).clone();
        all.extend(locked(&self.published).clone());
        all
    }

    /// Why links don't work here, if they should.
    pub(crate) fn links(&self) -> Option<String> {
        let problems = locked(&self.links);
        [&problems.listeners, &problems.redirect, &problems.names, &problems.transparency]
            .into_iter()
            .find_map(Clone::clone)
    }

    pub(crate) fn note_links(&self, trouble: Option<String>) {
        let mut noted = locked(&self.links);
        if let Some(why) = trouble.as_ref().filter(|why| noted.listeners.as_ref() != Some(*why)) {
            tracing::warn!(why, "container links are not working on this node");
        }
        noted.listeners = trouble;
    }

    /// Records why connections to peers cannot be redirected, or that they can.
    pub(crate) fn note_peers(&self, problem: Option<String>) {
        let mut noted = locked(&self.links);
        if let Some(why) = problem.as_ref().filter(|why| noted.redirect.as_ref() != Some(*why)) {
            tracing::warn!(why, "containers here cannot reach their peers");
        }
        noted.redirect = problem;
    }

    /// Records why a running container lacks its names or its isolation, or that none does.
    pub(crate) fn note_names(&self, problem: Option<String>) {
        let mut noted = locked(&self.links);
        if let Some(why) = problem.as_ref().filter(|why| noted.names.as_ref() != Some(*why)) {
            tracing::warn!(why, "cannot configure a container's network");
        }
        noted.names = problem;
    }

    /// Records why containers cannot see their clients' addresses, or that they can.
    pub(crate) fn note_transparency(&self, problem: Option<String>) {
        let describe = |why| {
            format!("clients of published ports may appear to come from Docker's bridge: {why}")
        };
        locked(&self.links).transparency = problem.map(describe);
    }

    /// Records the published ports that cannot be opened, and why.
    pub(crate) fn note_published(&self, problems: BTreeMap<u16, String>) {
        let mut noted = locked(&self.published);
        for (port, why) in problems.iter().filter(|(port, why)| noted.get(port) != Some(why)) {
            tracing::warn!(port, why, "cannot listen on a published port");
        }
        *noted = problems;
    }

    pub(crate) fn close(&self, port: u16, why: &str) {
        if locked(&self.routed).insert(port, why.to_owned()).is_none_or(|before| before != why) {
            tracing::warn!(port, why, "cannot listen on a port that a route needs");
        }
    }
}
