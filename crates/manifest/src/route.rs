//! The routes of a deployment file: what a service is found by from outside the mesh.

use flocker_base::Protocol;
use flocker_model::RouteKey;

pub mod rules;

use super::error::Problem;
use super::read;
use super::yaml::Node;

/// The longest name of a user or a database.
const MAX_NAME: usize = 64;
/// The longest that a client may say to be found by.
const MAX_ADDRESS: usize = 253;
/// The longest host and path together.
const MAX_HOST_AND_PATH: usize = 255;

/// Why a text is no route, and what to write.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("'{text}' is not a route: {why}")]
pub struct NoRoute {
    text: String,
    why: String,
    /// What to do about it.
    pub hint: String,
}

/// Reads a route of a deployment file.
pub(super) fn read(item: &Node, path: &str) -> Result<RouteKey, Problem> {
    let text = read::text(item, path)?;
    parse(text).map_err(|it| Problem::new(item.line, path, it.to_string()).hint(it.hint))
}

/// Reads a route such as `http://shop.example.com`, `tcp://:5432` or `postgres://anna@/shop`.
///
/// # Errors
/// [`NoRoute`] says what is wrong with the text.
pub fn parse(text: &str) -> Result<RouteKey, NoRoute> {
    let wrong = |why: &str, such: &str| NoRoute {
        text: match text.rsplit_once('@').filter(|_| text.starts_with("http")) {
            // What comes before may be a password.
            Some((_, rest)) => format!("…@{}", read::shown(rest)),
            None => read::shown(text),
        },
        why: why.to_owned(),
        hint: format!("use a route such as {such}"),
    };
    let usual = "'http://shop.example.com' or 'tcp://:5432'";
    let Some((scheme, rest)) = text.split_once("://") else {
        return Err(wrong("it must begin with a protocol and '://'", usual));
    };
    match scheme {
        "http" => host_and_path(rest).map(RouteKey::HttpHost).map_err(|why| wrong(why, usual)),
        "https" => host_and_path(rest).map(RouteKey::TlsName).map_err(|why| wrong(why, usual)),
        "tcp" => port(rest).map(RouteKey::TcpPort).map_err(|why| wrong(why, usual)),
        _ => match scheme.parse() {
            Ok(protocol) => said(protocol, rest).map_err(|why| wrong(why, example(protocol))),
            Err(_unknown) => {
                let known: Vec<_> = Protocol::all().map(Protocol::scheme).collect();
                let known = known.join(", ");
                Err(wrong(&format!("supported protocols are http, https, tcp, {known}"), usual))
            }
        },
    }
}

/// Whether a certificate of the nodes is of any use to it.
#[must_use]
pub const fn may_be_tls(key: &RouteKey) -> bool {
    match key {
        RouteKey::HttpHost(_) | RouteKey::TcpPort(_) => false,
        RouteKey::TlsName(_) => true,
        RouteKey::Said { protocol, .. } => !matches!(protocol, Protocol::Ssh),
    }
}

/// Whether nodes need a key for it, as servers of SSH do.
#[must_use]
pub const fn is_ssh(key: &RouteKey) -> bool {
    matches!(key, RouteKey::Said { protocol: Protocol::Ssh, .. })
}

/// Whether it is nothing without a certificate of the nodes.
#[must_use]
pub const fn needs_certificate(key: &RouteKey) -> bool {
    matches!(key, RouteKey::Said { protocol, .. } if protocol.is_within_tls())
}

/// The first of `others` that cannot have the port of this route beside it.
pub fn contested<'a>(
    key: &RouteKey,
    mut others: impl Iterator<Item = &'a RouteKey>,
) -> Option<&'a RouteKey> {
    let (port, protocol) = key.port()?;
    others.find(|other| other.port().is_some_and(|(at, what)| at == port && what != protocol))
}

const fn example(protocol: Protocol) -> &'static str {
    match protocol {
        Protocol::Postgres => "'postgres://anna@' for a user or 'postgres:///shop' for a database",
        Protocol::Mysql => "'mysql://anna@' for a user or 'mysql:///shop' for a database",
        Protocol::Ssh => "'ssh://anna@' for a user",
        Protocol::Ftp | Protocol::Ftps => "'ftp://anna@' for a user",
        Protocol::Imap | Protocol::Imaps | Protocol::Pop3 | Protocol::Pop3s => {
            "'imap://example.com' for a domain's mailboxes or 'imap://anna@example.com' for one"
        }
        Protocol::Smtp | Protocol::Smtps => "'smtp://example.com' for a domain's recipients",
    }
}

