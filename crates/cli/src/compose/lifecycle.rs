//! `flocker compose start`, `stop`, `restart`, `kill`, `rm`, `down` and `wait`.

use std::collections::BTreeSet;

use flocker_api::{ApiError, DownRequest, ErrorCode};
use flocker_base::Name;
use flocker_protocol::control::{Change, NodeTask, STOP_TIMEOUT_LEASE};
use flocker_protocol::lifecycle::{Verb, with_dependencies};
use flocker_protocol::session::Inventory;
use futures_util::future::LocalBoxFuture;

use super::args::{Down, Lifecycle, Rm, Stop};
use super::files::{items, normalized, text};
use super::project::{Project, Replica, exit_with, tick};
use super::start::Began;
use super::{Compose, usage, warn};
use crate::commands::deploy::compose::{refresh_files, untag};
use crate::commands::{CHANGING, MAY_GO_ON, projects, unless_interrupted};
use crate::names::{Spelled, normalize};
use crate::output::{self, Ended};

pub(super) async fn run(compose: &Compose, command: Lifecycle) -> Result<(), Ended> {
    let mut project = Project::open(compose).await?;
    if project.services.is_empty() {
        // Doing nothing succeeds, so this node must not be behind the others.
        project.require_agent().await?;
        project = Project::with_files(compose, project.files).await?;
    }
    if !project.is_known {
        warn(&format!(
            "project {} is not deployed; containers of Docker Compose are not affected",
            project.name
        ));
    }
    match command {
        Lifecycle::Start { wait, services } => {
            let all = project.survey(false).await?.definitions;
            let began = Began::now();
            let mut chosen = with_dependencies(&all, project.select(&services)?);
            chosen.retain(|name| all.get(name).is_some_and(|own| !own.on_demand));
            let present = project.services.iter().filter(|own| chosen.contains(&own.name));
            if chosen.is_empty()
                || services.iter().any(|name| present.clone().all(|own| own.written != *name))
            {
                return Err(usage("a service has no container to start").hint("use 'up'").into());
            }
            let starting = async {
                project.start(&chosen, &|_| Change::Start, began).await?;
                project.wait(&chosen, &wait, began).await
            };
            Ok(wait.limit(Box::pin(starting)).await?)
        }
        Lifecycle::Stop(args) => project.stop(&project.select(&args.services)?, args.timeout).await,
        Lifecycle::Restart { stop, no_deps } => restart(&project, stop, no_deps).await,
        Lifecycle::Kill { signal, remove_orphans, services } => {
            let mut chosen = project.select(&services)?;
            chosen.extend(
                project.orphans(remove_orphans).into_iter().filter(|_| services.is_empty()),
            );
            if matches!(&*signal.to_uppercase(), "SIGKILL" | "KILL" | "9") {
                return project.stop(&chosen, Some(0)).await;
            }
            let found = project.complete_survey(false).await?;
            for own in project.replicas(&found, &chosen).iter().filter_map(Replica::running) {
                let task = |reply| NodeTask::Signal(own.id, signal.clone(), reply);
                project.on_node(&own.node, task).await?;
            }
            Ok(())
        }
        Lifecycle::Rm(args) => remove(&project, &args).await,
        Lifecycle::Down(args) => down(&project, &args).await,
        Lifecycle::Wait { services } => loop {
            let found = project.survey(false).await?;
            let replicas = project.replicas(&found, &project.select(&services)?);
            if replicas
                .iter()
                .all(|own| own.has_ended() || own.exit_code().is_some_and(|code| code != 0))
            {
                let code = replicas.iter().filter_map(Replica::exit_code).max();
                return exit_with(code.ok_or_else(|| usage("there is no container to wait for"))?);
            }
            tick().await?;
        },
    }
}

