//! `flocker doctor`: collects findings about machines and their cluster. It changes nothing.

use std::fmt::Write as _;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use flocker_api::client::Client;
use flocker_api::{
    ApiError, Envelope, ErrorCode, HttpsRequest, Liveness, NodeStatus, Schema, StatusReport,
};
use flocker_base::{Clock as _, SystemClock};
use flocker_protocol::style::{Mark, Style};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

mod findings;
mod firewall;
mod machine;

use super::{Context, NOTHING_CHANGED, READING, unless_interrupted};
use crate::args::remote::Doctor;
use crate::output::{self, Ended};
use crate::remote::ssh::{self, Prompts, Session};
use crate::remote::target::Target;
use crate::remote::{self, Nodes};
use crate::render::values::clean;
use findings::{Finding, Level};

/// Time for the checks of one machine.
const MACHINE_TIMEOUT: Duration = Duration::from_secs(240);
/// Time for the nodes to probe their peers twice, and to look for a detour.
const PROBING: Duration = Duration::from_secs(11);
/// Problems on the machine are findings, not a failure of the command.
const CHECK_MACHINE: &str = r#""$1" doctor --local --json; code=$?; [ $code = 3 ] || exit $code"#;

#[derive(Debug, Default, Serialize, Deserialize)]
struct Report {
    sections: Vec<Section>,
}

/// The findings about one machine, or about the cluster.
#[derive(Debug, Serialize, Deserialize)]
struct Section {
    subject: String,
    findings: Vec<Finding>,
}

impl Schema for Report {
    const SCHEMA: &'static str = "flocker.doctor/1";
}

pub(crate) async fn run(context: &Context, args: &Doctor) -> Result<(), Ended> {
    let work = async {
        Ok(match if args.local { Target::Local } else { context.target()? } {
            Target::Remote(nodes) => of_nodes(&nodes).await,
            Target::Default | Target::Local => {
                crate::local::require_linux()?;
                of_this_machine(context, !args.local).await
            }
        })
    };
    let report = unless_interrupted(Box::pin(work), NOTHING_CHANGED).await?;
    let findings = report.sections.iter().flat_map(|section| &section.findings);
    let problems = findings.filter(|finding| finding.level == Level::Problem).count();
    if context.json() {
        output::document(report)?;
    } else if !context.quiet() {
        output::result(&text(&report, &context.style()))?;
    }
    match problems {
        0 => Ok(()),
        1 => Err(ApiError::new(ErrorCode::Degraded, "1 problem was found").into()),
        _ => {
            Err(ApiError::new(ErrorCode::Degraded, format!("{problems} problems were found"))
                .into())
        }
    }
}

async fn of_this_machine(context: &Context, with_cluster: bool) -> Report {
    let report = context.client(READING).status_report().await;
    let status = report.clone().map(|report| report.status);
    let has_backups = status.is_ok()
        && context.client(READING).backups().await.is_ok_and(|backups| backups.enabled);
    let has_https = status.is_ok()
        && context
            .client(READING)
            .https(&HttpsRequest::Status)
            .await
            .is_ok_and(|https| !https.hosts.is_empty());
    let facts = Box::pin(machine::inspect(&status, has_backups, has_https)).await;
    let findings = findings::of_machine(&facts);
    let mut sections = vec![Section { subject: "this machine".to_owned(), findings }];
    if let Some(status) = report.ok().filter(|_| with_cluster) {
        let status = after_probes(&context.client(READING), status).await;
        sections
            .push(Section { subject: "cluster".into(), findings: findings::of_cluster(&status) });
    }
    Report { sections }
}

