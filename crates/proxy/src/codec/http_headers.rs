//! Rewrites HTTP headers: removes hop-by-hop headers, adds the client's address, and keeps the
//! mesh's internal headers from entering or leaving it.

use std::fmt::Write;
use std::net::{IpAddr, SocketAddr};

use flocker_base::StoreId;
use hyper::HeaderMap;
use hyper::header::{
    CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, COOKIE, EXPECT, FORWARDED, HOST, HeaderName,
    HeaderValue, PROXY_AUTHENTICATE, PROXY_AUTHORIZATION, TE, TRANSFER_ENCODING, UPGRADE,
};

use super::forwarding;
use crate::config::{ForwardedPolicy, TrustedNet};

/// The service that a peer forwards a request for.
pub(crate) const SERVICE: HeaderName = HeaderName::from_static("flocker-service");
/// The nodes that a forwarded request went through, the sender excepted: its certificate says it.
pub(crate) const HOPS: HeaderName = HeaderName::from_static("flocker-hops");
/// On the answer to a plain connection: which of the node's instances has it. A peer that wants another port of that
/// one says it again.
pub(crate) const INSTANCE: HeaderName = HeaderName::from_static("flocker-instance");
/// For a plain connection: at which of its ports the service is wanted. With an instance, see [`crate::http::side_channel`].
pub(crate) const PORT: HeaderName = HeaderName::from_static("flocker-port");
/// On a request for a plain connection: the sender can resume sessions. On the response: the id of the volume's
/// history, and the connection is [`crate::io::framed::Framed`].
pub(crate) const HISTORY: HeaderName = HeaderName::from_static("flocker-history");
/// On a request for a plain connection: the pattern of the HTTP request that it is for. On the response: the filter of
/// the patterns that a move holds. See [`crate::service::pattern`].
pub(crate) const POLL: HeaderName = HeaderName::from_static("flocker-poll");
/// On a request for a plain connection: the sender takes orders, and its session returns from the drain with this
/// round, or 0. On the response: the receiver gives orders, and this is the first. See [`crate::service::orders`].
pub(crate) const ORDERS: HeaderName = HeaderName::from_static("flocker-orders");
/// On a request for a plain connection: the client has connected to a published port. On any other: the
/// last `X-Forwarded-For` element is only for the peer. See [`mark_verbatim`].
pub(crate) const PUBLISHED: HeaderName = HeaderName::from_static("flocker-published");
/// On an HTTP request: the client's node knows that the service has access rules, and applied them. It has the name
/// of [`PORT`] because every release removes that from a client's request, so it cannot be forged through an old node.
pub(crate) const CHECKED: HeaderName = PORT;
/// On a response: nothing of the request was acted on. Its value is `unsent`, or the id of the node to ask instead.
pub(crate) const REFUSED: HeaderName = HeaderName::from_static("flocker-refused");

/// What a peer upgrades to for a plain connection: its client's bytes, which no request comes before.
pub(crate) const PLAIN: &str = "flocker-plain";

const HTTP: &str = "http";
const HTTPS: &str = "https";

const KEEP_ALIVE: HeaderName = HeaderName::from_static("keep-alive");
const PROXY_CONNECTION: HeaderName = HeaderName::from_static("proxy-connection");
pub(crate) const X_FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
pub(super) const X_FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
pub(crate) const X_FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
const X_FORWARDED_PORT: HeaderName = HeaderName::from_static("x-forwarded-port");
pub(crate) const X_FORWARDED_PREFIX: HeaderName = HeaderName::from_static("x-forwarded-prefix");
pub(super) const X_REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");

/// Who sent a request.
#[derive(Clone, Debug)]
pub(crate) enum Origin {
    /// A client from outside.
    Client(ClientAddress),
    /// A peer, known by its certificate.
    Peer(StoreId),
}

/// A client's address, as backends are told it.
#[derive(Clone, Debug)]
pub(crate) struct ClientAddress {
    from: SocketAddr,
    plain: HeaderValue,
    element: HeaderValue,
    /// `https` if it came by TLS that ended here.
    scheme: &'static str,
    /// What it says of earlier proxies is believed.
    trusted: bool,
    is_published: bool,
    /// Nothing that it sends or gets is protected by encryption that ends at this node.
    is_cleartext: bool,
    /// The address that it connected to, if a default route may depend on that.
    local: Option<IpAddr>,
}