impl Project<'_> {
    pub(super) async fn stop(&self, services: &[Name], timeout: Option<u32>) -> Result<(), Ended> {
        if services.is_empty() {
            return Ok(());
        }
        let spelled: Vec<_> = services.iter().map(Spelled::cluster_service).collect();
        let stopping = projects::lifecycle::run(&self.compose.context, Verb::Stop, &spelled, false);
        self.with_stop_timeout(services, timeout, Box::pin(stopping)).await?;
        self.report(services, "Stopped");
        Ok(())
    }

    /// Replaces the services' `stop_grace_period` on their nodes during the work.
    pub(super) async fn with_stop_timeout(
        &self,
        services: &[Name],
        seconds: Option<u32>,
        work: LocalBoxFuture<'_, Result<(), Ended>>,
    ) -> Result<(), Ended> {
        if seconds.is_none() {
            return work.await;
        }
        let containers = self.survey(false).await?.containers.into_iter();
        let nodes: BTreeSet<_> =
            containers.filter(|own| services.contains(&own.service)).map(|own| own.node).collect();
        let set = async |seconds: Option<u32>| {
            for node in &nodes {
                let task = |reply| NodeTask::StopTimeout(services.to_vec(), seconds, reply);
                self.on_node(node, task).await?;
            }
            Ok::<(), ApiError>(())
        };
        set(seconds).await?;
        let renewing = async {
            loop {
                tokio::time::sleep(STOP_TIMEOUT_LEASE / 3).await;
                if let Err(error) = set(seconds).await {
                    warn(&format!("--timeout may not apply: {}", error.message));
                }
            }
        };
        let outcome = tokio::select! {
            outcome = work => outcome,
            never = renewing => never,
        };
        // If this fails, the timeout expires.
        drop(set(None).await);
        outcome
    }
}

async fn restart(project: &Project<'_>, mut args: Stop, no_deps: bool) -> Result<(), Ended> {
    if let Some(files) = project.files.as_ref().filter(|_| !no_deps) {
        let mut pending = args.services.clone();
        while let Some(service) = pending.pop() {
            let mut more = files.select(&[])?;
            more.retain(|name| {
                files.service(name)["depends_on"][&service]["restart"] == true
                    && !args.services.contains(name)
            });
            args.services.extend_from_slice(&more);
            pending.extend(more);
        }
    }
    let (chosen, began) = (project.select(&args.services)?, Began::now());
    let restarting = async {
        let mut refreshed = Vec::new();
        if project.files.is_some() {
            let own = project.services.iter().filter(|own| chosen.contains(&own.name));
            let keys = normalized(&Vec::from_iter(own.map(|own| own.written.clone())))?;
            let Compose { context, options, .. } = project.compose;
            match Box::pin(refresh_files(context, options, &keys)).await {
                Ok(replaced) => refreshed = replaced,
                Err(Ended::Failed(error)) if error.code != ErrorCode::Interrupted => {
                    warn(&format!("mounted files are not updated: {}", error.message));
                }
                Err(other) => return Err(other),
            }
        }
        let change =
            |name: &Name| if refreshed.contains(name) { Change::Resume } else { Change::Restart };
        Ok(project.start(&chosen, &change, began).await?)
    };
    project.with_stop_timeout(&chosen, args.timeout, Box::pin(restarting)).await
}

async fn remove(project: &Project<'_>, args: &Rm) -> Result<(), Ended> {
    let mut chosen = project.select(&args.services)?;
    if args.stop {
        project.stop(&chosen, None).await?;
    }
    let found = project.complete_survey(false).await?;
    let replicas = project.replicas(&found, &chosen);
    chosen.retain(|name| {
        let mut own = replicas.iter().filter(|own| own.service.name == *name).peekable();
        own.peek().is_some() && own.all(Replica::has_ended)
    });
    if chosen.is_empty() {
        project.compose.note("No stopped containers");
        return Ok(());
    }
    if !args.force {
        output::note(&format!(
            "Remove {}? [y/N]",
            Vec::from_iter(chosen.iter().map(Name::as_str)).join(", ")
        ));
        let answer = std::io::stdin().lines().next().and_then(Result::ok).unwrap_or_default();
        if !matches!(answer.trim(), "y" | "Y" | "yes") {
            return Err(usage("not confirmed").hint("add --force").into());
        }
    }
    project.change(&chosen, Change::Remove { volumes: false }).await?;
    project.report(&chosen, "Removed");
    if args.volumes {
        warn("anonymous volumes are kept; 'flocker volume rm' removes one");
    }
    Ok(())
}

