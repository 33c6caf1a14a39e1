//! Which SMTP extensions a port offers. A client hears them before its server is known, and may be tunnelled to any
//! of the port's servers, so it hears only those that all of them have.

use std::sync::Arc;
use std::time::Duration;

use flocker_base::BootTime;
use flocker_base::sync::locked;
use futures_util::future::join_all;

use super::server::Server;
use crate::protocol::Client;
use crate::service::{Service, SmtpOffer};

/// Those that the proxy can pass on.
const SUPPORTED: [&str; 5] = ["PIPELINING", "SIZE", "8BITMIME", "SMTPUTF8", "ENHANCEDSTATUSCODES"];
/// A server that no client has reached for this long is asked again.
const MAX_AGE: Duration = Duration::from_secs(60);
/// A server that is moving or down delays the clients of the others by this, once in [`MAX_AGE`].
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Remembers what a service's server has offered.
pub(super) fn note(service: &Service, offered: &[String], now: BootTime) {
    let lacking = SUPPORTED.into_iter().filter(|name| offered.iter().all(|own| own != name));
    *locked(&service.smtp) = SmtpOffer { asked: Some(now), lacking: lacking.collect() };
}

/// The extensions that no server of the client's port is known to lack.
pub(super) async fn common(caller: &Client<'_>, client_name: &str) -> Vec<&'static str> {
    let services = caller.listing.services();
    join_all(services.iter().map(|service| refresh(caller, service, client_name))).await;
    let is_lacking = |name| services.iter().any(|own| locked(&own.smtp).lacking.contains(&name));
    SUPPORTED.into_iter().filter(|name| !is_lacking(*name)).collect()
}

async fn refresh(caller: &Client<'_>, service: &Arc<Service>, client_name: &str) {
    let now = caller.shared.context.clock.boot();
    if locked(&service.smtp).asked.is_some_and(|asked| now < asked + MAX_AGE) {
        return;
    }
    // Other clients do not wait for this probe.
    locked(&service.smtp).asked = Some(now);
    let reaching = Server::reach(caller, Arc::clone(service), client_name);
    if let Ok(Ok(Ok(server))) = tokio::time::timeout(PROBE_TIMEOUT, reaching).await {
        server.leave().await;
    }
}
