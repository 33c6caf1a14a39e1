//! Reads the API tokens from the map, where they are sealed secrets.

use flocker_access::annotations::{API_LISTENER, API_PORT};
use flocker_access::tokens::{self, Token};
use flocker_agent::context::Context;
use flocker_documents::finding::{Finding, Kind};
use flocker_gossip::map::MapView;
use flocker_protocol::api_token::TokenId;

pub(crate) fn ids(view: &MapView) -> impl Iterator<Item = TokenId> {
    view.secrets().filter_map(|secret| TokenId::of_secret(secret.spec.name.as_str()))
}

pub(crate) fn read(cx: &Context, view: &MapView, id: &TokenId) -> Option<Token> {
    let name = id.secret()?;
    let sealed = &view.secret(&name)?.spec.sealed;
    Token::decode(id, &cx.certificate.sealing_key().ok()?.open(&name, sealed).ok()?)
}

pub(crate) fn all(cx: &Context, view: &MapView) -> Vec<Token> {
    let mut all: Vec<Token> = ids(view).filter_map(|id| read(cx, view, &id)).collect();
    all.sort_by(|a, b| a.name.cmp(&b.name));
    all
}

/// The tokens in use that expire soon, and the live nodes that cannot open the port.
pub(crate) fn findings(cx: &Context, view: &MapView) -> Vec<Finding> {
    let now = cx.clock.wall();
    let mut found: Vec<_> = all(cx, view)
        .iter()
        .filter_map(|token| tokens::expiry(&token.status(view, now), now))
        .collect();
    for (node, (port, error)) in API_LISTENER.all(view) {
        let is_current =
            API_PORT.readable(view, &()) == Some(port) && (node == cx.me || cx.is_live(node));
        if let Some(error) = error.filter(|_| is_current) {
            let node = cx.name_of(node);
            let id = Kind::PortClosed.of_node(&node).item(port.to_string());
            let finding =
                Finding::warning(id, format!("node {node} does not serve the API: {error}"));
            found.push(finding.command("flocker api enable --port PORT".to_owned()));
        }
    }
    found
}
