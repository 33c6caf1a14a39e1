//! `flocker compose up`, `create`, `build` and `pull`.

use std::cell::Cell;
use std::collections::BTreeSet;

use flocker_api::{ApiError, ChangeKind, ChangedRecord, ErrorCode, ServiceRequest};
use flocker_base::{Clock as _, Name, SystemClock};
use flocker_documents::directives::{NO_START, RECREATED};
use flocker_model::exec::LogQuery;
use flocker_model::{Condition, FailureAction, PullPolicy, RestartPolicy};
use flocker_protocol::control::Change;
use flocker_protocol::lifecycle::Definitions;
use futures_util::future::LocalBoxFuture;

use super::args::{Build, Create, Pull, Up};
use super::files::{Files, is_on, normalized, refuse_ipv6};
use super::logs::{self, Layout};
use super::project::{Project, Replica, Service, exit_with, tick};
use super::start::{Began, own_exit, with};
use super::{Compose, usage, warn};
use crate::args::services::Deploy;
use crate::args::transfers::Takeover;
use crate::commands::deploy::compose::{Images, Selection};
use crate::commands::services;
use crate::commands::transfers::Termination;
use crate::names::normalize;
use crate::output::Ended;

/// The services of one `up`, by their normalized names, each with its number of replicas unless that is fixed.
type Counts = Vec<(Name, Option<u16>)>;

pub(super) async fn up(compose: &Compose, args: &Up) -> Result<(), Ended> {
    let files = Files::load(&compose.options, false)?;
    let create = &args.create;
    let mut named = [&create.services[..], &args.attach[..], &args.no_attach[..]].concat();
    named.extend(create.scale.iter().map(|(name, _)| name).chain(&args.exit_code_from).cloned());
    files.select(&named)?;
    let before = Project::with_files(compose, Some(Files(files.0.clone()))).await?;
    before.require_agent().await?;
    if !before.is_known {
        refuse_ipv6(&files.0.document, &files.select(&create.services)?)?;
    }
    let old = before.survey(false).await?.definitions;
    let (selection, counts) = prepare(&before, &files, &old, args)?;
    let began = Began::now();
    let work = async {
        if let Some(selection) = selection {
            Box::pin(deploy(&before, &files, selection, args)).await?;
        } else {
            before
                .change(&before.orphans(create.remove_orphans), Change::Remove { volumes: false })
                .await?;
        }
        let project = Project::with_files(compose, Some(files)).await?;
        Box::pin(start(&project, &counts, &old, args, began)).await
    };
    before.with_stop_timeout(&before.names(|_| true), args.timeout, Box::pin(work)).await
}

fn has_key(service: &Service, key: &Name) -> bool {
    normalize(&service.written).as_ref() == Ok(key)
}

