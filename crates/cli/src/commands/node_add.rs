//! `flocker node add`: sets up a machine over SSH, and joins it to a cluster or creates one. Every check
//! comes before the first change, and a machine that has a node's state is never changed.

use std::sync::Arc;
use std::time::Duration;

use flocker_api::client::Client;
use flocker_api::{ApiError, ErrorCode, NodeInfo, NodeState, Schema, TokenCreate, TokenRevoke};
use flocker_base::{ClusterId, Name};
use serde::Serialize;

mod address;
pub(super) mod install;
mod packages;
pub(super) mod survey;

use super::{CHANGING, Context, READING, unless_interrupted};
use crate::args::remote::NodeAdd;
use crate::config_file::{self, Setting};
use crate::output::{self, Ended};
use crate::remote::contexts::Contexts;
use crate::remote::ssh::{Prompts, Session};
use crate::remote::target::Target;
use crate::remote::{self, Host, binaries};
use survey::Survey;

/// The context of a first cluster that the user did not name.
const DEFAULT_CONTEXT: &str = "default";
/// How long the join token is valid. It is revoked as soon as it has served.
const TOKEN_LIFE_MS: u64 = 10 * 60 * 1000;
/// Time for the new agent to start on a slow machine. One that fails is noticed at once.
const START_TIMEOUT: Duration = Duration::from_secs(900);

/// The outcome.
#[derive(Debug, Serialize)]
struct Added {
    host: Host,
    node: Name,
    cluster: ClusterId,
    context: Option<String>,
    /// `created`, `joined` or `unchanged`.
    change: &'static str,
}

impl Schema for Added {
    const SCHEMA: &'static str = "flocker.node-added/1";
}

/// The cluster that the machine is to be in.
struct Cluster {
    context: Option<String>,
    /// Its id and one of its agents; `None` if it is to be created.
    existing: Option<(ClusterId, Client)>,
}

pub(crate) async fn run(context: &Context, args: &NodeAdd) -> Result<(), Ended> {
    let added =
        unless_interrupted(Box::pin(add(context, args)), "run the command again to finish").await?;
    if context.json() {
        return output::document(added);
    }
    if context.quiet() {
        return output::result(&format!("{}\n", added.node));
    }
    let Added { node, cluster, context: name, change, .. } = added;
    let id = cluster.short();
    let cluster = name.map_or_else(|| id.to_string(), |name| format!("{name} ({id})"));
    output::result(&match change {
        "created" => {
            format!("{node} is the first node of cluster {cluster}, the current context\n")
        }
        "joined" => format!("{node} joined cluster {cluster}\n"),
        _ => format!("{node} is already a node of cluster {cluster}\n"),
    })
}

async fn add(context: &Context, args: &NodeAdd) -> Result<Added, ApiError> {
    let (host, settings) = (&args.machine, settings(args)?);
    let cluster = cluster(context, args).await?;
    let session = Arc::new(Session::open(host, Prompts::Allowed).await?);
    let expected = cluster.existing.as_ref().map(|(id, _)| *id);
    let (id, change) = match remote::cluster_of(&session).await {
        Ok(id) => {
            remote::require_member(&session).await.map_err(|error| {
                error.hint("to add it as a new node, first stop its agent and move its state directory away")
            })?;
            if !settings.is_empty() || args.binary.is_some() {
                let text = "note: a node keeps its options and its binary; to change them, edit \
                    /etc/flocker/flocker.conf there, or run 'flocker upgrade'";
                say(context, &session, text);
            }
            (id, "unchanged")
        }
        Err(_no_agent) => {
            let id = set_up(context, args, &session, settings, &cluster).await?;
            (id, if expected.is_some() { "joined" } else { "created" })
        }
    };
    if let Some(expected) = expected.filter(|expected| *expected != id) {
        return Err(remote::other_cluster(host, id, expected)
            .hint("to operate that cluster, use 'flocker context add'"));
    }
    if let Some(name) = &cluster.context {
        Contexts::update(|all| {
            if expected.is_none() {
                all.current = Some(name.clone());
            }
            all.add(name, id, host)
        })?;
    }
    let node = remote::client(&session, READING).version().await?.node;
    Ok(Added { host: host.clone(), node, cluster: id, context: cluster.context, change })
}

