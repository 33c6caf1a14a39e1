//! Projects, their containers, and their scheduled jobs.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use flocker_api::{ProjectNames, ServiceState, ServiceStatus};
use flocker_base::Name;
use flocker_documents::isolation::{Isolated, Restrictions};
use flocker_protocol::session::{Container, Definition, Inventory, Job};
use flocker_protocol::style::{Mark, Style};
use serde::Serialize;

use super::tables::{finish, lines, plain};
use super::values::{clean, of_service, of_status, span, time};

/// A line of `flocker ls`.
#[derive(Serialize)]
pub(crate) struct Summary {
    name: Name,
    /// How many services are in each state.
    services: BTreeMap<&'static str, usize>,
    directory: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    isolation: Option<Restrictions>,
}

impl Summary {
    pub(crate) fn new(
        project: &ProjectNames,
        states: impl Iterator<Item = ServiceState>,
        copies: &[Isolated],
    ) -> Self {
        let mut services = BTreeMap::new();
        states.for_each(|state| *services.entry(of_service(state).1).or_default() += 1);
        let copy = copies.iter().find(|copy| copy.project.as_ref() == Some(&project.name));
        let isolation = copy.map(|copy| copy.restrictions);
        Self {
            name: project.name.clone(),
            services,
            directory: project.directory.clone(),
            isolation,
        }
    }
}

fn cell(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| clean(&value.to_string()))
}

pub(crate) fn projects(projects: &[Summary], style: &Style) -> String {
    let mut table = plain();
    table.set_header(["NAME", "STATUS", "DIRECTORY"]);
    for Summary { name, services, directory, isolation } in projects {
        let counts: Vec<_> =
            services.iter().map(|(state, count)| format!("{state}({count})")).collect();
        let mut status = if counts.is_empty() { "down".to_owned() } else { counts.join(", ") };
        status.extend(isolation.map(|restrictions| format!("; {restrictions}")));
        table.add_row([name.to_string(), status, cell(directory.as_ref())]);
    }
    finish(&table, style)
}

/// A line for each container, and for each service that has none.
pub(crate) fn ps(services: &[ServiceStatus], inventory: &Inventory, style: &Style) -> String {
    let (mut table, unknown) = (plain(), Definition::default());
    let header = [
        "SERVICE", "STATE", "NODE", "IMAGE", "HEALTH", "AGE", "RESTARTS", "PORTS", "VOLUME", "PID",
        "ID",
    ];
    let columns = header.len() - if style.wide { 0 } else { 3 };
    table.set_header(header.into_iter().take(columns));
    for service in services {
        let definition = inventory.definitions.get(&service.name).unwrap_or(&unknown);
        let own = inventory.containers.iter().filter(|one| one.service == service.name);
        let absent = own.clone().all(|one| one.one_off).then_some(None);
        for container in absent.into_iter().chain(own.map(Some)) {
            let is_one_off = container.is_some_and(|one| one.one_off);
            let instance = container.and_then(|one| {
                service
                    .instances
                    .iter()
                    .find(|own| own.node == one.node && own.pid == Some(one.pid))
            });
            let (mark, state) = match instance.map_or(service.state, |own| own.state) {
                _ if is_one_off => (Mark::Good, "one-off"),
                ServiceState::Completed if definition.job.as_ref().is_some_and(|job| job.off) => {
                    (Mark::Partly, "schedule off")
                }
                ServiceState::Completed if definition.job.is_some() => (Mark::Good, "scheduled"),
                ServiceState::Completed if definition.on_demand => (Mark::Good, "on demand"),
                ServiceState::Stopped if instance.is_none() => of_status(service),
                state => of_service(state),
            };
            let role = if definition.primary && !is_one_off { ", primary" } else { "" };
            let isolated = if definition.isolation.network { ", isolated" } else { "" };
            let row = [
                service.name.to_string(),
                format!("{} {state}{role}{isolated}", style.mark(mark)),
                cell(container.map(|one| &one.node).or(service.node.as_ref())),
                cell(definition.image.as_ref()),
                cell(container.and_then(|one| one.health.as_ref())),
                cell(container.map(|one| span(one.age_ms))),
                cell(container.map(|one| one.restarts)),
                cell(
                    (!is_one_off && !definition.ports.is_empty())
                        .then(|| definition.ports.join(", ")),
                ),
                cell(service.volume.as_ref()),
                cell(container.map(|one| one.pid)),
                service.id.to_string(),
            ];
            table.add_row(row.into_iter().take(columns));
        }
    }
    finish(&table, style)
}

pub(crate) fn top(containers: &[Container], style: &Style) -> String {
    let mut table = plain();
    table.set_header(["SERVICE", "NODE", "UID", "PID", "PPID", "TIME", "COMMAND"]);
    for Container { service, node, processes, .. } in containers {
        for process in processes {
            let [uid, pid, parent] =
                [process.uid, process.pid, process.parent].map(|id| id.to_string());
            let (cpu, command) = (span(process.cpu_ms), clean(&process.command));
            table.add_row([service.to_string(), node.to_string(), uid, pid, parent, cpu, command]);
        }
    }
    finish(&table, style)
}

pub(crate) fn isolation(copies: &[Isolated]) -> String {
    if copies.is_empty() {
        return "no restrictions\n".to_owned();
    }
    let line = |Isolated { project, restrictions }: &Isolated| {
        let name = project.as_ref().map_or("services without a project", Name::as_str);
        format!("{name}: {restrictions}\n")
    };
    copies.iter().map(line).collect()
}

pub(crate) fn jobs(jobs: &BTreeMap<Name, Job>) -> String {
    if jobs.is_empty() {
        return "no service has 'schedule' in its 'x-flocker'\n".to_owned();
    }
    let mut text = String::new();
    for (name, Job { schedule, off, next, runs }) in jobs {
        let idle =
            if *off { "off in this copy: see 'flocker isolation --help'" } else { "stopped" };
        let next = next.map_or_else(|| idle.to_owned(), |next| format!("next at {}", time(next)));
        let _ = writeln!(text, "{name}  '{}'  {next}", clean(schedule));
        let mut table = plain();
        table.set_header(["SCHEDULED", "STARTED", "NODE", "TOOK", "RESULT"]);
        for run in runs {
            let scheduled = time(run.scheduled) + if run.merged { " and later" } else { "" };
            let (took, result) = (cell(run.duration_ms.map(span)), clean(&run.result()));
            table.add_row([scheduled, time(run.started), run.node.to_string(), took, result]);
        }
        text.extend((!runs.is_empty()).then(|| lines(&table, "  ")));
    }
    text
}