/// Loads the services, and applies the flags to them. With `--no-recreate` there may be nothing to deploy.
fn prepare(
    project: &Project<'_>,
    files: &Files,
    old: &Definitions,
    args: &Up,
) -> Result<(Option<Selection>, Counts), Ended> {
    let (Compose { verbose, options, .. }, create) = (project.compose, &args.create);
    let named = normalized(&create.services)?;
    let mut selection = Selection::load(verbose, options, &named, &|_| !args.no_deps)?;
    let regular =
        project.services.iter().filter(|own| old.get(&own.name).is_some_and(|own| !own.on_demand));
    let present = Vec::from_iter(regular.filter_map(|own| normalize(&own.written).ok()));
    if !named.is_empty() {
        selection = selection.with_groups(verbose, options, &present, &project.volumes)?;
    }
    let (mut counts, mut missing, loaded) = (Counts::new(), Vec::new(), selection.project());
    let drafts = loaded.deployment.services.iter_mut();
    for draft in drafts.filter(|draft| !draft.engine.options().behaviour().on_demand) {
        let key = &draft.name;
        let is_it = |written: &String| normalize(written).as_ref() == Ok(key);
        let scale = create.scale.iter().rfind(|(name, _)| is_it(name)).map(|(_, count)| *count);
        let own = draft.engine.options();
        let has_volume =
            draft.volume.is_some() || own.mounts.iter().any(|mount| mount.part().is_some());
        let (is_fixed, usual) = (has_volume || own.global || own.job, draft.instances.unwrap_or(1));
        if is_fixed && scale.is_some_and(|count| count != 0 && count != usual) {
            let text =
                format!("--scale cannot change {key}: it has a volume, or is global or a job");
            return Err(usage(text).hint("set its number of instances in the file").into());
        }
        counts.push((key.clone(), scale.or(Some(usual)).filter(|count| !is_fixed || *count == 0)));
        draft.instances =
            draft.instances.map(|_| scale.filter(|count| *count > 0).unwrap_or(usual));
        let exists = present.contains(key);
        missing.extend((!exists).then(|| key.clone()));
        let is_named = named.is_empty() || named.contains(key);
        let recreates =
            exists && if is_named { create.force_recreate } else { args.always_recreate_deps };
        let stays_down = args.no_start || scale == Some(0);
        let Some(options) = draft.engine.options_mut() else {
            if recreates || stays_down {
                return Err(
                    usage(format!("service {key} has no image, and so no container")).into()
                );
            }
            continue;
        };
        options.set_label(NO_START, stays_down.then(String::new));
        options.set_label(RECREATED, recreates.then(|| SystemClock.wall().as_millis().to_string()));
        // Its exit is the result, and neither a crash nor a failed update.
        if args.exit_code_from.as_ref().is_some_and(is_it)
            && options.restart == RestartPolicy::Unset
        {
            options.restart = RestartPolicy::Never;
            loaded.updates.entry(key.clone()).or_default().failure_action = FailureAction::Continue;
        }
    }
    if create.no_recreate && missing.is_empty() {
        return Ok((None, counts));
    } else if create.no_recreate && missing.len() < counts.len() {
        selection.keep(&missing)?;
    }
    choose_images(&mut selection, files, create);
    Ok((Some(selection), counts))
}

fn choose_images(selection: &mut Selection, files: &Files, create: &Create) {
    let pull = match create.pull.as_deref() {
        Some("always") => Some(PullPolicy::Always),
        Some("missing") => Some(PullPolicy::Missing),
        Some("never") => Some(PullPolicy::Never),
        _ => None,
    };
    let build = create.build || create.pull.as_deref() == Some("build");
    let rebuilt =
        files.all().into_iter().filter(|name| files.service(name)["pull_policy"] == "build");
    let rebuilt: Vec<_> = rebuilt.map(|name| files.image(&name)).collect();
    selection.choose_images(&Images { pull, build, no_build: create.no_build }, &rebuilt);
}

async fn deploy(
    project: &Project<'_>,
    files: &Files,
    mut selection: Selection,
    args: &Up,
) -> Result<(), Ended> {
    let (Compose { context, verbose, .. }, variables) = (project.compose, &files.0.variables);
    let flags = || Deploy {
        remove_orphans: args.create.remove_orphans || is_on(variables, "COMPOSE_REMOVE_ORPHANS"),
        adopt: args.adopt,
        no_adopt: args.no_adopt,
        takeover: Takeover {
            take_over: args.take_over,
            no_take_over: args.no_take_over,
            ..Takeover::default()
        },
        ..Deploy::default()
    };
    if args.no_start && !project.services.is_empty() {
        // A running service would be updated, and so started.
        let mut changes = selection.plan(context, flags()).await?;
        changes.retain(|own| {
            own.record == ChangedRecord::Service && own.change == ChangeKind::Changed
        });
        let changed =
            project.names(|own| changes.iter().any(|line| line.name == own.name.as_str()));
        project.stop(&changed, None).await?;
    }
    if is_on(variables, "COMPOSE_IGNORE_ORPHANS") && !flags().remove_orphans {
        let orphans = project.services.iter().filter(|own| files.service(&own.written).is_null());
        selection
            .project()
            .disabled_services
            .extend(orphans.filter_map(|own| normalize(&own.written).ok()));
    }
    selection.deploy(verbose, &flags()).await
}

