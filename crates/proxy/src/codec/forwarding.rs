//! What earlier proxies say of a client, in `Forwarded` (RFC 7239) and in the `X-Forwarded` headers. Frameworks differ
//! in which they believe, so the two must never disagree. Pure.

use std::net::{IpAddr, SocketAddr};

use hyper::HeaderMap;
use hyper::header::{FORWARDED, HeaderValue};

use super::http_headers::{X_FORWARDED_FOR, X_FORWARDED_PROTO, X_REAL_IP, value};
use crate::config::TrustedNet;

/// The nearest address that is not a trusted proxy's; anything before it may be forged.
/// `None` if a trusted proxy names something that is not an address.
pub(crate) fn client_behind(
    sender: IpAddr,
    forwarded_for: &[&[u8]],
    trusted: [&[TrustedNet]; 2],
) -> Option<IpAddr> {
    let mut client = sender;
    for hop in forwarded_for.iter().flat_map(|line| line.split(|byte| *byte == b',')).rev() {
        if !trusted.iter().copied().flatten().any(|net| net.contains(client)) {
            break;
        }
        client = address(std::str::from_utf8(hop.trim_ascii()).ok()?)?;
    }
    Some(client.to_canonical())
}

pub(crate) fn forwarded_for(headers: &HeaderMap) -> Vec<&[u8]> {
    headers.get_all(X_FORWARDED_FOR).iter().map(HeaderValue::as_bytes).collect()
}

fn address(text: &str) -> Option<IpAddr> {
    let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
    bare.parse().or_else(|_| text.parse::<SocketAddr>().map(|at| at.ip())).ok()
}

/// The values of one parameter of `Forwarded`, the client's first.
fn parameters<'a>(headers: &'a HeaderMap, name: &str) -> Vec<&'a str> {
    let lines = headers.get_all(FORWARDED).iter().filter_map(|line| line.to_str().ok());
    let pairs =
        lines.flat_map(|line| line.split([',', ';'])).filter_map(|pair| pair.split_once('='));
    let own = pairs.filter(|(key, _)| key.trim().eq_ignore_ascii_case(name));
    own.map(|(_, value)| value.trim().trim_matches('"')).collect()
}

/// Makes the headers that a proxy has sent agree. If it has sent only `Forwarded`, the others are derived from that.
/// If they differ, `Forwarded` is removed, because many proxies pass on what their client has put there.
pub(super) fn reconcile(headers: &mut HeaderMap) {
    let clients = parameters(headers, "for");
    let clients: Option<Vec<IpAddr>> = clients.into_iter().map(address).collect();
    let scheme = parameters(headers, "proto").pop().map(str::to_ascii_lowercase);
    if !headers.contains_key(X_FORWARDED_FOR) && !headers.contains_key(X_FORWARDED_PROTO) {
        let list = Vec::from_iter(clients.iter().flatten().map(IpAddr::to_string)).join(", ");
        headers.extend((!list.is_empty()).then(|| (X_FORWARDED_FOR, value(&list))));
        headers.extend(scheme.map(|scheme| (X_FORWARDED_PROTO, value(&scheme))));
        return;
    }
    let lines = headers.get_all(X_FORWARDED_FOR).iter().map(|line| line.to_str().unwrap_or("?"));
    let listed: Option<Vec<IpAddr>> =
        lines.flat_map(|line| line.split(',')).map(|hop| address(hop.trim())).collect();
    let listed_scheme = headers.get(X_FORWARDED_PROTO).and_then(|own| own.to_str().ok());
    let schemes_agree = scheme.is_none() || scheme == listed_scheme.map(str::to_ascii_lowercase);
    if clients != listed || !schemes_agree {
        headers.remove(FORWARDED);
    }
}

/// Sets `X-Real-IP` to the client behind a trusted proxy, whose own address is last in `X-Forwarded-For`. A proxy that
/// names its client only in that header is believed.
pub(crate) fn name_real_client(
    headers: &mut HeaderMap,
    sender: IpAddr,
    trusted: [&[TrustedNet]; 2],
) {
    let lines = forwarded_for(headers);
    if lines.iter().any(|line| line.contains(&b',')) {
        let client = client_behind(sender, &lines, trusted).unwrap_or(sender);
        headers.insert(X_REAL_IP, value(&client.to_string()));
    }
}
