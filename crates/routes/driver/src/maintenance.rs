//! Maintenance pages: what the map says of them, and how they reach the proxy's routes. Pure.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use flocker_base::{Name, ServiceId, WallTime};
use flocker_gossip::map::MapView;
use flocker_gossip::model::RouteSpec;
use flocker_manifest::route::rules::Address;
use flocker_proxy::{HttpRoute, Maintenance, Page, RouteTable};
use flocker_routes_core::sites::Sites;
use serde::{Deserialize, Serialize};

pub mod requests;

use crate::annotations::{MAINTENANCE, MAINTENANCE_PAGE};
use crate::table::rules::networks;

const PLACEHOLDER: &str = "{{message}}";
const DEFAULT_PAGE: &str = include_str!("maintenance/page.html");
const DEFAULT_MESSAGE: &str = "This site is down for maintenance. Please try again later.";
const OUTAGE_MESSAGE: &str = "This site is unavailable. Please try again later.";
const OUTAGE_RETRY_AFTER: Duration = Duration::from_secs(10);

/// One period of maintenance.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Window {
    pub(crate) since: WallTime,
    pub(crate) message: Option<String>,
    pub(crate) allow: Vec<String>,
    pub(crate) retry_after_seconds: u32,
    /// A route of each host when it began, so that the page outlasts `down`.
    pub(crate) hosts: Vec<RouteSpec>,
}

/// Puts a message into a page, as text. A page that repeats the placeholder gets it only in the first places.
fn render(page: &str, message: &str) -> String {
    const MAX_PLACES: usize = 8;
    let escape = |letter: char| match letter {
        '&' | '<' | '>' | '"' | '\'' => format!("&#{};", u32::from(letter)),
        _ => letter.to_string(),
    };
    page.replacen(PLACEHOLDER, &String::from_iter(message.chars().map(escape)), MAX_PLACES)
}

/// The routes of the hosts that have lost all others since their project's maintenance began.
pub(crate) fn dormant_routes(view: &MapView) -> Vec<RouteSpec> {
    let mut all = Vec::from_iter(MAINTENANCE.all(view).flat_map(|(_, window)| window.hosts));
    all.retain(|route| view.service(&route.service).is_none());
    if !all.is_empty() {
        let addresses = view.routes().filter_map(|route| Address::of(&route.spec.key));
        let hosts = BTreeSet::from_iter(addresses.map(|address| address.host));
        all.retain(|route| Address::of(&route.key).is_some_and(|own| !hosts.contains(own.host)));
    }
    all
}

/// Gives the routes of the projects in maintenance their pages. The table must have the `dormant` routes.
pub(crate) fn apply(
    view: &MapView,
    sites: &Sites<'_>,
    dormant: &[RouteSpec],
    table: &mut RouteTable,
    routes: &mut Vec<HttpRoute>,
) {
    for (project, window) in MAINTENANCE.all(view) {
        let own = MAINTENANCE_PAGE.readable(view, &project);
        let message = window.message.as_deref().unwrap_or(DEFAULT_MESSAGE);
        let html = render(own.as_deref().unwrap_or(DEFAULT_PAGE), message);
        let page = Page::new(html, Duration::from_secs(window.retry_after_seconds.into()));
        let maintenance = Maintenance::new(page, networks(&window.allow).unwrap_or_default());
        let gone = dormant.iter().filter(|route| window.hosts.contains(route));
        let gone =
            BTreeSet::from_iter(gone.filter_map(|route| Some(Address::of(&route.key)?.host)));
        let is_own = |host: &str, service| {
            gone.contains(host) || sites.project_of(service) == Some(&project)
        };
        // TLS that passes through stays as it is.
        let RouteTable { hosts, tls_names, certificates, .. } = table;
        let plain =
            hosts.extract_if(|host, service| is_own(host, *service)).map(|own| (own, false));
        let secure =
            tls_names.extract_if(|host, id| certificates.contains_key(host) && is_own(host, *id));
        for ((host, service), is_tls) in plain.chain(secure.map(|own| (own, true))) {
            let mut route = HttpRoute::new(&host, "/", service);
            route.is_tls = is_tls;
            route.is_closed = gone.contains(host.as_str());
            routes.push(route);
        }
        for route in routes.iter_mut().filter(|route| is_own(&route.host, route.service)) {
            route.maintenance = Some(maintenance.clone());
        }
    }
}

/// The services whose project has its own page, which their clients get while they are down.
pub(crate) fn outage_pages(view: &MapView, sites: &Sites<'_>) -> HashMap<ServiceId, Page> {
    let page = |html: String| Page::new(render(&html, OUTAGE_MESSAGE), OUTAGE_RETRY_AFTER);
    let pages: HashMap<Name, Page> =
        MAINTENANCE_PAGE.all(view).map(|(project, html)| (project, page(html))).collect();
    let own = |entry: &flocker_routes_core::sites::Entry<'_>| {
        Some((entry.spec.service, pages.get(entry.project?)?.clone()))
    };
    sites.entries().filter_map(own).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_stays_text_in_an_element_and_in_an_attribute() {
        let page = render("<p title='{{message}}'>{{message}}</p>", "<b>'{{message}}' & \"x\"");
        let text = "&#60;b&#62;&#39;{{message}}&#39; &#38; &#34;x&#34;";
        assert_eq!(page, format!("<p title='{text}'>{text}</p>"));
        assert!(DEFAULT_PAGE.contains(PLACEHOLDER));
    }
}
