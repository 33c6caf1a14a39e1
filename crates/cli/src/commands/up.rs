//! `flocker up`: converts the arguments to the agent's options, and rejects invalid ones before
//! anything is created.

use std::fs::File;
use std::io::{self, Read};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};

use flocker_api::{ApiError, ErrorCode};
use flocker_protocol::config::{OutsideFiles, UpOptions};
use rustix::process::Resource;

mod missing_state;

use super::{Context, join};
use crate::args::{self, Http};
use crate::{defaults, error};
pub(crate) use missing_state::Marker;

/// Largest seed or join file.
const MAX_FILE: u64 = 1024 * 1024;
/// Most seeds.
const MAX_SEEDS: usize = 1024;
/// So many files the agent may have open, if the system lets it: requests and snapshots take many.
const OPEN_FILES: u64 = 65_536;

/// Lets this process, and what it starts, have more files open than the usual 1024.
pub(crate) fn allow_open_files() {
    let mut files = rustix::process::getrlimit(Resource::Nofile);
    let wanted = files.maximum.map_or(OPEN_FILES, |most| most.min(OPEN_FILES));
    if files.current.is_none_or(|now| now >= wanted) {
        return;
    }
    files.current = Some(wanted);
    if let Err(error) = rustix::process::setrlimit(Resource::Nofile, files) {
        tracing::warn!(%error, "cannot raise the open file limit");
    }
}

/// The options, with every default filled in.
pub(crate) fn options(context: &Context, args: args::Up) -> Result<UpOptions, ApiError> {
    if args.control_port == args.data_port && args.control_port != 0 {
        let what = format!("the control port and the data port are both {}", args.data_port);
        return Err(ApiError::new(ErrorCode::Usage, what)
            .hint("set --control-port and --data-port to different ports"));
    }
    let seeds = seeds(&args.seeds, &args.seed_file)?;
    // The agent hands paths below it to processes that work elsewhere.
    let state_dir = args.state_dir.clone().unwrap_or_else(defaults::state_dir);
    let state_dir = std::path::absolute(&state_dir).map_err(|error| {
        let what = format!("cannot use the directory '{}': {error}", state_dir.display());
        ApiError::new(ErrorCode::Usage, what).hint("set --state-dir to a directory")
    })?;
    let join = join_line(&args, &state_dir, &seeds)?;
    let outside = match (args.ca_cert, args.cert, args.key) {
        (Some(ca_cert), Some(cert), Some(key)) => {
            Some(OutsideFiles { ca_cert, cert, key, secrets_key: args.secrets_key })
        }
        // The arguments require each other.
        _ => None,
    };
    let default_name = defaults::node_name().map_err(|error| {
        ApiError::new(ErrorCode::Usage, error.to_string()).hint("specify --name")
    })?;
    Ok(UpOptions {
        join,
        name: args.name,
        default_name,
        region: args.region,
        zone: args.zone,
        witness: args.witness,
        state_dir,
        storage: args.storage,
        pool_bytes: args.pool_size,
        socket: context.socket(),
        bind: args.bind,
        control_port: args.control_port,
        data_port: args.data_port,
        http: http(args.http),
        https_port: args.https_port.unwrap_or(if defaults::is_root() { 443 } else { 8443 }),
        ftp_ports: args.ftp_ports,
        metrics: args.metrics,
        proxy_protocol_from: args.proxy_protocol_from,
        forwarded_from: args.forwarded_from,
        client_connections: args.client_connections,
        max_body: args.max_body,
        response_timeout: args.response_timeout,
        advertise: args.advertise,
        public: args.public_address,
        lease: args.lease,
        replace_after: args.replace_after,
        docker: args.docker,
        plugin: Some(args.docker_plugin).filter(|socket| socket.as_os_str() != "none"),
        bandwidth: args.bandwidth,
        watchdog: args.watchdog,
        quarantine_after: args.quarantine_after,
        seeds,
        outside,
        exit_with_parent: args.exit_with_parent,
        style: context.style(),
    })
}