/// A script may go on to restore into what it takes for an empty volume.
async fn require_volumes_gone(
    project: &Project<'_>,
    named: &[String],
    staying: &[Name],
) -> Result<(), ApiError> {
    let (all, Some(files)) = (project.compose.context.names().await?, &project.files) else {
        return Ok(());
    };
    let Some(record) = all.projects.iter().find(|own| own.name == project.name) else {
        return Ok(());
    };
    let mounts = |service: &str| items(&files.service(service)["volumes"]).iter();
    for mount in files.select(named)?.iter().flat_map(|service| mounts(service)) {
        let key = text(&mount["source"]);
        let others = project.services.iter().filter(|own| staying.contains(&own.name));
        let is_shared =
            others.flat_map(|own| mounts(&own.written)).any(|other| other["source"] == key);
        let stored = normalize(key).ok().and_then(|key| record.volumes.get(&key));
        let is_kept = stored.is_some_and(|own| all.volumes.contains(&own.volume));
        if is_kept && !is_shared && files.0.document["volumes"][key]["external"] != true {
            return Err(ApiError::internal(format!("volume {key} is not removed"))
                .hint(format!("stop the services of its group, then: flocker volume rm {key}")));
        }
    }
    Ok(())
}

async fn down(project: &Project<'_>, args: &Down) -> Result<(), Ended> {
    let (context, named, volumes) = (&project.compose.context, &args.stop.services, args.volumes);
    let Inventory { definitions: all, containers, .. } = project.survey(true).await?;
    let mut chosen = [project.select(named)?, project.orphans(args.remove_orphans)].concat();
    // What `run` has deployed is no container to Compose.
    chosen.extend(
        project
            .names(|own| named.is_empty() && all.get(&own.name).is_some_and(|own| own.on_demand)),
    );
    project.stop(&chosen, args.stop.timeout).await?;
    let staying = project.names(|own| !chosen.contains(&own.name));
    if named.is_empty() && staying.is_empty() && project.is_known {
        let request = DownRequest { project: project.name.clone(), volumes, purge: false };
        let reply = unless_interrupted(context.client(CHANGING).down(&request), MAY_GO_ON).await?;
        reply.warnings.iter().for_each(|warning| warn(warning));
    } else {
        project.change(&chosen, Change::Remove { volumes }).await?;
    }
    for own in containers.iter().filter(|own| chosen.contains(&own.service) && !own.one_off) {
        let Some(id) = own.docker["id"].as_str() else { continue };
        let task = |reply| NodeTask::AwaitRemoval(id.to_owned(), reply);
        if project.on_node(&own.node, task).await.is_err() {
            warn(&format!("the Docker of {} may still list stopped containers", own.node));
            break;
        }
    }
    project.report(&chosen, "Removed");
    if named.is_empty() {
        project.report(&staying, "is kept: it is an orphan, or its profile is not active");
    }
    if volumes && !(named.is_empty() && staying.is_empty()) {
        require_volumes_gone(project, named, &staying).await?;
    }
    let Some(which) = &args.rmi else { return Ok(()) };
    let mut images = BTreeSet::new();
    if let Some(files) = &project.files {
        let mut own = files.select(named)?;
        own.retain(|name| which == "all" || files.service(name)["image"].is_null());
        images.extend(own.iter().map(|name| files.image(name)));
    } else {
        let built = format!("{}-", project.written_name());
        let deployed = chosen.iter().filter_map(|name| all.get(name)?.image.as_deref());
        images.extend(deployed.map(|image| flocker_protocol::image::public_name(image).to_owned()));
        images.retain(|image| which == "all" || image.starts_with(&built));
    }
    for image in images {
        if let Err(error) = untag(context, &project.name, &image).await {
            warn(&format!("image {image} is kept: {}", error.message));
        }
    }
    Ok(())
}
