//! The keys of a service that make it a container: `image` and what goes with it.

use std::time::Duration;

use flocker_model::{ContainerSpec, HealthCheck};

use super::compose;
use super::error::Problem;
use super::keys::HEALTHCHECK;
use super::read::{self, Fields};
use super::yaml::{Entry, Node, Value};

/// What only a container can have, with what a plain process has instead.
const ONLY: [(&str, &str); 9] = [
    ("entrypoint", "put it at the start of 'command'"),
    ("expose", "a process listens on $HOST:$PORT"),
    ("ports", "a process listens on $HOST:$PORT; set a public name in 'x-flocker.routes'"),
    ("user", "processes run as the agent's user"),
    ("working_dir", "start the command with 'env -C DIR'"),
    ("mem_limit", "start the command with 'ulimit'"),
    ("cpus", "start the command with 'nice'"),
    ("healthcheck", "set a path in 'x-flocker.health'"),
    ("links", "a process reaches other services through their routes"),
];

/// Compose's own defaults for a health check.
const CHECK_EVERY_MS: u64 = 30_000;
const RETRIES: u8 = 3;
const LONGEST_MS: u64 = 3_600_000;
/// A test costs a process in the container.
const SHORTEST_MS: u64 = 100;
/// Docker takes no less.
const LEAST_MEMORY: u64 = 6 << 20;
const MAX_CPUS: f64 = 4096.0;
const MAX_PORTS: usize = 16;

/// The container that a service's keys describe, if there is an `image`.
pub(super) fn read(fields: &mut Fields, path: &str) -> Result<Option<ContainerSpec>, Problem> {
    let below = |key: &str| format!("{path}.{key}");
    let Some(image) = fields.take("image") else {
        for (key, instead) in ONLY {
            if let Some(entry) = fields.take(key) {
                let what =
                    format!("'{key}' applies only to containers, and the service has no 'image'");
                return Err(Problem::new(entry.line, &below(key), what)
                    .hint(format!("add 'image', or remove the key: {instead}")));
            }
        }
        return Ok(None);
    };
    let text = |entry: Entry, key: &str| read::text(&entry.value, &below(key)).map(str::to_owned);
    let mut spec =
        ContainerSpec { image: image_name(&image, &below("image"))?, ..ContainerSpec::default() };
    if let Some(entry) = fields.take("entrypoint") {
        spec.entrypoint = Some(compose::words(entry, &below("entrypoint"))?);
    }
    spec.user = fields.take("user").map(|entry| text(entry, "user")).transpose()?;
    spec.working_dir = fields.take("working_dir").map(|e| text(e, "working_dir")).transpose()?;
    let ports = ports(fields, path)?;
    // An empty list says that it listens nowhere, whatever its image exposes.
    spec.port = ports.as_ref().map(|ports| ports.first().copied().unwrap_or(0));
    let ports = ports.unwrap_or_default();
    spec.ports = if ports.len() > 1 { ports } else { Vec::new() };
    if let Some(entry) = fields.take("mem_limit") {
        spec.memory = Some(bytes(&entry, &below("mem_limit"))?);
    }
    if let Some(entry) = fields.take("cpus") {
        spec.cpus = Some(thousandths(&entry, &below("cpus"))?);
    }
    if let Some(entry) = fields.take("healthcheck") {
        spec.check = Some(check(entry, &below("healthcheck"))?);
    }
    Ok(Some(spec))
}

pub(super) fn image_name(entry: &Entry, path: &str) -> Result<String, Problem> {
    let name = read::text(&entry.value, path)?;
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-/:@".contains(&byte);
    let begins = name.starts_with(|first: char| first.is_ascii_alphanumeric());
    if begins && name.len() <= 512 && name.bytes().all(plain) {
        return Ok(name.to_owned());
    }
    let what = format!("'{}' is not a valid image name", read::shown(name));
    Err(Problem::new(entry.line, path, what).hint("use a name such as 'postgres:17'"))
}

