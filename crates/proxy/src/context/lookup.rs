//! Says where the table in force would send a client. It sends nothing, and counts nothing.

use std::sync::Weak;

use super::Shared;
use crate::routing::http_route::HttpRoute;
use crate::routing::table::host_key;

/// A view of a proxy's routes, which does not keep the proxy alive. See [`crate::Proxy::route_lookup`].
#[derive(Clone, Debug)]
pub struct RouteLookup(pub(crate) Weak<Shared>);

/// Where a request or a connection goes.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Destination {
    /// The name of the service.
    pub service: String,
    /// The routes whose access rules the client must pass first.
    pub restrictions: Vec<HttpRoute>,
}

impl RouteLookup {
    /// The destination of a plain HTTP request. `None` if no route takes it.
    #[must_use]
    pub fn request(&self, host: &str, path: &str) -> Option<Destination> {
        let shared = self.0.upgrade()?;
        let routed = shared.request_route(false, &host_key(host)?, path)?.ok()?;
        Some(Destination {
            service: routed.entry.service.label().to_string(),
            restrictions: routed.restrictions.iter().map(|route| HttpRoute::clone(route)).collect(),
        })
    }

    /// The destination of a connection to the port of a `tcp://` route. `None` if there is no such route.
    #[must_use]
    pub fn connection(&self, port: u16) -> Option<Destination> {
        let entry = self.0.upgrade()?.port(port)?;
        Some(Destination { service: entry.service.label().to_string(), restrictions: Vec::new() })
    }
}
