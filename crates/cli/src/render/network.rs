//! The containers' network as text.

use std::fmt::Write as _;

use flocker_api::{NetworkStatus, NodePath};
use flocker_protocol::style::Style;

use super::tables::{finish, plain};
use super::values::clean;

pub(crate) fn status(status: &NetworkStatus, style: &Style) -> String {
    let mut text = format!("Containers get their addresses from {}\n", clean(&status.range));
    if !status.containers.is_empty() {
        text += &containers(status, style);
    }
    if !status.trusted.is_empty() {
        let _ = writeln!(
            text,
            "\nTrusted, and so not encrypted: {}",
            clean(&status.trusted.join(", "))
        );
        for path in &status.paths {
            let _ = writeln!(text, "  {}", describe(path));
        }
    }
    text
}

fn describe(NodePath { nodes: [first, second], reason, .. }: &NodePath) -> String {
    match reason {
        None => format!("{first} and {second} use VXLAN"),
        Some(reason) => format!("{first} and {second} use the tunnel: {}", clean(reason)),
    }
}

/// The section of `flocker status`.
pub(super) fn paths(paths: &[NodePath], style: &Style) -> String {
    const MAX_LISTED: usize = 5;
    if paths.is_empty() {
        return String::new();
    }
    let tunnels = Vec::from_iter(paths.iter().filter(|path| !path.vxlan));
    let (used, all) = (paths.len() - tunnels.len(), paths.len());
    let mut text = format!("\n{}\n", style.heading("Network"));
    let _ =
        writeln!(text, "  pairs of nodes that use VXLAN, which is not encrypted: {used} of {all}");
    for path in tunnels.iter().take(MAX_LISTED) {
        let _ = writeln!(text, "  {}", describe(path));
    }
    if tunnels.len() > MAX_LISTED {
        text.push_str("  'flocker network ls' lists all pairs\n");
    }
    text
}

pub(crate) fn trust_changed(status: &NetworkStatus, is_removal: bool) -> String {
    let ranges = clean(&status.trusted.join(", "));
    if status.trusted.is_empty() {
        return "No range is trusted: all traffic between nodes is encrypted.\n".to_owned();
    }
    if is_removal {
        return format!("Traffic in that range is encrypted again. Still trusted: {ranges}\n");
    }
    format!(
        "Trusted: {ranges}\n\
         Traffic between the nodes there is not encrypted, and any machine in the range\n\
         can read and forge it. It needs UDP port 4526, which no other machine should\n\
         reach. 'flocker network ls' shows the path that each pair of nodes uses.\n"
    )
}

fn containers(status: &NetworkStatus, style: &Style) -> String {
    let mut table = plain();
    table.set_header(["SERVICE", "NODE", "ADDRESS", "TCP", "NETWORKS"]);
    for row in &status.containers {
        let path = if row.direct { "direct" } else { "proxied" };
        table.add_row(
            [&row.service, &row.node, &row.address, path, &row.networks.join(", ")].map(clean),
        );
    }
    finish(&table, style)
}