/// What becomes of the forwarding headers that a client sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Forwarding {
    /// They are replaced, unless the client is a trusted proxy.
    Replace,
    /// They are kept, and the client's address is added.
    Append,
    /// They are kept as they are.
    Verbatim,
}

/// What a request wants beyond an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Wants {
    Answer,
    /// To go on in another protocol on the same connection.
    Upgrade,
    /// An answer that may end in trailers: a call of gRPC, for which HTTP/2 has to be spoken throughout.
    Call,
    /// No answer at all but the service's bytes: the client spoke no HTTP.
    Plain,
}

impl Origin {
    pub(crate) fn client(from: SocketAddr, policy: &ForwardedPolicy) -> Self {
        let ip = from.ip().to_canonical();
        let trusted = match policy {
            ForwardedPolicy::Replace => false,
            ForwardedPolicy::AppendFrom(nets) => nets.iter().any(|net| net.contains(ip)),
        };
        Self::Client(ClientAddress {
            from: SocketAddr::new(ip, from.port()),
            plain: value(&ip.to_string()),
            element: element(ip, HTTP),
            scheme: HTTP,
            trusted,
            is_published: false,
            is_cleartext: false,
            local: None,
        })
    }

    /// The same client, whose address its server is to see: at a published port, or a container.
    pub(crate) fn published(self) -> Self {
        match self {
            Self::Client(client) => Self::Client(ClientAddress { is_published: true, ..client }),
            Self::Peer(_) => self,
        }
    }

    /// The same client, as a trusted proxy if it is in one of these networks.
    pub(crate) fn trusting(mut self, proxies: &[TrustedNet]) -> Self {
        if let Self::Client(client) = &mut self {
            client.trusted |= proxies.iter().any(|net| net.contains(client.from.ip()));
        }
        self
    }

    /// The same client, which has connected to this address.
    pub(crate) fn at(self, local: Option<IpAddr>) -> Self {
        match self {
            Self::Client(client) => Self::Client(ClientAddress { local, ..client }),
            Self::Peer(_) => self,
        }
    }

    pub(crate) const fn local(&self) -> Option<IpAddr> {
        match self {
            Self::Client(client) => client.local,
            Self::Peer(_) => None,
        }
    }

    /// The same client, by TLS that ends here.
    pub(crate) fn secure(self) -> Self {
        match self {
            Self::Client(client) => Self::Client(ClientAddress {
                element: element(client.from.ip(), HTTPS),
                scheme: HTTPS,
                is_cleartext: false,
                ..client
            }),
            Self::Peer(_) => self,
        }
    }

    /// The same client, whose requests may or may not cross a trusted network unencrypted.
    pub(crate) const fn with_cleartext(mut self, is_cleartext: bool) -> Self {
        if let Self::Client(client) = &mut self {
            client.is_cleartext = is_cleartext;
        }
        self
    }

    pub(crate) const fn is_cleartext(&self) -> bool {
        matches!(self, Self::Client(client) if client.is_cleartext)
    }

    /// Whether it came by TLS that ended here.
    pub(crate) fn is_secure(&self) -> bool {
        matches!(self, Self::Client(client) if client.scheme == HTTPS)
    }

    /// The address of a client that is a trusted proxy.
    pub(crate) const fn trusted_proxy(&self) -> Option<IpAddr> {
        match self {
            Self::Client(client) if client.trusted => Some(client.from.ip()),
            _ => None,
        }
    }

    pub(crate) const fn is_peer(&self) -> bool {
        matches!(self, Self::Peer(_))
    }

    /// The client's own address; nothing of what a peer sends on.
    pub(crate) const fn address(&self) -> Option<SocketAddr> {
        match self {
            Self::Client(client) => Some(client.from),
            Self::Peer(_) => None,
        }
    }

    /// The client's IP address. A peer puts it last in `X-Forwarded-For`.
    pub(crate) fn client_ip<'a>(
        &self,
        forwarded_for: impl FnOnce() -> Option<&'a [u8]>,
    ) -> Option<IpAddr> {
        self.address().map(|from| from.ip()).or_else(|| {
            let last = forwarded_for()?.rsplit(|byte| *byte == b',').next()?;
            std::str::from_utf8(last.trim_ascii()).ok()?.parse().ok()
        })
    }

    /// For messages.
    pub(crate) fn shown(&self) -> String {
        match self {
            Self::Client(client) => client.from.ip().to_string(),
            Self::Peer(node) => format!("node {node}"),
        }
    }
}

