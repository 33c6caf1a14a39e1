//! When services start and whether they are restarted: `depends_on`, `restart` and `deploy.mode`.

use std::collections::{BTreeMap, BTreeSet};

use flocker_base::Name;
use flocker_model::{Condition, Dependency, EngineKind, PlacementRules, RestartPolicy};

use super::diagnostics::Log;
use super::section::{self, Section};
use super::service::Service;
use super::translate::Definitions;
use super::update::Update;
use super::{name_of, service, update};
use crate::read;
use crate::yaml::Node;

/// What a service says about its lifecycle.
#[derive(Default)]
pub(super) struct Lifecycle {
    /// The policy that the file names, with its position and path.
    restart: Option<(RestartPolicy, usize, String)>,
    pub(super) global: bool,
    pub(super) update: Update,
    pub(super) placement: PlacementRules,
    job: bool,
    depends_on: BTreeMap<Name, Condition>,
    optional: BTreeSet<Name>,
    /// The position and path of the service.
    at: (usize, String),
}

/// Reads the keys of a service and of its `deploy`.
pub(super) fn read(
    service: &mut Section,
    deploy: &mut Section,
    defined: &Definitions,
    log: &mut Log,
) -> Lifecycle {
    let mut read = Lifecycle { at: (service.line, service.path.clone()), ..Lifecycle::default() };
    let mut policy = deploy.section("restart_policy", log);
    let attempts = policy.text("max_attempts", log).map(|count| format!(":{count}"));
    for (fields, key, limit) in
        [(&mut *service, "restart", None), (&mut policy, "condition", attempts)]
    {
        let Some((value, line)) = fields.located(key, log) else { continue };
        let value = if value == "on-failure" { value + &limit.unwrap_or_default() } else { value };
        let limit = value.strip_prefix("on-failure:").and_then(|count| count.parse::<u32>().ok());
        let parsed = match value.as_str() {
            "" => continue,
            "always" | "unless-stopped" | "any" => RestartPolicy::Always,
            "no" | "false" | "none" => RestartPolicy::Never,
            _ if value == "on-failure" || limit.is_some() => {
                RestartPolicy::OnFailure(limit.filter(|it| *it > 0))
            }
            _ => {
                log.error(section::invalid(
                    &Node::scalar(line, value),
                    &fields.at(key),
                    "a restart policy",
                    "always",
                ));
                continue;
            }
        };
        read.restart = Some((parsed, line, fields.at(key)));
    }
    policy.ignore(&["delay", "window"], "the delay doubles with each failure", log);
    policy.finish(log);
    match deploy.located("mode", log) {
        Some((mode, _)) if mode == "global" => read.global = true,
        Some((mode, _)) if mode == "replicated-job" => read.job = true,
        Some((mode, line)) if mode != "replicated" => {
            let what = format!("the mode '{}' is not supported", read::shown(&mode));
            log.refuse(
                line,
                &deploy.at("mode"),
                what,
                "use 'replicated', 'global' or 'replicated-job'",
            );
        }
        _ => {}
    }
    read.update = update::read(deploy, log);
    read.depends_on = dependencies(service, defined, &mut read.optional, log);
    read
}

fn dependencies(
    service: &mut Section,
    defined: &Definitions,
    optional: &mut BTreeSet<Name>,
    log: &mut Log,
) -> BTreeMap<Name, Condition> {
    const CONDITIONS: [(&str, Condition); 3] = [
        ("service_started", Condition::Started),
        ("service_healthy", Condition::Healthy),
        ("service_completed_successfully", Condition::Completed),
    ];
    let (path, mut found) = (service.at("depends_on"), BTreeMap::new());
    for entry in service.named("depends_on", log) {
        let (line, name) = (entry.line, entry.key);
        let mut fields = Section::open(entry.value, &read::below(&path, &read::shown(&name)), log);
        let required = fields.flag("required", log).unwrap_or(true);
        if let Some(line) = fields.peek("restart").map(|it| it.line)
            && fields.flag("restart", log) == Some(true)
        {
            log.note(
                line,
                &fields.at("restart"),
                "has no effect: connections wait while a dependency restarts",
            );
        }
        let condition = fields.choice("condition", &CONDITIONS, log).unwrap_or(Condition::Started);
        match (defined.services.get(&name), defined.disabled.contains(&name)) {
            (Some(_), false) => {
                if !required && condition != Condition::Started {
                    optional.extend(name_of(&name));
                }
                found.extend(name_of(&name).map(|name| (name, condition)));
            }
            _ if !required || defined.scaled_to_zero.contains(&name) => {}
            (Some(_), true) => log.error(service::disabled(&name, line, &path)),
            (None, _) => {
                log.error(section::undefined("service", &name, &defined.services, (line, &path)));
            }
        }
        fields.finish(log);
    }
    found
}