/// What a client says by a protocol, from the text behind `://`: `[USER@][HOST][:PORT][/DATABASE]`.
fn said(protocol: Protocol, text: &str) -> Result<RouteKey, &'static str> {
    let (address, database) = match text.split_once('/') {
        Some((address, database)) => (address, database),
        None => (text, ""),
    };
    let (address, port) = match address.rsplit_once(':') {
        Some((address, port)) => (address, number(port)?),
        None => (address, protocol.port()),
    };
    let (user, domain) = match address.rsplit_once('@') {
        Some((user, domain)) => (Some(user), domain),
        None => (None, address),
    };
    let domain = if domain.is_empty() { String::new() } else { host(domain)? };
    if !user.into_iter().chain((!database.is_empty()).then_some(database)).all(is_name) {
        return Err("a name consists of at most 64 letters, digits, '.', '_', '-' and '+'");
    }
    let mail =
        matches!(protocol, Protocol::Imap | Protocol::Imaps | Protocol::Pop3 | Protocol::Pop3s);
    let fits = match protocol {
        Protocol::Postgres | Protocol::Mysql => {
            domain.is_empty() && (user.is_some() || !database.is_empty())
        }
        Protocol::Ssh | Protocol::Ftp | Protocol::Ftps => {
            domain.is_empty() && user.is_some() && database.is_empty()
        }
        Protocol::Smtp | Protocol::Smtps => {
            !domain.is_empty() && user.is_none() && database.is_empty()
        }
        Protocol::Imap | Protocol::Imaps | Protocol::Pop3 | Protocol::Pop3s => {
            database.is_empty() && (user.is_some() || !domain.is_empty())
        }
    };
    if !fits {
        return Err("the address has the wrong form for this protocol");
    }
    let mut name = user.map(|user| format!("{user}@")).unwrap_or_default() + &domain;
    if mail {
        // Of mailboxes neither part has a case (RFC 5321 leaves the first to the host: none cares).
        name.make_ascii_lowercase();
    }
    if !database.is_empty() {
        name = format!("{name}/{database}");
    }
    if name.len() > MAX_ADDRESS {
        return Err("the address is too long");
    }
    Ok(RouteKey::Said { protocol, port, name })
}

/// Whether this may be a user or a database. Nothing in it separates parts of a route.
fn is_name(text: &str) -> bool {
    (1..=MAX_NAME).contains(&text.len())
        && text.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'_' | b'-' | b'+'))
}

/// The text of an HTTP or HTTPS route's key.
fn host_and_path(text: &str) -> Result<String, &'static str> {
    let text = text.strip_suffix('/').unwrap_or(text);
    let (name, path) = text.split_at(text.find('/').unwrap_or(text.len()));
    let domain = name.strip_prefix("*.");
    if name.contains('@') {
        return Err("users and passwords belong in the secret that 'basic-auth' names");
    }
    if domain.unwrap_or(name).contains('*') {
        return Err("'*' can only be the first label, as in *.example.com");
    }
    if path.contains('*') {
        return Err("a path matches everything below it; remove the '*'");
    }
    if !path.chars().all(|c| c.is_ascii_alphanumeric() || "/-._~@:+=,!$&".contains(c)) {
        return Err("a path consists of ASCII letters, digits and /-._~@:+=,!$&");
    }
    if path.split('/').skip(1).any(|segment| matches!(segment, "" | "." | "..")) {
        return Err("a path cannot contain '//', '.' or '..'");
    }
    let key = match domain {
        Some(domain) => format!("*.{}{path}", host(domain)?),
        None => host(name)? + path,
    };
    if key.len() > MAX_HOST_AND_PATH {
        return Err("the host and the path are longer than 255 bytes");
    }
    Ok(key)
}

fn host(text: &str) -> Result<String, &'static str> {
    let host = text.to_ascii_lowercase();
    if host.contains(':') {
        return Err("the proxy determines the port; remove it");
    }
    let label = |label: &str| {
        !label.is_empty()
            && label.len() <= 63
            && !label.starts_with('-')
            && !label.ends_with('-')
            && label.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_')
    };
    if host.len() <= 253 && host.split('.').all(label) {
        Ok(host)
    } else {
        Err("the host is not a DNS name")
    }
}

fn port(text: &str) -> Result<u16, &'static str> {
    number(
        text.strip_prefix(':')
            .ok_or("a tcp route has a port and no host, because every node listens on it")?,
    )
}

fn number(text: &str) -> Result<u16, &'static str> {
    match text.parse() {
        Ok(0) | Err(_) => Err("the port must be a number from 1 to 65535"),
        // `u16::from_str` takes a sign.
        Ok(number) if text.bytes().all(|b| b.is_ascii_digit()) => Ok(number),
        Ok(_) => Err("the port must be a number from 1 to 65535"),
    }
}