impl ClientAddress {
    /// Gives the headers that say who the client is; false if what it says of earlier proxies belongs there too.
    pub(crate) fn introduce(&self, mut header: impl FnMut(&[u8], &[u8])) -> bool {
        header(X_FORWARDED_FOR.as_str().as_bytes(), self.plain.as_bytes());
        header(FORWARDED.as_str().as_bytes(), self.element.as_bytes());
        header(X_FORWARDED_PROTO.as_str().as_bytes(), self.scheme.as_bytes());
        header(X_REAL_IP.as_str().as_bytes(), self.plain.as_bytes());
        !self.trusted
    }
}

/// Adds a header as HTTP/1.1 writes it.
pub(crate) fn line(lines: &mut Vec<u8>, name: &[u8], value: &[u8]) {
    for part in [name, b": ", value, b"\r\n"] {
        lines.extend_from_slice(part);
    }
}

/// Takes out what concerned the client's connection only, and puts in the client's address.
pub(crate) fn prepare_request(
    headers: &mut HeaderMap,
    origin: &Origin,
    wants: Wants,
    forwarding: Forwarding,
) {
    let upgrade = match wants {
        Wants::Upgrade | Wants::Plain => headers.remove(UPGRADE),
        Wants::Answer | Wants::Call => None,
    };
    strip_hop_by_hop(headers);
    headers.remove(EXPECT);
    headers.remove(PROXY_AUTHORIZATION);
    if let Some(upgrade) = upgrade {
        headers.insert(UPGRADE, upgrade);
        headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
    }
    if wants == Wants::Call {
        headers.insert(TE, HeaderValue::from_static("trailers"));
    }
    headers.remove(SERVICE);
    headers.remove(HOPS);
    if wants != Wants::Plain {
        headers.remove(PORT);
    }
    if let Origin::Client(client) = origin {
        headers.remove(PUBLISHED);
        match forwarding {
            Forwarding::Verbatim => mark_verbatim(headers, client.from.ip()),
            _ => append_client(headers, client, forwarding == Forwarding::Append),
        }
    }
}

/// Names the client of a request whose server is to get the client's own forwarding headers.
pub(crate) fn mark_verbatim(headers: &mut HeaderMap, client: IpAddr) {
    let all = joined(headers, &X_FORWARDED_FOR, &value(&client.to_string()));
    headers.insert(X_FORWARDED_FOR, all);
    headers.insert(PUBLISHED, HeaderValue::from(1));
}

/// Undoes [`mark_verbatim`], if the request is marked.
pub(crate) fn unmark_verbatim(headers: &mut HeaderMap) {
    if headers.remove(PUBLISHED).is_some()
        && let Some(all) = headers.remove(X_FORWARDED_FOR)
        && let Some(end) = all.as_bytes().iter().rposition(|byte| *byte == b',')
        && let Ok(own) = HeaderValue::from_bytes(&all.as_bytes()[..end])
    {
        headers.insert(X_FORWARDED_FOR, own);
    }
}

/// Takes out what concerned the upstream's connection only.
pub(crate) fn prepare_response(headers: &mut HeaderMap, switched: bool) {
    let upgrade = if switched { headers.remove(UPGRADE) } else { None };
    if headers.contains_key(TRANSFER_ENCODING) {
        // The coding is what counts; a length beside it must not reach a client that believes it.
        headers.remove(CONTENT_LENGTH);
    }
    strip_hop_by_hop(headers);
    headers.remove(PROXY_AUTHENTICATE);
    headers.remove(REFUSED);
    if let Some(upgrade) = upgrade {
        headers.insert(UPGRADE, upgrade);
        headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
    }
}

/// Whether the request asks for another protocol that a tunnel can carry. HTTP/2 in the clear is
/// none: through it a client could reach past the routes. Nor is a plain connection, which only a
/// peer can ask for: through it a client could say to a backend what the proxy would not.
pub(crate) fn wants(headers: &HeaderMap, origin: &Origin) -> Wants {
    let Some(upgrade) = headers.get(UPGRADE) else { return Wants::Answer };
    let asked =
        headers.get_all(CONNECTION).iter().any(|value| has_token(value.as_bytes(), "upgrade"));
    if !asked {
        return Wants::Answer;
    }
    if origin.is_peer() && upgrade == PLAIN {
        return Wants::Plain;
    }
    let named = upgrade.as_bytes().to_ascii_lowercase();
    let names = |protocol: &str| named.windows(protocol.len()).any(|at| at == protocol.as_bytes());
    if names("h2c") || names(PLAIN) { Wants::Answer } else { Wants::Upgrade }
}

