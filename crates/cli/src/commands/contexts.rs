//! `flocker context`.

use flocker_api::{ApiError, ErrorCode};

use super::{Context, NOTHING_CHANGED, unless_interrupted};
use crate::args::remote::{ContextAdd, ContextCommand, ContextRm};
use crate::output::{self, Ended};
use crate::remote::Nodes;
use crate::remote::contexts::{Contexts, LOCAL, MAX_HOSTS};
use crate::render::values::clean;

pub(crate) async fn run(context: &Context, command: ContextCommand) -> Result<(), Ended> {
    let text = match command {
        ContextCommand::Ls => return list(context),
        ContextCommand::Add(args) => unless_interrupted(add(&args), NOTHING_CHANGED).await?,
        ContextCommand::Use { name } => Contexts::update(|all| {
            all.current = if name == LOCAL { None } else { all.nodes(&name)?.context };
            Ok(format!("commands now use context {name}\n"))
        })?,
        ContextCommand::Rm(args) => Contexts::update(|all| remove(all, &args))?,
    };
    match (context.json(), context.quiet()) {
        (true, _) => output::document(Contexts::load()?),
        (false, true) => Ok(()),
        (false, false) => output::result(&text),
    }
}

async fn add(ContextAdd { name, hosts }: &ContextAdd) -> Result<String, ApiError> {
    let mut found = Vec::new();
    for host in hosts {
        let one = Nodes { context: None, hosts: vec![host.clone()], cluster: None };
        found.push((host, one.connect().await?.cluster));
    }
    Contexts::update(|all| {
        for (host, cluster) in found {
            if !all.add(name, cluster, host)? {
                let text = format!("a context can list at most {MAX_HOSTS} nodes");
                return Err(ApiError::new(ErrorCode::Usage, text).hint("three nodes are enough"));
            }
        }
        let hosts: Vec<String> = all.nodes(name)?.hosts.iter().map(ToString::to_string).collect();
        let next = match all.current.as_ref() == Some(name) {
            true => String::new(),
            false => format!("Next: flocker context use {name}\n"),
        };
        Ok(format!("context {name}: {}\n{next}", hosts.join(" ")))
    })
}

fn remove(all: &mut Contexts, ContextRm { name, hosts }: &ContextRm) -> Result<String, ApiError> {
    let listed = all.nodes(name)?.hosts;
    if let Some(host) = hosts.iter().find(|host| !listed.contains(host)) {
        return Err(ApiError::not_found(format!("context {name} does not list {host}"))
            .hint("'flocker context ls' lists its nodes"));
    }
    if let Some(entry) = all.contexts.get_mut(name).filter(|_| !hosts.is_empty()) {
        entry.hosts.retain(|host| !hosts.contains(host));
        if !entry.hosts.is_empty() {
            return Ok(format!("removed from context {name}; the cluster is unchanged\n"));
        }
    }
    all.contexts.remove(name);
    let was_current = all.current.take_if(|current| current == name).is_some();
    let now = if was_current { "; commands now use the agent on this machine" } else { "" };
    Ok(format!("removed context {name}; the cluster is unchanged{now}\n"))
}

fn list(context: &Context) -> Result<(), Ended> {
    let all = Contexts::load()?;
    if context.json() {
        return output::document(all);
    }
    let mut rows = vec![(LOCAL.to_owned(), "-".to_owned(), context.socket().display().to_string())];
    for (name, entry) in &all.contexts {
        let hosts: Vec<String> = entry.hosts.iter().map(ToString::to_string).collect();
        rows.push((clean(name), entry.cluster.short(), hosts.join(" ")));
    }
    if context.quiet() {
        return output::result(&rows.iter().map(|row| format!("{}\n", row.0)).collect::<String>());
    }
    rows.insert(0, ("NAME".to_owned(), "CLUSTER".to_owned(), "NODES".to_owned()));
    let width = rows.iter().map(|row| row.0.len()).max().unwrap_or_default();
    let line = |(name, cluster, hosts): &(String, String, String)| {
        let mark = if all.current.as_deref().unwrap_or(LOCAL) == name { '*' } else { ' ' };
        format!("{mark} {name:<width$}  {cluster:<8}  {hosts}\n")
    };
    output::result(&rows.iter().map(line).collect::<String>())
}