/// The ports that the service listens on, from `expose` or `ports`, if there is either.
fn ports(fields: &mut Fields, path: &str) -> Result<Option<Vec<u16>>, Problem> {
    let (mut found, mut is_said) = (Vec::new(), false);
    for key in ["expose", "ports"] {
        let Some(entry) = fields.take(key) else { continue };
        // A key without a value is what is left of a list that was commented out.
        is_said |= key == "expose" && matches!(entry.value.value, Value::List(_));
        let path = format!("{path}.{key}");
        for (index, item) in read::list(entry.value, &path)?.into_iter().enumerate() {
            let path = format!("{path}[{index}]");
            let text = read::text(&item, &path)?;
            if text.contains(':') {
                let what = format!("'{}' specifies a host port", read::shown(text));
                return Err(Problem::new(item.line, &path, what).hint(
                    "specify only the container's port; set a public name or port in \
                     'x-flocker.routes'",
                ));
            }
            let number = text.strip_suffix("/tcp").unwrap_or(text).parse().ok();
            let Some(port) = number.filter(|port| *port != 0) else {
                let what = format!("'{}' is not a TCP port", read::shown(text));
                return Err(Problem::new(item.line, &path, what).hint("use a port such as '5432'"));
            };
            if found.len() >= MAX_PORTS {
                let what = format!("a service can expose at most {MAX_PORTS} ports");
                return Err(Problem::new(item.line, &path, what)
                    .hint("remove ports that are used only inside the container"));
            }
            if !found.contains(&port) {
                found.push(port);
            }
        }
    }
    Ok((is_said || !found.is_empty()).then_some(found))
}

/// An amount such as `512m`, as Compose writes it.
pub(super) fn bytes(entry: &Entry, path: &str) -> Result<u64, Problem> {
    let text = read::text(&entry.value, path)?;
    let lower = text.to_ascii_lowercase();
    let digits = lower.trim_end_matches(|last: char| last.is_ascii_alphabetic());
    let unit: Option<u64> = match &lower[digits.len()..] {
        "" | "b" => Some(1),
        "k" | "kb" => Some(1 << 10),
        "m" | "mb" => Some(1 << 20),
        "g" | "gb" => Some(1 << 30),
        _ => None,
    };
    let amount = digits.parse::<u64>().ok().zip(unit).and_then(|(n, unit)| n.checked_mul(unit));
    amount.filter(|bytes| (LEAST_MEMORY..1 << 50).contains(bytes)).ok_or_else(|| {
        let what = format!("'{}' is not a valid memory size", read::shown(text));
        Problem::new(entry.line, path, what).hint("use a size such as '512m', and at least '6m'")
    })
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "the number is within bounds"
)]
pub(super) fn thousandths(entry: &Entry, path: &str) -> Result<u32, Problem> {
    let text = read::text(&entry.value, path)?;
    let number = text.parse::<f64>().ok().filter(|cpus| (0.01..=MAX_CPUS).contains(cpus));
    number.map(|cpus| (cpus * 1000.0).round() as u32).ok_or_else(|| {
        let what = format!("'{}' is not a valid number of CPUs", read::shown(text));
        Problem::new(entry.line, path, what).hint("use a number such as '0.5' or '2'")
    })
}

fn check(entry: Entry, path: &str) -> Result<HealthCheck, Problem> {
    let line = entry.line;
    let below = |key: &str| format!("{path}.{key}");
    let mut fields = Fields::open(entry.value, path, &HEALTHCHECK)?;
    let mut span = |key: &str, least: u64, default: u64| match fields.take(key) {
        Some(entry) => read::span(&entry.value, &below(key), least, LONGEST_MS),
        None => Ok(default),
    };
    let interval = span("interval", SHORTEST_MS, CHECK_EVERY_MS)?;
    let timeout = span("timeout", SHORTEST_MS, CHECK_EVERY_MS)?;
    let start_period = span("start_period", 0, 0)?;
    let retries = match fields.take("retries") {
        Some(entry) => read::count(&entry.value, &below("retries"), u8::MAX)?,
        None => RETRIES,
    };
    let off = match fields.take("disable") {
        Some(entry) => {
            read::choice(&entry.value, &below("disable"), &[("true", true), ("false", false)])?
        }
        None => false,
    };
    let test = match fields.take("test") {
        _ if off => vec!["NONE".to_owned()],
        Some(entry) => test(entry, &below("test"))?,
        None => {
            return Err(Problem::new(line, path, "the health check has no 'test'")
                .hint("add one, such as: test: [CMD, pg_isready]"));
        }
    };
    let span = Duration::from_millis;
    Ok(HealthCheck {
        test,
        interval: span(interval),
        timeout: span(timeout),
        retries: retries.into(),
        start_period: span(start_period),
    })
}