/// The cluster to join, if any. It fails for a node whose state is missing.
fn join_line(
    args: &args::Up,
    state_dir: &Path,
    seeds: &[String],
) -> Result<Option<String>, ApiError> {
    let has_joined = ["identity", "outside"].iter().any(|file| state_dir.join(file).exists());
    let join = secret(args.join_file.as_deref(), "the join file", args.join.clone(), has_joined);
    let token =
        secret(args.token_file.as_deref(), "the token file", args.token.clone(), has_joined);
    let line = join.and_then(|join| join::line(join, token?, seeds, has_joined));
    if !has_joined {
        missing_state::require_mounted(state_dir)?;
        // This takes precedence over a missing token, which is an error that systemd does not retry.
        if let Some(config) = &args.config {
            let join = line.as_ref().ok().and_then(Option::as_deref);
            Marker::beside(config).require_first_start(state_dir, join).map_err(
                |error| match &line {
                    Err(cause) => {
                        error.hint(format!("it cannot join as a new node: {}", cause.message))
                    }
                    Ok(_) => error,
                },
            )?;
        }
    }
    line
}

/// What a file says, or else what was given. A node that has joined needs neither: the file may have gone since.
fn secret(
    file: Option<&Path>,
    what: &str,
    given: Option<String>,
    has_joined: bool,
) -> Result<Option<String>, ApiError> {
    match file {
        Some(path) if has_joined && path != Path::new("-") && !path.exists() => Ok(None),
        Some(path) => Ok(Some(read(path, what)?.trim().to_owned())),
        None => Ok(given),
    }
}

fn http(given: Option<Http>) -> Option<SocketAddr> {
    match given {
        Some(Http::Nowhere) => None,
        Some(Http::At(address)) => Some(address),
        None if defaults::is_root() => Some((IpAddr::V6(Ipv6Addr::UNSPECIFIED), 80).into()),
        None => Some((IpAddr::V4(Ipv4Addr::LOCALHOST), 8080).into()),
    }
}

/// Those that were named, and those in files.
fn seeds(named: &[String], files: &[PathBuf]) -> Result<Vec<String>, ApiError> {
    // An empty variable is no seed, and a list may end with a comma.
    let mut seeds: Vec<String> = named.iter().map(|seed| seed.trim().to_owned()).collect();
    seeds.retain(|seed| !seed.is_empty());
    for path in files {
        let text = read(path, "the seed file")?;
        let lines = text.lines().map(|line| line.split('#').next().unwrap_or_default().trim());
        seeds.extend(lines.filter(|line| !line.is_empty()).map(str::to_owned));
    }
    check_seeds(&seeds)?;
    Ok(seeds)
}

fn check_seeds(seeds: &[String]) -> Result<(), ApiError> {
    if seeds.len() > MAX_SEEDS {
        let what = format!("too many seeds: {}", seeds.len());
        return Err(ApiError::new(ErrorCode::Usage, what)
            .hint(format!("a few are enough; the maximum is {MAX_SEEDS}")));
    }
    let plain = |c: char| c.is_ascii_alphanumeric() || ".-_:[]%".contains(c);
    match seeds.iter().find(|seed| seed.is_empty() || !seed.chars().all(plain)) {
        None => Ok(()),
        Some(seed) => {
            let shown: String = seed.chars().take(80).collect();
            Err(ApiError::new(
                ErrorCode::Usage,
                format!("the seed '{shown}' is not a valid address"),
            )
            .hint("use HOST, HOST:PORT or [IPV6]:PORT"))
        }
    }
}

fn read(path: &Path, what: &str) -> Result<String, ApiError> {
    let mut text = String::new();
    let outcome = if path == Path::new("-") {
        io::stdin().lock().take(MAX_FILE).read_to_string(&mut text)
    } else {
        File::open(path).and_then(|file| file.take(MAX_FILE).read_to_string(&mut text))
    };
    outcome.map(|_| text).map_err(|error| {
        error::of_io(format!("cannot read {what} {}: {error}", path.display()), &error)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_are_checked_by_their_form() {
        check_seeds(&["a:1".to_owned(), "[::1]:4523".to_owned()]).expect("good");
        assert!(check_seeds(&[String::new()]).is_err());
        assert!(check_seeds(&["a b".to_owned()]).is_err());
        assert!(check_seeds(&vec!["a".to_owned(); MAX_SEEDS + 1]).is_err());
    }

    #[test]
    fn a_node_that_has_joined_does_without_its_join_file() {
        let of = |path: &Path, has_joined| secret(Some(path), "the join file", None, has_joined);
        let folder = tempfile::tempdir().expect("folder");
        let gone = folder.path().join("join.txt");
        assert_eq!(of(&gone, true).expect("it has joined"), None);
        assert!(of(&gone, false).is_err(), "it would make a cluster of its own");
    }

    #[test]
    fn http_has_a_place_unless_told_otherwise() {
        assert_eq!(http(Some(Http::Nowhere)), None);
        assert!(http(None).is_some());
    }
}
