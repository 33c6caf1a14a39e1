//! `ports` and `expose`. A published port becomes a TCP route, which leads to the service's main port.

use std::ops::RangeInclusive;

use flocker_model::RouteKey;

use super::diagnostics::Log;
use super::section::{self, Section};
use crate::error::Problem;
use crate::read;
use crate::yaml::{Entry, Node, Value};

/// Longest range that is expanded. The strict reader has a lower limit for a service's ports.
const MAX_RANGE: usize = 64;

/// One item of `ports` or `expose`.
struct Port {
    published: Option<u16>,
    targets: RangeInclusive<u16>,
    line: usize,
    path: String,
}

/// Leaves the container's ports in `expose`, the main one first, and returns the routes of the published ones.
pub(super) fn read(service: &mut Section, log: &mut Log) -> Vec<(RouteKey, usize, String)> {
    let expose =
        service.peek("expose").filter(|node| node.value != Value::Null).map(|node| node.line);
    let mut parsed = |key| -> Vec<Port> {
        let items = service.items(key, log).into_iter();
        items.filter_map(|(item, path)| port(item, path, key == "expose", log)).collect()
    };
    let (exposed, ports) = (parsed("expose"), parsed("ports"));
    let all = exposed.iter().chain(&ports);
    let mut targets: Vec<u16> = all.flat_map(|port| port.targets.clone().take(MAX_RANGE)).collect();
    // The routes and the health path of `x-flocker` depend on the order of `expose`.
    let is_fixed = !exposed.is_empty() && service.peek("x-flocker").is_some();
    let first =
        ports.iter().find(|port| port.published.is_some()).map(|port| *port.targets.start());
    let is_allowed =
        |port: &u16| exposed.is_empty() || exposed.iter().any(|it| it.targets.contains(port));
    if let Some(main) = first.filter(|port| !is_fixed && is_allowed(port)) {
        targets.insert(0, main);
    }
    let mut routes: Vec<(RouteKey, usize, String)> = Vec::new();
    for Port { published, targets: range, line, path } in &ports {
        let Some(key) = published.map(RouteKey::TcpPort) else {
            log.note(
                *line,
                path,
                "is not published on a random port; write NODE_PORT:PORT to publish it",
            );
            continue;
        };
        let main = targets.first().copied().unwrap_or_default();
        if *range != (main..=main) {
            let what = format!("only the service's main port, {main}, can be published");
            let hint = "publish one port of the container, and list it first if there is an 'expose'; \
                        other services reach all its ports";
            log.refuse(*line, path, what, hint);
        } else if routes.iter().all(|(known, ..)| *known != key) {
            routes.push((key, *line, path.clone()));
        }
    }
    if let Some(line) = expose.or(ports.first().map(|port| port.line)) {
        let mut seen = std::collections::BTreeSet::new();
        let unique = targets.into_iter().filter(|port| seen.insert(*port));
        let items = unique.map(|port| Node::scalar(line, port.to_string())).collect();
        service.put(Entry::new("expose", line, Value::List(items)));
    }
    routes
}

fn port(item: Node, path: String, only_exposed: bool, log: &mut Log) -> Option<Port> {
    let line = item.line;
    let text = match item.as_str() {
        Some(text) => text.to_owned(),
        None => short_form(Section::open(item, &path, log), log)?,
    };
    let (addresses, protocol) = text.split_once('/').unwrap_or((&text, "tcp"));
    let mut parts = addresses.rsplitn(3, ':');
    let (target, published) = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
    let address = parts.next().unwrap_or_default();
    let published = Some(published).filter(|it| !matches!(*it, "" | "0")).map(range);
    let refusal = |what: &str, hint| {
        Problem::new(line, &path, format!("'{}' {what}", read::shown(&text))).hint(hint)
    };
    let problem = match (range(target), published) {
        _ if !protocol.eq_ignore_ascii_case("tcp") => refusal(
            "is not a TCP port, and only TCP is supported",
            "remove it if the service works without it",
        ),
        (Some(_), _) if !matches!(address, "" | "0.0.0.0" | "::" | "[::]") => refusal(
            "is bound to one address, which is not supported",
            "remove the address to publish the port on all addresses of every node, or remove the port",
        ),
        (Some(targets), None) => return Some(Port { published: None, targets, line, path }),
        (Some(targets), Some(Some(published))) if !only_exposed => {
            if published.start() == published.end() {
                return Some(Port { published: Some(*published.start()), targets, line, path });
            }
            refusal("publishes a range, which is not supported", "publish a single port")
        }
        _ => {
            let example = if only_exposed { "5432" } else { "8080:80" };
            section::invalid(&Node::scalar(line, text.as_str()), &path, "a port", example)
        }
    };
    log.error(problem);
    None
}

/// The long form as `ADDRESS:PUBLISHED:TARGET/PROTOCOL`.
fn short_form(mut fields: Section, log: &mut Log) -> Option<String> {
    let target = fields.required("target", log);
    let address = fields.text("host_ip", log).map(|address| address + ":").unwrap_or_default();
    let published = fields.text("published", log).unwrap_or_default();
    let protocol = fields.text("protocol", log).unwrap_or_else(|| "tcp".to_owned());
    fields.ignore(&["mode"], "a published port answers on every node", log);
    fields.ignore(&["name", "app_protocol"], "it only describes the port", log);
    fields.finish(log);
    Some(format!("{address}{published}:{}/{protocol}", target?))
}

fn range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let (first, last) = (first.parse().ok()?, last.parse().ok()?);
    (first != 0 && first <= last).then_some(first..=last)
}
