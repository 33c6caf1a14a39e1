//! `flocker ls`, `ps`, `top` and `jobs`.

use std::collections::BTreeMap;

use flocker_api::{ErrorCode, Schema, ServiceList, ServiceStatus};
use flocker_base::Name;
use flocker_protocol::session::{Inventory, Job};
use serde::Serialize;

use super::session::inspect;
use super::{names_of, selected};
use crate::args::projects::Ps;
use crate::commands::{self, Context, NOTHING_CHANGED, READING, list_services, unless_interrupted};
use crate::names::{Kind, Spelled, belongs_to};
use crate::output::{self, Ended};
use crate::render::projects as render;
use crate::render::projects::Summary;

#[derive(Serialize)]
struct Projects {
    projects: Vec<Summary>,
}

impl Schema for Projects {
    const SCHEMA: &'static str = "flocker.project-summaries/1";
}

#[derive(Serialize)]
struct Services {
    services: Vec<ServiceStatus>,
    #[serde(flatten)]
    inventory: Inventory,
}

impl Schema for Services {
    const SCHEMA: &'static str = ServiceList::SCHEMA;
}

#[derive(Serialize)]
pub(crate) struct Jobs {
    jobs: BTreeMap<Name, Job>,
}

impl Jobs {
    pub(crate) fn of(inventory: Inventory) -> Self {
        let definitions = inventory.definitions.into_iter();
        Self { jobs: definitions.filter_map(|(name, own)| Some((name, own.job?))).collect() }
    }
}

impl Schema for Jobs {
    const SCHEMA: &'static str = "flocker.jobs/1";
}

pub(super) async fn ls(context: &Context) -> Result<(), Ended> {
    context.require_no_project()?;
    let all = context.names().await?;
    let list = unless_interrupted(context.client(READING).services(), NOTHING_CHANGED).await?;
    // An older agent cannot answer, and has no isolated copies.
    let copies = match commands::isolation::list(context).await {
        Err(error) if error.code == ErrorCode::Interrupted => return Err(error.into()),
        answer => answer.unwrap_or_default(),
    };
    let summaries = all.projects.iter().map(|project| {
        let own = list
            .services
            .iter()
            .filter(|one| belongs_to(&all, &project.name, Kind::Service, one.name.as_str()));
        Summary::new(project, own.map(|service| service.state), &copies)
    });
    if context.json() {
        output::document(Projects { projects: summaries.collect() })
    } else if context.quiet() {
        output::result(&commands::names(all.projects.iter().map(|project| &project.name)))
    } else {
        output::result(&render::projects(&summaries.collect::<Vec<_>>(), &context.style()))
    }
}

pub(super) async fn ps(context: &Context, args: &Ps) -> Result<(), Ended> {
    let services = selected(context, &args.selected.names).await?;
    if (context.quiet() || args.services) && !context.json() {
        return output::result(&commands::names(names_of(&services).iter()));
    }
    match inspect(context, names_of(&services), false).await {
        Ok(inventory) if context.json() => output::document(Services { services, inventory }),
        Ok(inventory) => output::result(&render::ps(&services, &inventory, &context.style())),
        // The agent is too old, or the token may only read.
        Err(error) if matches!(error.code, ErrorCode::Usage | ErrorCode::NotPermitted) => {
            list_services(context, ServiceList { services })
        }
        Err(error) => Err(error.into()),
    }
}

pub(super) async fn top(context: &Context, asked: &[Spelled]) -> Result<(), Ended> {
    let services = selected(context, asked).await?;
    let inventory = inspect(context, names_of(&services), true).await?;
    if context.json() {
        return output::document(Services { services, inventory });
    }
    for node in &inventory.silent {
        output::note(&format!("{node} did not report its services"));
    }
    output::result(&render::top(&inventory.containers, &context.style()))
}

pub(super) async fn jobs(context: &Context, asked: &[Spelled]) -> Result<(), Ended> {
    let mut names = Vec::new();
    for spelled in asked {
        names.push(context.name_of(spelled, commands::scope::Use::Read).await?);
    }
    let all =
        if asked.is_empty() { names_of(&selected(context, &[]).await?) } else { names.clone() };
    let Jobs { jobs } = Jobs::of(inspect(context, all, false).await?);
    if let Some(other) = names.iter().find(|name| !jobs.contains_key(*name)) {
        Err(flocker_api::ApiError::not_found(format!("there is no scheduled job {other}")).into())
    } else if context.json() {
        output::document(Jobs { jobs })
    } else if context.quiet() {
        output::result(&commands::names(jobs.keys()))
    } else {
        output::result(&render::jobs(&jobs))
    }
}
