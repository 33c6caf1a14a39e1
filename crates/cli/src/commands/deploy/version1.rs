//! Deploys a file of version 1, which has no project, and moves its services to the nodes that were given for them.

use std::collections::BTreeMap;
use std::net::IpAddr;

use flocker_api::{ApiError, NodeStatus, ServiceStatus};
use flocker_base::Name;
use flocker_manifest::Deployment;
use flocker_manifest::project::Storage;

use super::{check, no_project, show_changes, show_plan, until_ready};
use crate::args::Move;
use crate::args::services::Deploy;
use crate::commands::moves::relocate;
use crate::commands::services::show_changed;
use crate::commands::{CHANGING, Context, MAY_GO_ON, NOTHING_CHANGED, READING, unless_interrupted};
use crate::names::Spelled;
use crate::output::Ended;

pub(super) async fn deploy(
    context: &Context,
    args: &Deploy,
    deployment: Deployment,
    places: BTreeMap<Name, String>,
) -> Result<(), Ended> {
    let flags =
        [args.remove_orphans, args.adopt, args.no_adopt, args.keep_login, args.takeover.take_over];
    let has_source = args.clone_from.is_some() || args.takeover.take_over_from.is_some();
    if args.project_name.is_some() || has_source || flags.contains(&true) {
        let hint = "omit -p, --remove-orphans, --adopt, --no-adopt, --clone-from, --take-over and --keep-login";
        return Err(no_project().hint(hint).into());
    }
    if args.check {
        return check::show(
            context,
            None,
            (deployment, Storage::default()),
            BTreeMap::new(),
            Vec::new(),
        );
    }
    let places = nodes_of(context, &deployment, places).await?;
    if args.plan {
        let client = context.client(READING);
        let plan = unless_interrupted(client.plan(deployment), NOTHING_CHANGED).await?;
        return show_plan(context, plan);
    }
    let services: Vec<Name> = deployment.services.iter().map(|it| it.name.clone()).collect();
    let client = context.client(CHANGING);
    let reply = unless_interrupted(client.deploy(deployment), MAY_GO_ON).await?;
    show_changes(context, reply)?;
    if services.is_empty() || (!args.wait && places.is_empty()) {
        return Ok(());
    }
    show_changed(context, until_ready(context, services).await?)?;
    bring(context, places).await
}

/// The nodes on which services with volumes are to be, each given by its name or address.
async fn nodes_of(
    context: &Context,
    deployment: &Deployment,
    places: BTreeMap<Name, String>,
) -> Result<Vec<(Name, Name)>, Ended> {
    if places.is_empty() {
        return Ok(Vec::new());
    }
    let status = unless_interrupted(context.client(READING).status(), NOTHING_CHANGED).await?;
    let mut found = Vec::new();
    for (service, at) in places {
        let address = at.parse::<IpAddr>().ok();
        let is_meant = |node: &&NodeStatus| {
            let mut own = [node.control, node.data, node.http].into_iter().flatten();
            node.name.as_str() == at || own.any(|own| Some(own.ip()) == address)
        };
        let Some(node) = status.nodes.iter().find(is_meant) else {
            return Err(ApiError::not_found(format!("no node has the name or address {at}"))
                .hint("see 'flocker node ls'")
                .into());
        };
        // One without a volume runs anywhere.
        if deployment.services.iter().any(|it| it.name == service && it.volume.is_some()) {
            found.push((service, node.name.clone()));
        }
    }
    Ok(found)
}

/// Moves services to where they are to be.
async fn bring(context: &Context, places: Vec<(Name, Name)>) -> Result<(), Ended> {
    if places.is_empty() {
        return Ok(());
    }
    let status = unless_interrupted(context.client(READING).status(), MAY_GO_ON).await?;
    for (service, node) in places {
        let is_there = |it: &ServiceStatus| it.name == service && it.node.as_ref() == Some(&node);
        if !status.services.iter().any(is_there) {
            relocate(
                context,
                Move {
                    service: Spelled::cluster_service(&service),
                    to: Some(node),
                    region: None,
                    dry_run: false,
                    force: false,
                },
            )
            .await?;
        }
    }
    Ok(())
}
