//! `deploy.placement`, and the reservations of `deploy.resources` that placement counts.

use std::str::FromStr;

use flocker_base::Name;
use flocker_model::{PlacementRules, RebalanceMode, Resources, RuleError};

use super::diagnostics::Log;
use super::section::{self, Section};
use super::settings;
use crate::error::Problem;
use crate::yaml::Node;
use crate::{MAX_INSTANCES, container, read};

const MODES: [(&str, RebalanceMode); 3] =
    [("off", RebalanceMode::Off), ("advise", RebalanceMode::Advise), ("auto", RebalanceMode::Auto)];

/// Constraints of Docker Swarm that every node meets, without their spaces.
const ALWAYS_MET: [&str; 6] = [
    "node.role==manager",
    "node.role==worker",
    "node.role!=manager",
    "node.role!=worker",
    "node.platform.os==linux",
    "node.platform.os!=windows",
];

/// Leaves the reserved memory in `reservations`, because Docker gets it too.
pub(super) fn read(
    deploy: &mut Section,
    reservations: &mut Section,
    log: &mut Log,
) -> PlacementRules {
    let mut fields = deploy.section("placement", log);
    let mut rules =
        PlacementRules { reserves: reserves(reservations, log), ..PlacementRules::default() };
    for (item, path) in fields.items("constraints", log) {
        let compact = item.as_str().unwrap_or_default().replace(' ', "").to_ascii_lowercase();
        if ALWAYS_MET.contains(&compact.as_str()) {
            log.note(item.line, &path, "has no effect: all nodes run Linux and have every role");
        } else {
            rules.constraints.extend(log.check(rule(&item, &path)));
        }
    }
    for (item, path) in fields.items("preferences", log) {
        let mut preference = Section::open(item, &path, log);
        let spread = preference.required("spread", log).map(|it| Node::scalar(preference.line, it));
        rules.spread.extend(spread.and_then(|it| log.check(rule(&it, &preference.at("spread")))));
        preference.finish(log);
    }
    if let Some(entry) = fields.take("max_replicas_per_node") {
        let path = fields.at("max_replicas_per_node");
        let number = entry.value.as_str().and_then(|it| it.parse::<u16>().ok());
        let number = number.filter(|it| *it <= MAX_INSTANCES).ok_or_else(|| {
            section::invalid(&entry.value, &path, &format!("a number up to {MAX_INSTANCES}"), "1")
        });
        // Zero means no limit.
        rules.max_per_node = log.check(number).filter(|it| *it > 0);
    }
    let mut own = fields.section("x-flocker", log);
    for (item, path) in own.items("prefer", log) {
        rules.prefer.extend(log.check(rule(&item, &path)));
    }
    for (key, services) in [("near", &mut rules.near), ("apart", &mut rules.apart)] {
        for (item, path) in own.items(key, log) {
            services.extend(log.check(service(&item, &path)));
        }
    }
    if let Some(entry) = own.take("rebalance") {
        rules.rebalance = log.check(read::choice(&entry.value, &own.at("rebalance"), &MODES));
    }
    own.finish(log);
    if let Err(error) = rules.check() {
        log.refuse(fields.line, &fields.path, error.to_string(), "remove a rule");
    }
    fields.finish(log);
    rules
}

fn rule<T: FromStr<Err = RuleError>>(node: &Node, path: &str) -> Result<T, Problem> {
    read::text(node, path)?.parse().map_err(|error: RuleError| {
        Problem::new(node.line, path, error.to_string()).hint("see docs/PLACEMENT.md")
    })
}

fn service(node: &Node, path: &str) -> Result<Name, Problem> {
    let name = read::text(node, path)?.to_ascii_lowercase().replace(['_', '.'], "-");
    Name::new(name).map_err(|error| Problem::new(node.line, path, error.to_string()))
}

fn reserves(reservations: &mut Section, log: &mut Log) -> Resources {
    let is_zero = |node: &Node| node.as_str().is_some_and(|it| it.parse() == Ok(0.0));
    let cpus = reservations.take("cpus").filter(|it| !is_zero(&it.value));
    let cpus = cpus.and_then(|it| log.check(container::thousandths(&it, &reservations.at("cpus"))));
    // An invalid size is reported as `mem_reservation`.
    let memory = reservations.peek("memory").and_then(|it| settings::bytes(it, "").ok());
    Resources {
        cpu_milli: cpus.unwrap_or(0).into(),
        memory: memory.and_then(|it| u64::try_from(it).ok()).unwrap_or(0),
    }
}