/// Whether it is a call of gRPC, whose outcome is in the trailers.
pub(crate) fn is_call(headers: &HeaderMap) -> bool {
    let kind = headers.get(CONTENT_TYPE).map(HeaderValue::as_bytes);
    kind.and_then(|kind| kind.strip_prefix(b"application/grpc"))
        .is_some_and(|rest| rest.is_empty() || b"+;".contains(&rest[0]))
}

/// The head that stands for a plain connection, as a peer is sent it and as it answers.
pub(crate) fn plain(headers: &mut HeaderMap) {
    headers.insert(UPGRADE, HeaderValue::from_static(PLAIN));
    headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
}

/// Tells a peer whose plain connection it is asked for.
pub(crate) fn name_client(headers: &mut HeaderMap, origin: &Origin) {
    if let Origin::Client(client) = origin {
        headers.insert(X_FORWARDED_FOR, client.plain.clone());
        headers.extend(client.is_published.then(|| (PUBLISHED, HeaderValue::from(1))));
    }
}

/// The client of a request, whichever node has its connection.
pub(crate) fn client_of(headers: &HeaderMap, origin: &Origin) -> Option<IpAddr> {
    origin.client_ip(|| {
        headers.get_all(X_FORWARDED_FOR).iter().next_back().map(HeaderValue::as_bytes)
    })
}

/// How long the backend says that it keeps an unused connection.
pub(crate) fn keep_alive_seconds(headers: &HeaderMap) -> Option<u64> {
    kept_for(headers.get(KEEP_ALIVE)?.as_bytes())
}

/// The same of the header's value.
pub(crate) fn kept_for(value: &[u8]) -> Option<u64> {
    let text = std::str::from_utf8(value).ok()?;
    let timeout = text.split(',').find_map(|part| part.trim().strip_prefix("timeout="))?;
    timeout.trim().parse().ok()
}

/// Roughly the memory that a held request occupies.
pub(crate) fn weight(headers: &HeaderMap, target: usize) -> u64 {
    let listed: usize = headers.iter().map(|(name, value)| name.as_str().len() + value.len()).sum();
    weight_of(target / 2 + listed)
}

/// The same of a request whose head is so long.
pub(crate) const fn weight_of(length: usize) -> u64 {
    const FIXED: usize = 2_048;
    (FIXED + 2 * length) as u64
}

/// The nodes that a peer says the request went through before it.
pub(crate) fn parse_hops(headers: &HeaderMap, most: usize) -> Option<Vec<StoreId>> {
    let Some(value) = headers.get(HOPS) else { return Some(Vec::new()) };
    let mut hops = Vec::new();
    for hop in value.to_str().ok()?.split(',') {
        if hops.len() >= most {
            return None;
        }
        hops.push(hop.parse().ok()?);
    }
    Some(hops)
}

/// The same as a header's value.
pub(crate) fn hops_value(hops: &[StoreId]) -> HeaderValue {
    let mut text = String::with_capacity(hops.len() * 33);
    for (index, hop) in hops.iter().enumerate() {
        // Writing to a string never fails.
        let _ = write!(text, "{}{hop}", if index == 0 { "" } else { "," });
    }
    value(&text)
}

/// A client as the header `Forwarded` names it (RFC 7239).
fn element(ip: IpAddr, scheme: &str) -> HeaderValue {
    value(&match ip {
        IpAddr::V4(ip) => format!("for={ip};proto={scheme}"),
        IpAddr::V6(ip) => format!("for=\"[{ip}]\";proto={scheme}"),
    })
}

/// HTTP/2 may split a cookie header; HTTP/1.1 has one at most (RFC 9113, section 8.2.3).
pub(crate) fn join_cookies(headers: &mut HeaderMap) {
    let mut all = headers.get_all(COOKIE).iter();
    let (Some(first), Some(second)) = (all.next(), all.next()) else { return };
    let mut joined = first.as_bytes().to_vec();
    for more in std::iter::once(second).chain(all) {
        joined.extend_from_slice(b"; ");
        joined.extend_from_slice(more.as_bytes());
    }
    match HeaderValue::from_bytes(&joined) {
        Ok(joined) => headers.insert(COOKIE, joined),
        Err(_) => headers.remove(COOKIE),
    };
}

