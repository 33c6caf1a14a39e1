//! Applies a route's rules to one request, on the node that has the client and before the request is held.
//! Nothing is decided for a whole connection, and no message shows a credential.

use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use data_encoding::BASE64;
use hyper::header::{AUTHORIZATION, LOCATION, UPGRADE};
use hyper::{HeaderMap, Request, Response, StatusCode, Uri};
use zeroize::Zeroizing;

use crate::codec::forwarding::forwarded_for;
use crate::codec::http_headers::{self, Origin, X_FORWARDED_PREFIX};
use crate::context::Shared;
use crate::http::error_response::ErrorResponse;
use crate::http::response_body::ResponseBody;
use crate::routing::http_route::{HttpRoute, Page, Redirect};
use crate::routing::path;
use crate::upstream::request_body::RequestBody;

const MAX_AUTHORIZATION_BYTES: usize = 1024;

/// The client's address, behind any trusted proxies.
fn client_of(
    shared: &Shared,
    origin: &Origin,
    route: &HttpRoute,
    headers: &HeaderMap,
) -> Option<IpAddr> {
    route.client(origin.address()?.ip(), &forwarded_for(headers), shared.config.forwarded.trusted())
}

/// The page that this client gets, if the route is in maintenance.
pub(super) fn maintenance_page<'a>(
    shared: &Shared,
    origin: &Origin,
    route: &'a HttpRoute,
    headers: &HeaderMap,
) -> Option<&'a Page> {
    let maintenance = route.maintenance.as_ref()?;
    let client = client_of(shared, origin, route, headers);
    let is_allowed =
        client.is_some_and(|own| maintenance.allow.iter().any(|net| net.contains(own)));
    (!is_allowed).then_some(&maintenance.page)
}

/// Refuses a request unless each of the routes admits it. Cancel safe.
pub(super) async fn authorize(
    shared: &Shared,
    origin: &Origin,
    routes: &[Arc<HttpRoute>],
    headers: &HeaderMap,
) -> Result<(), ErrorResponse> {
    for route in routes {
        if route.is_closed {
            let text = "this path is restricted, and no service is behind it";
            return Err(ErrorResponse::new(StatusCode::NOT_FOUND, text));
        }
        let Some(client) = client_of(shared, origin, route, headers) else {
            let text = "X-Forwarded-For does not name the client's address";
            return Err(ErrorResponse::new(StatusCode::FORBIDDEN, text));
        };
        if route.allow.as_ref().is_some_and(|all| !all.iter().any(|net| net.contains(client))) {
            let text = format!("address {client} is not allowed on this route");
            return Err(ErrorResponse::new(StatusCode::FORBIDDEN, text));
        }
        let Some(users) = &route.users else { continue };
        if users.is_empty() {
            let text = "this route's rules or users are not available on this node";
            return Err(ErrorResponse::unavailable(text));
        }
        let refused = |text: &str| ErrorResponse::new(StatusCode::UNAUTHORIZED, text);
        let given = credentials(headers).ok_or_else(|| refused("this route needs a password"))?;
        match shared.passwords.verify(users, given, client).await {
            Some(true) => {}
            Some(false) => return Err(refused("wrong user name or password")),
            None => return Err(ErrorResponse::unavailable("too many logins at once; try again")),
        }
    }
    Ok(())
}

/// `USER:PASSWORD`. With two headers, the service might believe the one that was not verified.
fn credentials(headers: &HeaderMap) -> Option<Zeroizing<Vec<u8>>> {
    let mut values = headers.get_all(AUTHORIZATION).iter();
    let (Some(value), None) = (values.next(), values.next()) else { return None };
    let (scheme, encoded) = value.to_str().ok()?.split_once(' ')?;
    if !scheme.eq_ignore_ascii_case("basic") || value.len() > MAX_AUTHORIZATION_BYTES {
        return None;
    }
    BASE64.decode(encoded.trim().as_bytes()).ok().map(Zeroizing::new)
}

/// Whether some frameworks route by this header instead of the request's path. CGI takes `_` for `-`.
pub(super) fn overrides_path(name: &str) -> bool {
    let letters =
        name.bytes().map(|byte| if byte == b'_' { b'-' } else { byte.to_ascii_lowercase() });
    ["x-original-url", "x-rewrite-url"].iter().any(|known| letters.clone().eq(known.bytes()))
}

/// Removes the headers by which a request for an open path could reach a restricted one.
pub(super) fn confine(headers: &mut HeaderMap) {
    let overrides = headers.keys().filter(|name| overrides_path(name.as_str())).cloned();
    for name in overrides.collect::<Vec<_>>() {
        headers.remove(name);
    }
    let carries_requests = headers.get(UPGRADE).is_some_and(|value| {
        let protocols = String::from_utf8_lossy(value.as_bytes()).to_ascii_lowercase();
        protocols.split([',', '/', ' ', '\t']).any(|name| matches!(name, "h2" | "http" | "tls"))
    });
    if carries_requests {
        headers.remove(UPGRADE);
    }
}

pub(super) fn redirect(
    to: &Redirect,
    prefix: &str,
    target: &Uri,
) -> Result<Response<ResponseBody>, ErrorResponse> {
    let location =
        if to.keeps_path { rebased(target, prefix, &to.location)? } else { to.location.clone() };
    let response = Response::builder().status(to.status).header(LOCATION, location);
    response.body(ResponseBody::text(Bytes::new())).map_err(|error| {
        let text = format!("this route's redirect is invalid: {error}");
        ErrorResponse::new(StatusCode::INTERNAL_SERVER_ERROR, text)
    })
}

pub(super) fn strip(request: &mut Request<RequestBody>, prefix: &str) -> Result<(), ErrorResponse> {
    let target = rebased(request.uri(), prefix, "/")?;
    let mut parts = request.uri().clone().into_parts();
    parts.path_and_query = Some(target.parse().map_err(|_invalid| malformed_path())?);
    *request.uri_mut() = Uri::from_parts(parts).map_err(|_invalid| malformed_path())?;
    request.headers_mut().insert(X_FORWARDED_PREFIX, http_headers::value(prefix));
    Ok(())
}

pub(super) fn malformed_path() -> ErrorResponse {
    ErrorResponse::bad_request("the path is malformed or leaves the root")
}

/// The target's path and query, with `base` in place of the prefix.
fn rebased(target: &Uri, prefix: &str, base: &str) -> Result<String, ErrorResponse> {
    let rest = path::after_prefix(target.path(), prefix).ok_or_else(malformed_path)?;
    let base = if rest.is_empty() { base } else { base.trim_end_matches('/') };
    Ok(match target.query() {
        Some(query) => format!("{base}{rest}?{query}"),
        None => format!("{base}{rest}"),
    })
}