/// Sets each container's restart policy and dependencies.
pub(super) fn assign(
    services: &mut BTreeMap<Name, Service>,
    mut lifecycles: BTreeMap<Name, Lifecycle>,
    log: &mut Log,
) {
    share_networks(services, &mut lifecycles, log);
    schedule_jobs(services, &mut lifecycles, log);
    let lifecycles = &lifecycles;
    let jobs = jobs(lifecycles);
    for (name, Service { draft, routes, .. }) in services.iter_mut() {
        let Some(lifecycle) = lifecycles.get(name) else { continue };
        let (is_job, (line, path)) = (jobs.contains(name), &lifecycle.at);
        let is_single = draft.instances.unwrap_or(1) == 1 && !lifecycle.global;
        let finite =
            lifecycle.restart.as_ref().filter(|(policy, ..)| *policy != RestartPolicy::Always);
        let port = draft.engine.container().and_then(|container| container.port);
        let is_server = port.is_some_and(|port| port != 0) || !routes.is_empty();
        let is_scheduled = draft.engine.options().behaviour().schedule.is_some();
        let may_end = is_single || ((is_job || !is_server) && !lifecycle.global && !is_scheduled);
        match &mut draft.engine {
            EngineKind::Container(container) if may_end => {
                container.options.restart = match (&lifecycle.restart, is_job) {
                    (Some((RestartPolicy::Always, ..)), true) => RestartPolicy::OnFailure(None),
                    (Some((policy, ..)), _) => *policy,
                    (None, true) => RestartPolicy::Never,
                    (None, false) if is_server => RestartPolicy::Always,
                    (None, false) => RestartPolicy::Unset,
                };
                container.options.job = is_job;
                // The port of a job's image is usually that of another command.
                container.port = container.port.or(is_job.then_some(0));
            }
            _ if is_job => {
                let hint = "give it an 'image' and no 'mode: global'; with a schedule it cannot have 'replicas'";
                log.refuse(*line, path, "a job is a container that runs once", hint);
            }
            _ => {
                if let Some((_, line, path)) = finite {
                    log.note(
                        *line,
                        path,
                        "has no effect: this service is restarted whenever it exits",
                    );
                }
            }
        }
        if lifecycle.global && draft.instances.is_some() {
            log.refuse(
                *line,
                path,
                "a global service has one instance on each node",
                "remove 'replicas'",
            );
        }
        if let Some(options) = draft.engine.options_mut() {
            let all = lifecycle.depends_on.clone().into_iter();
            options.depends_on =
                all.map(|(service, condition)| Dependency { service, condition }).collect();
            options
                .change_behaviour(|behaviour| behaviour.optional.clone_from(&lifecycle.optional));
        } else if !lifecycle.depends_on.is_empty() {
            log.note(*line, path, "'depends_on' has no effect on a service without 'image'");
        }
    }
    check_cycles(lifecycles, log);
}

/// The services that are declared as jobs, or whose completion another awaits.
pub(super) fn jobs(lifecycles: &BTreeMap<Name, Lifecycle>) -> BTreeSet<Name> {
    let edges = lifecycles.values().flat_map(|it| &it.depends_on);
    let awaited = edges.filter(|(_, it)| **it == Condition::Completed).map(|(name, _)| name);
    lifecycles
        .iter()
        .filter(|(_, it)| it.job)
        .map(|(name, _)| name)
        .chain(awaited)
        .cloned()
        .collect()
}

