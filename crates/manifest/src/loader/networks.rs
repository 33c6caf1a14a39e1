//! Networks, aliases and links: by which names each container reaches the others.

use std::collections::{BTreeMap, BTreeSet};

use flocker_base::Name;

use super::diagnostics::Log;
use super::section::{self, Section};
use crate::error::Problem;
use crate::yaml::{Entry, Node};
use crate::{links, read};

/// A container's place in the project's networks.
#[derive(Default)]
pub(super) struct Membership {
    /// Its service's name as written.
    pub(super) service: String,
    line: usize,
    /// Its networks, with its other names in each.
    pub(super) networks: BTreeMap<String, Vec<String>>,
    pub(super) links: Vec<Link>,
}

/// One item of `links`.
pub(super) struct Link {
    pub(super) service: String,
    pub(super) alias: String,
    pub(super) line: usize,
    pub(super) path: String,
}

/// Checks the definition of a network that a service uses.
pub(super) fn check(network: &Entry, log: &mut Log) {
    let path = format!("networks.{}", read::shown(&network.key));
    let mut fields = Section::open(network.value.clone(), &path, log);
    let hint = "a network belongs to one project: remove 'external', and reach other projects by their published ports";
    fields.refuse(&["external"], hint, log);
    fields.refuse(&["internal"], "remove it if the containers may reach outside addresses", log);
    if let Some((driver, line)) = fields.located("driver", log)
        && !matches!(driver.as_str(), "bridge" | "overlay" | "default")
    {
        let what = format!("the network driver '{}' is not supported", read::shown(&driver));
        log.refuse(line, &fields.at("driver"), what, "leave it out");
    }
    fields.ignore(&["name", "attachable"], "only this project's services join the network", log);
    let unused = ["driver_opts", "enable_ipv4", "enable_ipv6", "ipam", "labels"];
    fields.ignore(&unused, "a network only decides which services reach each other by name", log);
    fields.finish(log);
}

/// Takes a container's network keys, except `hostname`, which is also a setting.
pub(super) fn read(
    service: &mut Section,
    written: &str,
    defined: &Node,
    log: &mut Log,
) -> Membership {
    let mut names: Vec<String> = service.text("container_name", log).into_iter().collect();
    names.extend(service.peek("hostname").and_then(Node::as_str).map(str::to_owned));
    names.retain(|name| !name.is_empty());
    let mut membership =
        Membership { service: written.to_owned(), line: service.line, ..Membership::default() };
    let path = service.at("networks");
    for entry in service.named("networks", log) {
        if entry.key != "default" && defined.get(&entry.key).is_none() {
            log.error(section::undefined("network", &entry.key, defined, (entry.line, &path)));
        }
        let mut fields =
            Section::open(entry.value, &read::below(&path, &read::shown(&entry.key)), log);
        let aliases = fields.texts("aliases", log);
        let fixed = ["ipv4_address", "ipv6_address", "link_local_ips", "mac_address"];
        fields.refuse(
            &fixed,
            "addresses cannot be fixed: remove it, and use the service's name",
            log,
        );
        let unused = ["driver_opts", "gw_priority", "interface_name", "priority"];
        fields.ignore(&unused, "a container has one network interface", log);
        fields.finish(log);
        membership.networks.insert(entry.key, [names.clone(), aliases].concat());
    }
    match service.located("network_mode", log).filter(|(mode, _)| !mode.is_empty()) {
        Some((mode, line)) if !matches!(mode.as_str(), "bridge" | "default") => {
            let what = format!("the network mode '{}' is not supported", read::shown(&mode));
            log.refuse(
                line,
                &service.at("network_mode"),
                what,
                "remove it, and publish the service's port in 'ports'",
            );
        }
        None if membership.networks.is_empty() => {
            membership.networks.insert("default".to_owned(), names);
        }
        _ => {}
    }
    for name in membership.networks.values().flatten().collect::<BTreeSet<_>>() {
        log.check(links::alias(name, service.line, &service.path));
    }
    for (item, path) in service.items("links", log) {
        let Some(text) = log.check(read::text(&item, &path)) else { continue };
        let (target, alias) = text.split_once(':').unwrap_or((text, text));
        let Some(alias) = log.check(links::alias(alias, item.line, &path)) else { continue };
        if membership.links.iter().any(|link| link.alias == alias && link.service != target) {
            log.refuse(
                item.line,
                &path,
                format!("two links have the name '{alias}'"),
                "rename one",
            );
        }
        membership.links.push(Link { service: target.to_owned(), alias, line: item.line, path });
    }
    membership
}

/// For each container, the others that it reaches by host name. A link's alias takes precedence over a
/// service's name, and that over other names.
pub(super) fn peers(
    all: &BTreeMap<Name, Membership>,
    log: &mut Log,
) -> BTreeMap<Name, BTreeMap<String, Name>> {
    let (mut peers, mut ambiguous) = (BTreeMap::new(), BTreeSet::new());
    for (name, own) in all {
        let (mut aliases, mut names) = (BTreeMap::new(), Vec::new());
        for (other, theirs) in all.iter().filter(|(other, _)| *other != name) {
            for (_, known_as) in
                theirs.networks.iter().filter(|(it, _)| own.networks.contains_key(*it))
            {
                names.push((theirs.service.clone(), other.clone()));
                for alias in known_as {
                    let first = aliases.entry(alias.clone()).or_insert_with(|| other.clone());
                    if first != other && ambiguous.insert(alias) {
                        let what = format!(
                            "several services are named '{}'; it leads only to '{first}'",
                            read::shown(alias)
                        );
                        let path = format!("services.{}", theirs.service);
                        log.warn(
                            Problem::new(theirs.line, &path, what).hint("give each its own name"),
                        );
                    }
                }
            }
        }
        aliases.extend(names);
        for link in &own.links {
            let target = all.iter().find(|(_, theirs)| theirs.service == link.service);
            aliases.extend(target.map(|(target, _)| (link.alias.clone(), target.clone())));
        }
        if !aliases.is_empty() {
            peers.insert(name.clone(), aliases);
        }
    }
    peers
}