async fn start(
    project: &Project<'_>,
    counts: &Counts,
    old: &Definitions,
    args: &Up,
    began: Began,
) -> Result<(), Ended> {
    let (context, new) = (&project.compose.context, project.survey(false).await?.definitions);
    // Exits during a build belong to the previous containers.
    let deployed = Began::deployment();
    let (mut chosen, mut unwanted, mut scalings) = (Vec::new(), Vec::new(), Vec::new());
    for (key, count) in counts {
        let names = project.names(|own| has_key(own, key));
        match (&names[..], *count) {
            ([], _) => {
                return Err(ApiError::internal(format!("service {key} is not deployed yet")).into());
            }
            (_, Some(0)) => unwanted.extend_from_slice(&names),
            ([name], Some(count)) if new.get(name).is_some_and(|own| own.instances != count) => {
                scalings
                    .push(ServiceRequest::Scale { service: name.clone(), instances: count.into() });
            }
            _ => {}
        }
        chosen.extend(names.into_iter().filter(|_| *count != Some(0)));
    }
    project.stop(&unwanted, None).await?;
    // The deployment has already run the jobs whose revisions it changed.
    let change = |name: &Name| match old.get(name).zip(new.get(name)) {
        Some((old, new)) if old.revision == new.revision && old.exit_code.is_some() => {
            Change::Start
        }
        _ => Change::Resume,
    };
    let starting = Box::pin(args.wait.limit(async {
        if !args.no_start {
            project.start(&chosen, &change, deployed).await?;
        }
        for request in &scalings {
            context.client(services::SETTLING).service(request, |_| {}).await?;
        }
        if !args.no_start && !scalings.is_empty() {
            // The agent does not wait for surplus replicas to stop.
            project.until(with(&chosen, Condition::Started), deployed).await?;
        }
        project.wait(&chosen, &args.wait, deployed).await
    }));
    if args.no_start {
        project.compose.note("note: Docker has no containers until 'flocker compose start'");
    }
    if args.detach || args.wait.wait || args.no_start {
        return Ok(starting.await?);
    }
    attach(project, &chosen, args, began, starting).await
}