/// Makes a service depend on another, unless the file says how it does.
pub(super) fn wait_for(
    lifecycles: &mut BTreeMap<Name, Lifecycle>,
    service: &Name,
    other: &Name,
    has_check: bool,
) {
    let condition = match (jobs(lifecycles).contains(other), has_check) {
        (true, _) => Condition::Completed,
        (false, true) => Condition::Healthy,
        (false, false) => Condition::Started,
    };
    if let Some(own) = lifecycles.get_mut(service) {
        own.depends_on.entry(other.clone()).or_insert(condition);
    }
}

/// A service with a schedule is a job that nothing can wait for or connect to.
fn schedule_jobs(
    services: &BTreeMap<Name, Service>,
    lifecycles: &mut BTreeMap<Name, Lifecycle>,
    log: &mut Log,
) {
    for (name, Service { draft, routes }) in services {
        if draft.engine.options().behaviour().schedule.is_none() {
            continue;
        }
        for dependant in lifecycles.values().filter(|other| other.depends_on.contains_key(name)) {
            let what = format!("the service depends on '{name}', which runs on a schedule");
            log.refuse(dependant.at.0, &dependant.at.1, what, "remove the dependency");
        }
        let Some(own) = lifecycles.get_mut(name) else { continue };
        own.job = true;
        if !routes.is_empty() {
            log.refuse(own.at.0, &own.at.1, "a scheduled job cannot have routes", "remove them");
        }
        if let Some((policy, line, path)) = own.restart.take()
            && policy != RestartPolicy::Never
        {
            log.note(line, &path, "has no effect: a scheduled job runs once for each time");
        }
    }
}

/// A service that uses another's network stack depends on it. The other is not probed: its ports may be served
/// by those that wait for it.
fn share_networks(
    services: &mut BTreeMap<Name, Service>,
    lifecycles: &mut BTreeMap<Name, Lifecycle>,
    log: &mut Log,
) {
    let network_of = |service: &Service| service.draft.engine.options().network_of.clone();
    let pairs: Vec<_> =
        services.iter().filter_map(|(name, it)| Some((name.clone(), network_of(it)?))).collect();
    for (name, owner) in pairs {
        let is_single = |it: &Service| {
            it.draft.instances.unwrap_or(1) == 1 && !it.draft.engine.options().global
        };
        let fits = is_single(&services[&name])
            && services.get(&owner).is_some_and(|it| is_single(it) && network_of(it).is_none());
        let Some(lifecycle) = lifecycles.get_mut(&name) else { continue };
        if let Some(EngineKind::Container(container)) =
            services.get_mut(&owner).filter(|_| fits).map(|it| &mut it.draft.engine)
        {
            container.port = Some(0);
            lifecycle.depends_on.entry(owner).or_insert(Condition::Started);
        } else {
            let hint = "specify an active service with an image and its own network; both \
                services must have exactly one instance";
            log.refuse(
                lifecycle.at.0,
                &lifecycle.at.1,
                format!("the service cannot use the network of '{owner}'"),
                hint,
            );
        }
    }
}

fn check_cycles(lifecycles: &BTreeMap<Name, Lifecycle>, log: &mut Log) {
    let mut left: BTreeSet<&Name> = lifecycles.keys().collect();
    let next = |name: &Name, left: &BTreeSet<&Name>| {
        lifecycles[name].depends_on.keys().find(|it| left.contains(it))
    };
    while let free @ [_, ..] =
        &left.iter().copied().filter(|it| next(it, &left).is_none()).collect::<Vec<_>>()[..]
    {
        left.retain(|name| !free.contains(name));
    }
    // Each service that is left waits for another that is left, so following them leads into a cycle.
    let mut path: Vec<&Name> = left.first().copied().into_iter().collect();
    while let Some(name) = path.last().and_then(|last| next(last, &left)) {
        if let Some(start) = path.iter().position(|it| *it == name) {
            let cycle: Vec<&str> =
                path[start..].iter().chain([&name]).map(|it| it.as_str()).collect();
            let (line, at) = &lifecycles[name].at;
            let what = format!("'depends_on' forms a cycle: {}", cycle.join(" -> "));
            return log.refuse(*line, at, what, "remove one of these dependencies");
        }
        path.push(name);
    }
}