async fn of_nodes(nodes: &Nodes) -> Report {
    let prompts = if nodes.hosts.len() == 1 { Prompts::Allowed } else { Prompts::Never };
    let check = async |host| match Session::open(host, prompts).await.map(Arc::new) {
        Ok(session) => match remote::require_member(&session).await {
            Ok(()) => (of_machine(&session).await, Some(session)),
            Err(error) => (vec![findings::of_error("agent", &error)], None),
        },
        Err(error) => (vec![findings::of_error("ssh", &error)], None),
    };
    let (mut sections, mut status) = (Vec::new(), None);
    let checked = join_all(nodes.hosts.iter().map(check)).await;
    for (host, (findings, session)) in nodes.hosts.iter().zip(checked) {
        sections.push(Section { subject: host.to_string(), findings });
        if let Some(session) = session.filter(|_| status.is_none()) {
            let client = remote::client(&session, READING);
            let is_ours =
                |seen: &StatusReport| nodes.cluster.is_none_or(|id| id == seen.status.cluster.id);
            if let Some(seen) = client.status_report().await.ok().filter(is_ours) {
                status = Some(after_probes(&client, seen).await);
            }
        }
    }
    let findings = status.as_ref().map_or_else(findings::without_cluster, findings::of_cluster);
    sections.push(Section { subject: "cluster".to_owned(), findings });
    Report { sections }
}

/// A node that shares no volume is probed only after a status request, so its result takes a second one.
async fn after_probes(client: &Client, report: StatusReport) -> StatusReport {
    let status = &report.status;
    let is_probed = |node: &NodeStatus| {
        let mut shared = status.volumes.iter().filter(|it| it.replicas.len() > 1);
        shared.any(|it| it.replicas.iter().any(|replica| replica.node == node.name))
    };
    let live = status.nodes.iter().filter(|it| it.liveness == Liveness::Live && !it.witness);
    if live.clone().count() < 2 || live.clone().all(is_probed) {
        return report;
    }
    tokio::time::sleep(PROBING).await;
    client.status_report().await.unwrap_or(report)
}

/// The findings of this `flocker` program on the machine.
async fn ask(session: &Session, program: &str) -> Result<Vec<Finding>, ApiError> {
    let words = ssh::as_root(&ssh::script(CHECK_MACHINE, &[program]));
    let text = session.run(&words, Stdio::null(), MACHINE_TIMEOUT).await?;
    let report = serde_json::from_str::<Envelope<Report>>(&text);
    let report =
        report.map_err(|cause| ApiError::internal(format!("cannot read its report: {cause}")))?;
    Ok(report.body.sections.into_iter().flat_map(|section| section.findings).collect())
}

/// Fails if this `flocker` program could not run the machine's containers.
pub(super) async fn require_containers(session: &Session, program: &str) -> Result<(), ApiError> {
    let is_obstacle = |finding: &Finding| {
        finding.level == Level::Problem && ["docker", "network"].contains(&finding.check.as_str())
    };
    match ask(session, program).await?.into_iter().find(is_obstacle) {
        Some(Finding { text, fix, .. }) => {
            Err(ApiError::new(ErrorCode::Degraded, text).hint(fix.unwrap_or_default()))
        }
        None => Ok(()),
    }
}

async fn of_machine(session: &Session) -> Vec<Finding> {
    let mut found = ask(session, "flocker")
        .await
        .unwrap_or_else(|error| vec![findings::of_error("agent", &error)]);
    let before = SystemClock.wall().as_millis();
    let theirs = session.run(&["date", "+%s%3N"], Stdio::null(), READING).await;
    if let Some(theirs) = theirs.ok().and_then(|text| text.trim().parse().ok()) {
        found.push(findings::of_clock(before, theirs, SystemClock.wall().as_millis()));
    }
    found
}

fn text(report: &Report, style: &Style) -> String {
    let mut text = String::new();
    for Section { subject, findings } in &report.sections {
        let gap = if text.is_empty() { "" } else { "\n" };
        let _ = writeln!(text, "{gap}{}", style.heading(&clean(subject)));
        for finding in findings {
            let (mark, word) = match finding.level {
                Level::Ok => (Mark::Good, "ok"),
                Level::Warning => (Mark::Partly, "warning"),
                Level::Problem => (Mark::Down, "problem"),
            };
            let (check, said) = (clean(&finding.check), clean(&finding.text));
            let _ = writeln!(text, "  {} {word:<7}  {check:<8}  {said}", style.mark(mark));
            if let Some(fix) = &finding.fix {
                let _ = writeln!(text, "      {} {}", style.arrow(), clean(fix));
            }
        }
    }
    style.paint(text)
}