fn settings(args: &NodeAdd) -> Result<Vec<Setting>, ApiError> {
    let mut options = args.options.clone();
    options.extend(args.name.iter().map(|name| format!("--name={name}")));
    options.extend(args.region.iter().map(|region| format!("--region={region}")));
    let settings = config_file::settings_of(&options)?;
    if args.machine.socket().is_some() || settings.iter().any(|(name, _)| name == "join-file") {
        let text = "'node add' sets the agent's socket and join file automatically";
        return Err(ApiError::new(ErrorCode::Usage, text).hint("omit these options"));
    }
    Ok(settings)
}

/// A cluster that is chosen but does not answer is an error, never a reason to create another.
async fn cluster(context: &Context, args: &NodeAdd) -> Result<Cluster, ApiError> {
    let (contexts, new) =
        (Contexts::load()?, |name: &str| Cluster { context: Some(name.into()), existing: None });
    let target = match &args.create {
        Some(name) => match contexts.nodes(name) {
            Err(_missing) => return Ok(new(name)),
            Ok(nodes) if nodes.hosts.contains(&args.machine) => Target::Remote(nodes),
            Ok(_) => {
                return Err(ApiError::new(
                    ErrorCode::Usage,
                    format!("context {name} already exists"),
                )
                .hint(format!("to join its cluster, replace --create with --context {name}")));
            }
        },
        None => context.target()?,
    };
    if let Target::Remote(nodes) = target {
        let remote = nodes.connect().await?;
        let client = remote.client(CHANGING);
        return Ok(Cluster { context: nodes.context, existing: Some((remote.cluster, client)) });
    }
    let client = context.client(CHANGING);
    match client.cluster().await {
        Ok(found) => Ok(Cluster { context: None, existing: Some((found.id, client)) }),
        Err(error) if error.code != ErrorCode::NoAgent || target == Target::Local => Err(error),
        Err(_) if contexts.contexts.is_empty() => Ok(new(DEFAULT_CONTEXT)),
        Err(_) => Err(ApiError::new(ErrorCode::Usage, "no context is selected")
            .hint("specify the cluster to join with --context, or create one with --create")),
    }
}

async fn set_up(
    context: &Context,
    args: &NodeAdd,
    session: &Arc<Session>,
    mut settings: Vec<Setting>,
    cluster: &Cluster,
) -> Result<ClusterId, ApiError> {
    let step = |text: &str| say(context, session, text);
    let unchanged = |error: ApiError| ApiError {
        message: format!("{} was not changed: {}", session.host(), error.message),
        ..error
    };
    step("checking the machine");
    let survey = Survey::take(session, &settings).await?;
    let arch = survey.get("arch").unwrap_or("unknown").to_owned();
    let choose = || binaries::choose(args.binary.as_deref(), &arch);
    let binary = survey
        .plan(args.binary.is_some())
        .and_then(|installs| installs.then(choose).transpose())
        .map_err(unchanged)?;
    let inviter = cluster.existing.as_ref().map(|(_, client)| client);
    let nodes = match inviter {
        Some(client) => client.nodes().await?.nodes,
        None => Vec::new(),
    };
    check_name(&nodes, setting(&settings, "name").or(survey.name().as_deref()))?;
    if address::SETTINGS.iter().all(|name| setting(&settings, name).is_none()) {
        let peer = nodes.iter().find(|node| node.is_self).and_then(|node| Some(node.control?.ip()));
        for (name, address) in address::settings(session, peer).await? {
            step(&format!("other nodes will reach it at {address} (--{name})"));
            settings.push((name, address));
        }
    }
    if let Some(binary) = &binary {
        step("installing flocker");
        install::binary(session, binary, "/usr/bin/flocker").await?;
    }
    // A distribution's restic is often too old, so it is offered only if no other can be copied there.
    let install_restic = || install::restic(session, args.binary.as_deref(), &arch);
    let has_restic = install_restic().await.is_ok();
    let survey = if has_restic { survey.with("restic") } else { survey };
    Box::pin(offer_packages(context, args, session, survey, &settings)).await?;
    if !has_restic && let Err(note) = install_restic().await {
        step(&note);
    }
    if args.create.is_some() && inviter.is_none() {
        install::forget_earlier_node(session).await?;
    }
    let token = match inviter {
        Some(client) => Some(client.create_token(&token_request(session.host())).await?),
        None => None,
    };
    step(if token.is_some() { "joining the cluster" } else { "creating the cluster" });
    let join = token.as_ref().map(|token| token.join.as_str());
    let started = start(session, &settings, join, context.timeout().unwrap_or(START_TIMEOUT)).await;
    if let Some((client, id)) = inviter.zip(token.and_then(|token| token.id)) {
        // If this fails, the token expires soon.
        drop(client.revoke_tokens(&TokenRevoke { tokens: vec![id.to_string()] }).await);
    }
    started
}