/// A line for a shell, or a list that begins with what kind it is.
fn test(entry: Entry, path: &str) -> Result<Vec<String>, Problem> {
    let line = entry.line;
    if let Value::Scalar(text) = entry.value.value {
        return Ok(vec!["CMD-SHELL".to_owned(), text]);
    }
    let items = read::list(Node { line, value: entry.value.value }, path)?;
    let words: Vec<String> = items
        .iter()
        .enumerate()
        .map(|(index, item)| read::text(item, &format!("{path}[{index}]")).map(str::to_owned))
        .collect::<Result<_, _>>()?;
    match words.first().map(String::as_str) {
        Some("NONE") if words.len() == 1 => Ok(words),
        Some("CMD" | "CMD-SHELL") if words.len() > 1 => Ok(words),
        _ => Err(Problem::new(line, path, "the list does not specify the test type")
            .hint("begin it with CMD or CMD-SHELL, such as: [CMD, pg_isready]")),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::{Deployment, Fault, parse};

    fn read_service(keys: &str) -> Result<Deployment, Fault> {
        let text = format!("services: {{a: {{volumes: ['v:/v'], {keys}}}}}\nvolumes: {{v: }}\n");
        parse("a.yaml", text.as_bytes(), &|_| None)
    }

    #[test]
    fn a_container_is_read_whole() {
        let keys = "image: 'postgres:17', command: -c fsync=on, entrypoint: [run], user: '999:999', \
                    working_dir: /tmp, expose: [5432], ports: ['5432/tcp'], mem_limit: 1G, cpus: 1.5, \
                    healthcheck: {test: pg_isready, interval: 2s, retries: 9}, links: [db, 'b-2:other.b']";
        let service = read_service(keys).expect("reads").services.remove(0);
        let links: Vec<_> = service.links.iter().map(|(a, s)| format!("{a} {s}")).collect();
        assert_eq!(links, ["db db", "other.b b-2"]);
        assert_eq!(service.command, ["-c", "fsync=on"]);
        let expected = ContainerSpec {
            image: "postgres:17".to_owned(),
            pin: None,
            entrypoint: Some(vec!["run".to_owned()]),
            user: Some("999:999".to_owned()),
            working_dir: Some("/tmp".to_owned()),
            port: Some(5432),
            ports: Vec::new(),
            memory: Some(1 << 30),
            cpus: Some(1500),
            check: Some(HealthCheck {
                test: vec!["CMD-SHELL".to_owned(), "pg_isready".to_owned()],
                interval: Duration::from_secs(2),
                timeout: Duration::from_secs(30),
                retries: 9,
                start_period: Duration::ZERO,
            }),
            links: BTreeMap::new(),
            options: flocker_model::ContainerOptions::default(),
        };
        assert_eq!(service.engine.container(), Some(&expected));
        let least = read_service("image: web").expect("reads").services.remove(0);
        let expected = ContainerSpec { image: "web".to_owned(), ..ContainerSpec::default() };
        assert_eq!(least.engine.container(), Some(&expected));
        assert!(least.command.is_empty(), "the image has one");
        let several = read_service("image: mail, expose: [143, 25, '143']").expect("reads");
        let container = several.services[0].engine.container().expect("one");
        assert_eq!((container.port, &container.ports[..]), (Some(143), &[143, 25][..]));
        let none = read_service("image: worker, expose: []").expect("reads");
        assert_eq!(none.services[0].engine.container().expect("one").port, Some(0));
        let unsaid = read_service("image: web, ports: []").expect("reads");
        assert_eq!(unsaid.services[0].engine.container().expect("one").port, None);
    }

    #[test]
    fn what_makes_no_sense_is_refused_with_what_to_do() {
        for (keys, said) in [
            ("command: x, user: a", "processes run as the agent's user"),
            ("command: x, healthcheck: {test: y}", "x-flocker.health"),
            ("image: '../x'", "postgres:17"),
            ("image: web, ports: ['80:8080']", "x-flocker.routes"),
            ("image: web, ports: [1,2,3,4,5,6,7,8,9,10,11,12,13,14,15,16,17]", "at most 16 ports"),
            ("image: web, expose: ['53/udp']", "not a TCP port"),
            ("image: web, mem_limit: much", "512m"),
            ("image: web, mem_limit: 1k", "at least '6m'"),
            ("image: web, cpus: 0", "0.5"),
            ("image: web, links: ['db:a b']", "not a valid host name"),
            ("image: web, links: [a, 'b:a']", "two links have the name 'a'"),
            ("image: web, links: ['']", "name"),
            ("command: x, links: [db]", "through their routes"),
            ("image: web, healthcheck: {interval: 1s}", "pg_isready"),
            ("image: web, healthcheck: {test: [curl, x]}", "CMD"),
            ("image: web, x-flocker: {engine: process}", "remove"),
        ] {
            let fault = read_service(keys).expect_err(keys);
            let told = format!("{fault}; {}", fault.hint);
            assert!(told.contains(said), "{keys}: {told}");
        }
    }
}