/// Whether a service sees its clients' addresses on HTTP and HTTPS routes. One with `x-flocker` may be set up for
/// a private proxy, so it does only if it publishes one of `http`, the ports of the nodes' HTTP listeners.
#[must_use]
pub fn is_publisher(
    endpoints: &flocker_model::Endpoints,
    main: Option<u16>,
    is_plain: bool,
    http: &[u16],
) -> bool {
    let has_http_port = endpoints
        .ports
        .iter()
        .any(|port| http.iter().any(|listener| port.ports().contains(listener)));
    main.is_some_and(|port| endpoints.publishes(port)) && (is_plain || has_http_port)
}

/// What to tell the user about a route whose server sees the proxy in place of the client. See [`is_publisher`].
#[must_use]
pub fn hidden_client(key: &RouteKey, service: &str, is_publisher: bool) -> Option<String> {
    let remedy = match key {
        RouteKey::HttpHost(_) | RouteKey::TlsName(_) if is_publisher || rules::needs_rule(key) => {
            return None;
        }
        RouteKey::Said { protocol: Protocol::Ssh, .. } => return None,
        RouteKey::HttpHost(_) => "read X-Forwarded-For",
        RouteKey::TlsName(_) => "read X-Forwarded-For, or the PROXY protocol if TLS passes through",
        _ => "use the PROXY protocol, or a published port",
    };
    Some(format!(
        "on {key}, service {service} sees the proxy's private address in place of the client's: for access rules, {remedy}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_read_is_shown_as_it_was_written() {
        for text in [
            "http://shop.example.com",
            "https://shop.example.com",
            "tcp://:5432",
            "postgres://anna@",
            "postgres:///shop",
            "postgres://anna@:5433/shop",
            "mysql://anna@/shop",
            "ssh://anna@:2222",
            "ftp://anna@",
            "imap://example.com",
            "imaps://anna@example.com",
            "pop3://anna@",
            "smtp://example.com:587",
        ] {
            assert_eq!(parse(text).expect(text).to_string(), text);
        }
        let other =
            [("postgres://anna@:5432", "postgres://anna@"), ("smtp://Ex.COM/", "smtp://ex.com")];
        for (text, shown) in other {
            assert_eq!(parse(text).expect(text).to_string(), shown);
        }
        let key = parse("imap://Anna@Example.com").expect("a route");
        let RouteKey::Said { protocol, port, name } = key else { panic!("it has no protocol") };
        assert_eq!((protocol, port, name.as_str()), (Protocol::Imap, 143, "anna@example.com"));
    }

    #[test]
    fn what_no_client_says_is_refused_with_an_example() {
        let long = format!("imap://{}@{}", "a".repeat(64), "a.".repeat(110) + "a");
        for (text, said) in [
            ("shop.example.com", "begin with a protocol"),
            ("gopher://shop", "supported protocols are http, https, tcp, ftp"),
            ("postgres://", "wrong form for this protocol"),
            ("postgres://db.example.com", "wrong form for this protocol"),
            ("postgres://an na@", "a name consists of"),
            ("postgres:///a/b", "a name consists of"),
            ("postgres://@", "a name consists of"),
            ("postgres://anna@:0", "the port must be a number"),
            ("postgres://anna@:+5", "the port must be a number"),
            ("ssh://anna@/shop", "wrong form for this protocol"),
            ("ssh://", "wrong form for this protocol"),
            ("smtp://anna@example.com", "wrong form for this protocol"),
            ("smtp://-x", "the host is not a DNS name"),
            (&long, "the address is too long"),
        ] {
            let wrong = parse(text).expect_err(text);
            assert!(wrong.to_string().contains(said) && wrong.hint.contains("://"), "{wrong}");
        }
    }

    #[test]
    fn one_port_has_one_use() {
        let key = |text: &str| parse(text).expect(text);
        let there = ["http://a.b", "tcp://:7000", "postgres://anna@"].map(key);
        let contested = |text: &str| contested(&key(text), there.iter()).map(RouteKey::to_string);
        for free in ["http://b.c", "tcp://:7001", "tcp://:7000", "postgres:///shop", "ssh://anna@"]
        {
            assert_eq!(contested(free), None, "{free}");
        }
        for (taken, by) in [
            ("tcp://:5432", "postgres://anna@"),
            ("mysql://anna@:5432", "postgres://anna@"),
            ("postgres://anna@:7000", "tcp://:7000"),
        ] {
            assert_eq!(contested(taken).as_deref(), Some(by), "{taken}");
        }
    }
}