fn say(context: &Context, session: &Session, text: &str) {
    if !context.quiet() && !context.json() {
        output::note(&format!("{}: {text}", session.host()));
    }
}

fn setting<'a>(settings: &'a [Setting], name: &str) -> Option<&'a str> {
    settings.iter().find(|(own, _)| own == name).map(|(_, value)| value.as_str())
}

/// Installs missing packages if the user agrees, and warns of what is still missing.
async fn offer_packages(
    context: &Context,
    args: &NodeAdd,
    session: &Session,
    mut survey: Survey,
    settings: &[Setting],
) -> Result<(), ApiError> {
    if let Some(offer) = packages::Offer::of(&survey).filter(|_| !args.no_packages) {
        if args.yes || (!context.json() && !context.quiet() && offer.is_accepted(session).await) {
            say(context, session, &format!("installing {}", offer.packages));
            offer.install(session).await?;
            survey = Survey::take(session, settings).await?;
        } else {
            say(
                context,
                session,
                &format!("note: not installing {} without --yes", offer.packages),
            );
        }
    }
    for warning in survey.warnings() {
        say(context, session, &format!("warning: {warning}"));
    }
    Ok(())
}

fn token_request(host: &Host) -> TokenCreate {
    let note = Some(format!("node add {host}").chars().take(60).collect());
    TokenCreate { valid_for_ms: TOKEN_LIFE_MS, uses: Some(1), region: None, name: None, note }
}

/// Machines from one image often have one host name.
fn check_name(nodes: &[NodeInfo], name: Option<&str>) -> Result<(), ApiError> {
    let mut members = nodes.iter().filter(|node| node.state != NodeState::Removed);
    match members.find(|node| Some(node.name.as_str()) == name) {
        None => Ok(()),
        Some(node) => {
            let text = format!("the cluster already has a node named {}", node.name);
            let mut hint = "choose another name with --name".to_owned();
            if node.state != NodeState::Live {
                hint += "; or, if this machine replaces that node, free the name: flocker node rm ";
                hint += node.name.as_str();
            }
            Err(ApiError::new(ErrorCode::Usage, text).hint(hint))
        }
    }
}

/// Starts the agent and waits until it answers.
async fn start(
    session: &Arc<Session>,
    settings: &[Setting],
    join: Option<&str>,
    limit: Duration,
) -> Result<ClusterId, ApiError> {
    install::start(session, settings, join).await?;
    let (host, why) = match install::started(session, limit).await {
        Ok(id) => return install::remove_join_file(session).await.map(|()| id),
        Err(error) => (session.host(), error.message),
    };
    install::give_up(session).await?;
    let text = format!("the agent on {host} did not start and has been disabled: {why}");
    Err(ApiError::new(ErrorCode::NoAgent, text).hint(
        "nodes must reach each other on UDP ports 4523 and 4524; see 'journalctl -u flocker' there",
    ))
}
