//! Reads the long form of a route. A restriction that is written is never dropped in silence.

use std::collections::BTreeSet;
use std::net::IpAddr;

use flocker_model::{RouteKey, SecretName};

use crate::error::Problem;
use crate::keys::{FORWARD_AUTH, ROUTE};
use crate::loader::diagnostics::Log;
use crate::loader::name_of;
use crate::loader::section::{self, Section};
use crate::route::rules::{Address, ForwardAuth, Redirect, Restriction, Rule};
use crate::yaml::Node;
use crate::{read, route};

/// The most networks or projects in one list.
const MAX_ITEMS: usize = 256;
const MAX_LOCATION_BYTES: usize = 1024;
/// Headers that describe the message or its way, and not its user.
const RESERVED_HEADERS: [&str; 8] = [
    "connection",
    "content-length",
    "expect",
    "host",
    "te",
    "transfer-encoding",
    "upgrade",
    "x-forwarded-for",
];
const STATUSES: [(&str, u16); 5] =
    [("301", 301), ("302", 302), ("303", 303), ("307", 307), ("308", 308)];

pub(super) fn read(item: Node, path: &str, log: &mut Log) -> Option<(RouteKey, Rule)> {
    if item.entries().is_empty() {
        return Some((log.check(route::read(&item, path))?, Rule::default()));
    }
    let (errors, line) = (log.errors(), item.line);
    let mut fields = Section::open(item, path, log);
    for key in ["allow", "basic-auth", "redirect"] {
        if fields.peek(key).is_some_and(|node| words(node, path).is_ok_and(|all| all.is_empty())) {
            log.refuse(line, &fields.at(key), "it is empty", "give it a value, or remove the key");
            return None;
        }
    }
    if !fields.has("url") {
        log.refuse(line, path, "'url' is missing", "add one such as 'url: http://example.com/api'");
    }
    let key = fields.value("url", log, route::read);
    let lifts = lifts(&mut fields);
    let rule = Rule {
        strip_prefix: fields.flag("strip-prefix", log).unwrap_or(false),
        redirect: redirect(&mut fields, log),
        basic_auth: fields.value("basic-auth", log, secret),
        allow: fields.value("allow", log, networks).unwrap_or_default(),
        trusted_proxies: fields.value("trusted-proxies", log, networks).unwrap_or_default(),
        share_with: fields.value("share-with", log, projects).unwrap_or_default(),
        forward_auth: forward_auth(&mut fields, log),
        lifts,
    };
    fields.finish_own(&ROUTE, log);
    let key = key?;
    if let Some((what, hint)) = contradiction(&key, &rule) {
        log.refuse(line, path, what, hint);
    }
    (log.errors() == errors).then_some((key, rule))
}

/// Takes out the restrictions that are set to `false`. Other Booleans, such as `off`, can be names.
fn lifts(fields: &mut Section) -> BTreeSet<Restriction> {
    let mut lifts = BTreeSet::new();
    for restriction in Restriction::ALL {
        let value = fields.peek(restriction.key()).and_then(Node::as_str);
        if value.is_some_and(|text| text.eq_ignore_ascii_case("false")) {
            fields.take(restriction.key());
            lifts.insert(restriction);
        }
    }
    lifts
}

fn contradiction(key: &RouteKey, rule: &Rule) -> Option<(&'static str, &'static str)> {
    let Some(address) = Address::of(key) else {
        let problem = ("only http:// and https:// routes have rules", "keep only its 'url'");
        return (*rule != Rule::default()).then_some(problem);
    };
    let trusts_all = rule.trusted_proxies.iter().any(|network| network.ends_with("/0"));
    if rule.strip_prefix && rule.redirect.is_some() {
        Some(("'strip-prefix' contradicts 'redirect'", "a redirect always replaces the prefix"))
    } else if rule.strip_prefix && address.path.is_empty() {
        Some(("the route has no path to strip", "add one to 'url', or remove 'strip-prefix'"))
    } else if trusts_all && !rule.allow.is_empty() {
        let what = "every client is a trusted proxy, and could claim an allowed address";
        Some((what, "list only your proxies in 'trusted-proxies'"))
    } else {
        None
    }
}

fn redirect(fields: &mut Section, log: &mut Log) -> Option<Redirect> {
    let status = fields.choice("redirect-status", &STATUSES, log);
    let keep_path = fields.flag("keep-path", log);
    if !fields.has("redirect") && (status.is_some() || keep_path.is_some()) {
        let what = "'redirect-status' and 'keep-path' need a 'redirect'";
        log.refuse(fields.line, &fields.path, what, "add it, or remove them");
    }
    let (status, keep_path) = (status.unwrap_or(308), keep_path.unwrap_or(true));
    fields.value("redirect", log, |node, path| {
        let to = read::text(node, path)?;
        if !is_location(to) {
            let what = format!("expected a URL or a path of at most {MAX_LOCATION_BYTES} bytes");
            return Err(Problem::new(node.line, path, what)
                .hint("write 'https://example.com' or '/new', with special characters as %XX"));
        }
        if keep_path && to.contains(['?', '#']) {
            let what = "the request's path cannot follow a query or a fragment";
            return Err(Problem::new(node.line, path, what).hint("add 'keep-path: false'"));
        }
        Ok(Redirect { to: to.to_owned(), status, keep_path })
    })
}