/// Prints the logs while the services start and run, and stops them on Ctrl-C.
async fn attach(
    project: &Project<'_>,
    chosen: &[Name],
    args: &Up,
    began: Began,
    starting: LocalBoxFuture<'_, Result<(), ApiError>>,
) -> Result<(), Ended> {
    let (shown, named) = (attached(project, chosen, args), &args.create.services);
    // The dependencies of named services keep running.
    let chosen = project.names(|own| {
        chosen.contains(&own.name) && (named.is_empty() || named.contains(&own.written))
    });
    let (mut termination, is_over) = (Termination::listen_with(false)?, Cell::new(false));
    let supervising = async {
        let running = async {
            starting.await?;
            until_exit(project, (&chosen, &shown), args, began).await
        };
        let outcome = tokio::select! {
            biased;
            () = termination.requested() => Err(ApiError::new(ErrorCode::Interrupted, "interrupted").into()),
            outcome = running => outcome,
        };
        let outcome = match outcome {
            Err(Ended::Failed(error)) if error.code == ErrorCode::Interrupted => {
                project.stop(&chosen, None).await.and(Err(Ended::Code(error.code.exit_code())))
            }
            outcome => outcome,
        };
        is_over.set(true);
        outcome
    };
    let layout = Layout {
        prefix: !args.no_log_prefix,
        timestamps: args.timestamps,
        since: Some(began),
        ..Layout::default()
    };
    let query = LogQuery { follow: true, ..LogQuery::default() };
    let has_ended = |_: &[Replica<'_>]| is_over.get();
    let printing = logs::follow(project, &shown, query, &layout, &has_ended);
    let (outcome, printed) = tokio::join!(Box::pin(supervising), Box::pin(printing));
    if let Err(Ended::Failed(error)) = printed {
        warn(&format!("the logs are incomplete: {}", error.message));
    }
    outcome
}

/// The services whose logs are printed.
fn attached(project: &Project<'_>, chosen: &[Name], args: &Up) -> Vec<Name> {
    let named = if args.attach.is_empty() { &args.create.services } else { &args.attach };
    project.names(|Service { name, written, .. }| {
        let declines =
            project.files.as_ref().is_some_and(|files| files.service(written)["attach"] == false);
        chosen.contains(name)
            && (named.is_empty() || named.contains(written) || args.attach_dependencies)
            && (!declines || args.attach.contains(written))
            && !args.no_attach.contains(written)
    })
}

/// Returns when the attached services have exited, or an exit has stopped all.
async fn until_exit(
    project: &Project<'_>,
    (chosen, shown): (&[Name], &[Name]),
    args: &Up,
    began: Began,
) -> Result<(), Ended> {
    let on_any = args.abort_on_container_exit
        || (args.exit_code_from.is_some() && !args.abort_on_container_failure);
    let source = project.names(|own| args.exit_code_from.as_ref() == Some(&own.written));
    let watched = [if shown.is_empty() { chosen } else { shown }, &source[..]].concat();
    let mut stopped = BTreeSet::new();
    loop {
        let found = project.survey(false).await?;
        let mut replicas = project.replicas(&found, &watched);
        replicas.retain(|own| !own.is_one_off());
        for Replica { service: Service { name, written, .. }, definition, container, .. } in
            &replicas
        {
            let exit = container.and_then(|own| own_exit(own, began.elapsed()));
            let Some(code) = definition.exit_code.or(exit) else { continue };
            let awaited = (name.clone(), Condition::Completed);
            let is_expected = !source.contains(name)
                && found.definitions.values().any(|own| own.conditions.contains(&awaited));
            if (on_any && !is_expected) || (args.abort_on_container_failure && code != 0) {
                project.stop(chosen, None).await?;
                let found = project.survey(false).await?;
                let result = project.replicas(&found, &source).iter().find_map(Replica::exit_code);
                return exit_with(result.filter(|_| !source.contains(name)).unwrap_or(code));
            }
            // Flocker restarts a failed server without a restart policy, and Compose does not.
            let file = project.files.as_ref().map(|files| files.service(written));
            let has_policy = file.is_some_and(|own| {
                !own["restart"].is_null() || !own["deploy"]["restart_policy"].is_null()
            });
            if code != 0 && !has_policy && definition.instances == 1 && stopped.insert(name.clone())
            {
                project.stop(std::slice::from_ref(name), None).await?;
            }
        }
        if found.silent.is_empty() && replicas.iter().all(Replica::has_ended) {
            return Ok(());
        }
        tick().await?;
    }
}

pub(super) async fn build(compose: &Compose, args: &Build) -> Result<(), Ended> {
    let (Compose { context, options, .. }, named) = (compose, normalized(&args.services)?);
    let switches = [("--no-cache", args.no_cache), ("--pull", args.pull), ("--quiet", args.quiet)];
    let mut flags =
        Vec::from_iter(switches.iter().filter(|(_, on)| *on).map(|(flag, _)| (*flag).to_owned()));
    for (flag, value) in [("builder", &args.builder), ("memory", &args.memory), ("ssh", &args.ssh)]
    {
        flags.extend(value.iter().map(|value| format!("--{flag}={value}")));
    }
    flags.extend(args.build_arg.iter().map(|value| format!("--build-arg={value}")));
    let selection = Selection::load(context, options, &named, &|_| args.with_dependencies)?;
    Ok(Box::pin(selection.build(context, &flags)).await?)
}

pub(super) async fn pull(compose: &Compose, args: &Pull) -> Result<(), Ended> {
    let (Compose { context, verbose, options }, named) = (compose, normalized(&args.services)?);
    let selection = Selection::load(context, options, &named, &|_| args.include_deps)?;
    let files = Files::load(options, false)?;
    let mut skipped = files.all();
    skipped.retain(|name| {
        let own = files.service(name);
        !own["build"].is_null()
            && (args.ignore_buildable
                || own["image"].is_null()
                || own["pull_policy"] == "build"
                || own["pull_policy"] == "never")
    });
    let skipped: Vec<_> = skipped.iter().map(|name| files.image(name)).collect();
    let context = if args.quiet { context } else { verbose };
    let failures = Box::pin(selection.pull(context, &skipped, args.policy == "missing")).await?;
    if !failures.is_empty() && !args.ignore_pull_failures {
        return Err(ApiError::internal(failures.join("; ")).into());
    }
    failures.iter().for_each(|failure| warn(failure));
    Ok(())
}
