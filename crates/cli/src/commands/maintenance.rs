//! `flocker maintenance`.

use flocker_api::maintenance::{MaintenanceRequest, ProjectMaintenance};
use flocker_api::{ApiError, ErrorCode};
use flocker_base::{Name, settings_file};

use super::dns::{given_list, read_secret};
use super::{CHANGING, Context, MAY_GO_ON, NOTHING_CHANGED, READING, unless_interrupted};
use crate::args::maintenance::{Maintenance, Page};
use crate::output::{self, Ended};
use crate::render::values::{self, clean};

const DEFAULT_RETRY_AFTER_SECONDS: u32 = 300;

pub(crate) async fn run(context: &Context, command: Maintenance) -> Result<(), Ended> {
    let request = match command {
        Maintenance::On { message, allow, retry_after, page } => {
            let page = read(&page)?;
            let project = context.project().await?.0;
            let retry_after_seconds = match retry_after {
                Some(time) => time.as_secs().try_into().unwrap_or(u32::MAX),
                None => present_retry_after(context, &project).await?,
            };
            let allow = given_list(&allow);
            MaintenanceRequest::On { project, message, allow, retry_after_seconds, page }
        }
        Maintenance::Off { page } => {
            MaintenanceRequest::Off { page: read(&page)?, project: context.project().await?.0 }
        }
        Maintenance::Ls => MaintenanceRequest::List,
    };
    let client = context.client(CHANGING);
    let mut status = unless_interrupted(client.maintenance(&request), MAY_GO_ON).await?;
    if context.json() {
        return output::document(status);
    }
    for warning in &status.warnings {
        output::note(&format!("warning: {}", clean(warning)));
    }
    let text: String = match request {
        MaintenanceRequest::List if context.quiet() => {
            status.projects.iter().map(|own| format!("{}\n", own.project)).collect()
        }
        _ if context.quiet() => String::new(),
        MaintenanceRequest::List if status.projects.is_empty() => {
            "no project is in maintenance\n".to_owned()
        }
        MaintenanceRequest::List => status.projects.iter().map(line).collect(),
        MaintenanceRequest::On { project, .. } | MaintenanceRequest::Off { project, .. } => {
            status.projects.retain(|own| own.project == project);
            line(&status.projects.pop().unwrap_or_else(|| ProjectMaintenance::new(project)))
        }
    };
    output::result(&text)
}

async fn present_retry_after(context: &Context, project: &Name) -> Result<u32, Ended> {
    let client = context.client(READING);
    let all =
        unless_interrupted(client.maintenance(&MaintenanceRequest::List), NOTHING_CHANGED).await?;
    let own = all.projects.iter().find(|own| own.project == *project);
    Ok(own.and_then(|own| own.retry_after_seconds).unwrap_or(DEFAULT_RETRY_AFTER_SECONDS))
}

/// The page as the request has it.
fn read(choice: &Page) -> Result<Option<String>, ApiError> {
    let Some(path) = &choice.page else { return Ok(choice.no_page.then(String::new)) };
    let text = settings_file::text(read_secret(path)?.bytes());
    let problem = if text.trim().is_empty() {
        "is empty"
    } else if text.contains(['\0', char::REPLACEMENT_CHARACTER]) {
        "is not text in UTF-8"
    } else {
        return Ok(Some(text));
    };
    Err(ApiError::new(ErrorCode::Usage, format!("the page {} {problem}", path.display())))
}

fn line(own: &ProjectMaintenance) -> String {
    let project = &own.project;
    let Some(since) = own.since else {
        let page =
            if own.has_own_page { "; its own page is shown while a service is down" } else { "" };
        return format!("project {project} is not in maintenance{page}\n");
    };
    let mut parts =
        vec![format!("project {project} is in maintenance since {}", values::time(since))];
    parts.extend(own.has_own_page.then(|| "with its own page".to_owned()));
    parts.extend((!own.allow.is_empty()).then(|| format!("except for {}", own.allow.join(" "))));
    format!("{}\n", clean(&parts.join(", ")))
}
