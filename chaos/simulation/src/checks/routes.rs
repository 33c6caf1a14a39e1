//! What a stranger can reach, by the route table in each node's proxy.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use flocker::agent::Destination;

use super::{Check, removal};
use crate::cluster::within;
use crate::history::history;
use crate::machine::Machine;
use crate::projects::{Release, SHOP};

/// The time in which every node learns of a route.
const SPREADING: Duration = Duration::from_secs(20);

/// What a client asks for, and what a route matches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Url {
    /// A host, and a path that is empty for the whole host.
    Http(&'static str, &'static str),
    Tcp(u16),
}

/// A kind of restriction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Guard {
    Password,
    Addresses,
    ForwardAuth,
}

pub(crate) type Guards = BTreeSet<Guard>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    /// No route leads there, or the path is closed.
    Nothing,
    /// A stranger reaches this service if there is no guard.
    Service(String, Guards),
    /// The node answers 503, because it lacks a rule or a password file.
    Unavailable,
}

/// What may become of the clients of each URL.
pub(crate) type Table = Vec<(Url, Vec<Access>)>;

impl Url {
    pub(crate) const fn host(self) -> Option<&'static str> {
        match self {
            Self::Http(host, _) => Some(host),
            Self::Tcp(_) => None,
        }
    }
}

impl Guard {
    pub(crate) const ALL: [Self; 3] = [Self::Password, Self::Addresses, Self::ForwardAuth];

    /// Its key in a Compose file.
    pub(crate) const fn key(self) -> &'static str {
        match self {
            Self::Password => "basic-auth",
            Self::Addresses => "allow",
            Self::ForwardAuth => "forward-auth",
        }
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Http(host, path) => write!(f, "http://{host}{path}"),
            Self::Tcp(port) => write!(f, "tcp://:{port}"),
        }
    }
}

impl fmt::Display for Access {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Nothing => f.write_str("not served"),
            Self::Service(name, guards) if guards.is_empty() => write!(f, "open to {name}"),
            Self::Service(name, guards) => {
                let keys = Vec::from_iter(guards.iter().map(|guard| guard.key()));
                write!(f, "behind {} to {name}", keys.join(" and "))
            }
            Self::Unavailable => f.write_str("unavailable"),
        }
    }
}

/// What a machine's proxy would do with a client.
fn observe(machine: &Machine, url: Url) -> Result<Access, String> {
    let lookup = machine.route_lookup().ok_or(format!("{} has no agent", machine.name))?;
    let destination = match url {
        Url::Http(host, path) => lookup.request(host, &format!("{path}/page")),
        Url::Tcp(port) => lookup.connection(port),
    };
    let Some(Destination { service, restrictions, .. }) = destination else {
        return Ok(Access::Nothing);
    };
    let mut guards = Guards::new();
    for route in restrictions {
        if route.is_closed {
            return Ok(Access::Nothing);
        }
        if route.users.as_ref().is_some_and(|users| *users == Default::default()) {
            return Ok(Access::Unavailable);
        }
        guards.extend(route.users.map(|_| Guard::Password));
        guards.extend(route.allow.map(|_| Guard::Addresses));
        guards.extend(route.forward_auth.map(|_| Guard::ForwardAuth));
    }
    Ok(Access::Service(service, guards))
}

/// Fails with the first URL that one of the machines treats otherwise.
pub(crate) fn compare(machines: &[&Machine], table: &Table) -> Result<(), String> {
    for machine in machines {
        for (url, options) in table {
            let found = observe(machine, *url)?;
            if !options.contains(&found) {
                let wanted = Vec::from_iter(options.iter().map(Access::to_string)).join(" or ");
                return Err(format!(
                    "on {}, {url} is {found}, and should be {wanted}",
                    machine.name
                ));
            }
        }
    }
    Ok(())
}

/// A deployment of the shop has met no fault and no other command. Whatever came before, its routes are the file's.
pub(crate) async fn verify_deployed(members: &[&Machine], release: &Release) {
    let services = removal::names_of(SHOP).await.map(|names| names.services).unwrap_or_default();
    let web = services.iter().find(|(key, _)| key.as_str() == "web");
    let wanted = release.shop_access(web.map_or("web", |(_, name)| name.as_str()));
    let table = Table::from(wanted.map(|(url, access)| (url, vec![access])));
    let outcome = within(SPREADING, async || compare(members, &table)).await;
    history().judge(Check::AccessAsModelled, SHOP, outcome);
}