/// The headers besides `Forwarded` that say where a request comes from.
const OF_ORIGIN: [HeaderName; 8] = [
    HeaderName::from_static("x-forwarded-method"),
    HeaderName::from_static("x-forwarded-uri"),
    X_FORWARDED_FOR,
    X_FORWARDED_HOST,
    X_FORWARDED_PORT,
    X_FORWARDED_PREFIX,
    X_FORWARDED_PROTO,
    X_REAL_IP,
];

/// Whether many services would take one header for the other: CGI and its successors do not tell `_` from `-`.
pub(crate) fn is_alike(name: &str, other: &HeaderName) -> bool {
    let plain = |byte: u8| if byte == b'_' { b'-' } else { byte.to_ascii_lowercase() };
    name.bytes().map(plain).eq(other.as_str().bytes().map(plain))
}

/// Whether a header has an underscore, and is alike to one that says where a request comes from.
pub(crate) fn is_disguised(name: &str) -> bool {
    name.contains('_') && OF_ORIGIN.iter().any(|other| is_alike(name, other))
}

fn append_client(headers: &mut HeaderMap, client: &ClientAddress, keeps_own: bool) {
    let disguised = headers.keys().filter(|name| is_disguised(name.as_str())).cloned();
    for name in disguised.collect::<Vec<_>>() {
        headers.remove(name);
    }
    let scheme = HeaderValue::from_static(client.scheme);
    if !client.trusted && !keeps_own {
        for name in OF_ORIGIN.iter().chain([&FORWARDED]) {
            headers.remove(name);
        }
    }
    if [X_FORWARDED_FOR, X_FORWARDED_PROTO, FORWARDED].iter().any(|own| headers.contains_key(own)) {
        if !client.trusted && client.scheme == HTTPS {
            headers.insert(X_FORWARDED_PROTO, scheme.clone());
        }
        forwarding::reconcile(headers);
        if headers.contains_key(FORWARDED) {
            // The last scheme would be taken for the client's.
            let element = client.element.as_bytes().split(|byte| *byte == b';').next();
            let element = HeaderValue::from_bytes(element.unwrap_or_default());
            let all = joined(headers, &FORWARDED, element.as_ref().unwrap_or(&client.element));
            headers.insert(FORWARDED, all);
        }
    } else {
        headers.insert(FORWARDED, client.element.clone());
    }
    let all = joined(headers, &X_FORWARDED_FOR, &client.plain);
    headers.insert(X_FORWARDED_FOR, all);
    headers.entry(X_FORWARDED_PROTO).or_insert(scheme);
    headers.entry(X_REAL_IP).or_insert_with(|| client.plain.clone());
}

fn joined(headers: &HeaderMap, name: &HeaderName, last: &HeaderValue) -> HeaderValue {
    if !headers.contains_key(name) {
        return last.clone();
    }
    let mut all = Vec::new();
    for value in headers.get_all(name) {
        all.extend_from_slice(value.as_bytes());
        all.extend_from_slice(b", ");
    }
    all.extend_from_slice(last.as_bytes());
    HeaderValue::from_bytes(&all).unwrap_or_else(|_| last.clone())
}

fn strip_hop_by_hop(headers: &mut HeaderMap) {
    // Usually empty: `keep-alive` and `close` name no header that could be there.
    let mut named = Vec::new();
    for value in headers.get_all(CONNECTION) {
        for token in value.as_bytes().split(|byte| *byte == b',').map(<[u8]>::trim_ascii) {
            let is_plain = token.eq_ignore_ascii_case(b"keep-alive")
                || token.eq_ignore_ascii_case(b"close")
                || token.eq_ignore_ascii_case(b"upgrade");
            match HeaderName::from_bytes(token) {
                // A client must not have these taken out of its request by naming them.
                Ok(name) if !is_plain && name != HOST && name != CONTENT_LENGTH => named.push(name),
                _ => {}
            }
        }
    }
    for name in named {
        headers.remove(name);
    }
    for name in [CONNECTION, KEEP_ALIVE, PROXY_CONNECTION, TE, UPGRADE, TRANSFER_ENCODING] {
        headers.remove(name);
    }
}

/// Whether a list has this word.
pub(crate) fn has_token(value: &[u8], token: &str) -> bool {
    let mut parts = value.split(|byte| *byte == b',');
    parts.any(|part| part.trim_ascii().eq_ignore_ascii_case(token.as_bytes()))
}

/// The text is made of digits, letters and punctuation, all of which a header may carry.
pub(crate) fn value(text: &str) -> HeaderValue {
    HeaderValue::from_str(text).unwrap_or_else(|_| HeaderValue::from_static("unknown"))
}

#[cfg(test)]
mod tests;