fn forward_auth(route: &mut Section, log: &mut Log) -> Option<ForwardAuth> {
    if route.peek("forward-auth").is_some_and(section::is_empty) {
        let path = route.at("forward-auth");
        log.refuse(route.line, &path, "it needs a 'service'", "name one, or remove the key");
    }
    let entry = route.take("forward-auth")?;
    let node = section::long_form(entry.value, "service");
    let mut fields = Section::open(node, &route.at("forward-auth"), log);
    let service = fields.value("service", log, |node, path| {
        name_of(read::text(node, path)?)
            .ok_or_else(|| section::invalid(node, path, "the name of a service", "authelia"))
    });
    let path = fields.value("path", log, |node, path| {
        let text = read::text(node, path)?;
        let is_valid =
            text.starts_with('/') && is_location(text) && !text.contains(['#', '<', '>', '`', '"']);
        let invalid = || section::invalid(node, path, "a path", "/api/authz/forward-auth");
        is_valid.then(|| text.to_owned()).ok_or_else(invalid)
    });
    let headers = fields.value("headers", log, header_names).unwrap_or_default();
    if service.is_none() {
        let hint = "write 'forward-auth: {service: authelia, path: /api/authz/forward-auth}'";
        log.refuse(entry.line, &fields.path, "it needs a 'service'", hint);
    }
    fields.finish_own(&FORWARD_AUTH, log);
    Some(ForwardAuth {
        service: service?,
        project: None,
        path: path.unwrap_or_else(|| "/".to_owned()),
        headers,
    })
}

fn header_names(node: &Node, path: &str) -> Result<Vec<String>, Problem> {
    let one = |word: &String| {
        let name = word.to_ascii_lowercase();
        let is_token = name.len() <= MAX_LOCATION_BYTES
            && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
        if is_token && !RESERVED_HEADERS.contains(&name.as_str()) && !name.starts_with("flocker-") {
            return Ok(name);
        }
        Err(Problem::new(node.line, path, format!("'{}' cannot be copied", read::shown(word)))
            .hint("list headers such as 'Remote-User'"))
    };
    words(node, path)?.iter().map(one).collect()
}

fn is_location(text: &str) -> bool {
    let is_host = |host: &str| {
        !host.is_empty() && host.chars().all(|c| c.is_ascii_alphanumeric() || "-_.:[]".contains(c))
    };
    text.len() <= MAX_LOCATION_BYTES
        && text.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'\\')
        && match text.split(['?', '#']).next().and_then(Address::of_url) {
            Some(address) => is_host(address.host),
            None => text.starts_with('/') && !text.starts_with("//"),
        }
}

/// The error omits the value, which may be a password.
fn secret(node: &Node, path: &str) -> Result<SecretName, Problem> {
    node.as_str().and_then(|name| SecretName::new(name).ok()).ok_or_else(|| {
        Problem::new(node.line, path, "expected the name of a secret")
            .hint("write a file with 'htpasswd -cB FILE USER', and define it in 'secrets'")
    })
}

/// The items of a list. Commas and spaces separate items too, so that a variable can hold several.
fn words(node: &Node, path: &str) -> Result<Vec<String>, Problem> {
    let texts = if section::is_empty(node) { Vec::new() } else { section::texts(node, path)? };
    let text = texts.join(" ").replace(',', " ");
    let words = Vec::from_iter(text.split_whitespace().map(str::to_owned));
    if words.len() > MAX_ITEMS {
        let what = format!("the list has more than {MAX_ITEMS} items");
        return Err(Problem::new(node.line, path, what).hint("shorten it"));
    }
    Ok(words)
}

fn projects(node: &Node, path: &str) -> Result<Vec<flocker_base::Name>, Problem> {
    let names: Option<_> = words(node, path)?.iter().map(|word| name_of(word)).collect();
    names.ok_or_else(|| section::invalid(node, path, "a list of project names", "[blog]"))
}

fn networks(node: &Node, path: &str) -> Result<Vec<String>, Problem> {
    let one = |word: &String| {
        network(word).map_err(|why| {
            Problem::new(node.line, path, format!("'{}' {why}", read::shown(word)))
                .hint("use a value such as '192.0.2.7', '10.0.0.0/8' or '2001:db8::/32'")
        })
    };
    words(node, path)?.iter().map(one).collect()
}

fn network(text: &str) -> Result<String, &'static str> {
    let (address, length) = text.split_once('/').map_or((text, None), |(a, b)| (a, Some(b)));
    let address: IpAddr = address.parse().ok().ok_or("is not an address or a network")?;
    let (bits, width) = match address.to_canonical() {
        IpAddr::V4(v4) => (u128::from(v4.to_bits()), 32),
        IpAddr::V6(v6) => (v6.to_bits(), 128),
    };
    let length = length.map_or(Some(width), |length| length.parse::<u32>().ok());
    let length = length.filter(|length| *length <= width).ok_or("has an invalid prefix length")?;
    if bits.trailing_zeros() < width - length {
        return Err("could mean one address or its whole network");
    }
    Ok(format!("{}/{length}", address.to_canonical()))
}
