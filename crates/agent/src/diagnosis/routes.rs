//! What status says of the routes that a node cannot serve.

use flocker_base::Name;
use flocker_documents::finding::{Finding, Kind};

/// A route whose certificate or rule a node cannot use. `text` names the route and the reason.
pub fn closed_route(node: &Name, route: &str, text: &str) -> Finding {
    let id = Kind::RouteCertificate.of_node(node).item(route);
    Finding::warning(id, format!("node {node} rejects clients of {text}"))
}

/// A host for which a node cannot obtain a certificate. `text` names the host and the reason.
pub(crate) fn failed_order(node: &Name, host: &str, text: &str) -> Finding {
    let id = Kind::CertificateOrder.of_node(node).item(host);
    Finding::warning(id, format!("node {node} cannot obtain a certificate for {text}"))
}
