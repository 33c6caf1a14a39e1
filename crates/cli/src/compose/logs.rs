//! `flocker compose logs`, and the output of an attached `up`: every line of every replica.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::io::{self, IsTerminal as _};
use std::time::{Duration, UNIX_EPOCH};

use flocker_api::ErrorCode;
use flocker_api::attach::{Said, hear};
use flocker_base::{Clock as _, Name, ServiceId, SystemClock};
use flocker_model::exec::LogQuery;
use flocker_protocol::control::NodeTask;
use flocker_protocol::session::{Request, broken};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;

use super::args::Logs;
use super::project::{POLL_INTERVAL, Project, Replica};
use super::start::{Began, own_exit};
use super::{Compose, usage, warn};
use crate::args::services::Tail;
use crate::commands::projects::session;
use crate::commands::services::gone;
use crate::output::{self, Ended};
use crate::render::Harmless;
use crate::render::values::clean;

/// A longer line is printed in pieces.
const MAX_LINE: usize = 1 << 20;
/// The time between two looks for new containers. The logs of exited ones are over when silent for this long.
const FOLLOW_INTERVAL: Duration = POLL_INTERVAL.saturating_mul(3);
/// After the end, lines that still arrive are printed for at most this many intervals.
const MAX_LAST_INTERVALS: u32 = 20;

#[derive(Default)]
pub(super) struct Layout {
    pub(super) prefix: bool,
    pub(super) timestamps: bool,
    pub(super) since: Option<Began>,
    /// A time in the form that the lines begin with, which sorts as text.
    pub(super) until: Option<String>,
    pub(super) index: Option<usize>,
}

impl Layout {
    /// Appends a line that begins with its time.
    pub(super) fn append(&self, prefix: &str, line: &[u8], to: &mut Vec<u8>) {
        let length = "2000-01-01T00:00:00.000000000Z ".len();
        let parts = line.split_at_checked(length).filter(|(time, _)| time.ends_with(b"Z "));
        let (time, text) = parts.unwrap_or((&[], line));
        if self.until.as_ref().is_none_or(|until| time < until.as_bytes()) {
            to.extend_from_slice(prefix.as_bytes());
            to.extend_from_slice(if self.timestamps { line } else { text });
            to.extend((!line.ends_with(b"\n")).then_some(b'\n'));
        }
    }
}

pub(super) async fn run(compose: &Compose, args: &Logs) -> Result<(), Ended> {
    let project = Project::open(compose).await?;
    let (chosen, lines) = (project.select(&args.services)?, &args.lines);
    let tail = if let Some(Tail::Lines(count)) = lines.tail { Some(count) } else { None };
    let query = LogQuery { tail, since: lines.since, follow: lines.follow };
    let now = Duration::from_millis(SystemClock.wall().as_millis());
    let until = args.until.map(|age| UNIX_EPOCH + now.saturating_sub(age));
    let layout = Layout {
        prefix: !args.no_log_prefix,
        timestamps: lines.timestamps,
        since: None,
        until: until.map(|time| humantime::format_rfc3339_nanos(time).to_string()),
        index: args.index.map(usize::from),
    };
    let printing = async {
        if query.follow {
            return follow(&project, &chosen, query, &layout, &|all| {
                all.iter().all(Replica::has_ended)
            })
            .await;
        }
        let found = project.survey(true).await?;
        found
            .silent
            .iter()
            .for_each(|node| warn(&format!("the logs of {node} are missing: it did not answer")));
        let sources = sources(&project, &project.replicas(&found, &chosen), &layout);
        if let Some(index) = layout.index.filter(|_| sources.is_empty()) {
            return Err(usage(format!("there is no replica {index}")).into());
        }
        // A log that cannot be read does not hide the others.
        let mut outcome = Ok(());
        for source in sources {
            outcome = outcome.and(print(compose, source, query, &layout, &Cell::default()).await);
        }
        outcome
    };
    tokio::select! {
        _ = tokio::signal::ctrl_c() => Err(Ended::Code(ErrorCode::Interrupted.exit_code())),
        outcome = Box::pin(printing) => outcome,
    }
}

struct Source {
    service: Name,
    /// Without one, the agent finds the service's last log.
    instance: Option<(Name, ServiceId)>,
    prefix: String,
}

fn label(project: &Project<'_>, replica: &Replica<'_>) -> String {
    let Replica { service, number, .. } = replica;
    let given = project
        .files
        .as_ref()
        .and_then(|files| files.service(&service.written)["container_name"].as_str());
    given.map_or_else(|| format!("{}-{number}", service.written), str::to_owned)
}

fn sources(project: &Project<'_>, replicas: &[Replica<'_>], layout: &Layout) -> Vec<Source> {
    let shown = replicas.iter().filter(|own| {
        let has_log = own.container.is_some() || own.number == own.service.offset + 1;
        has_log && !own.is_one_off() && layout.index.is_none_or(|index| index == own.number)
    });
    let width = shown.clone().map(|own| label(project, own).len()).max().unwrap_or(0);
    let source = |own: &Replica<'_>| Source {
        service: own.service.name.clone(),
        instance: own.container.map(|own| (own.node.clone(), own.id)),
        prefix: if layout.prefix {
            format!("{:width$}  | ", label(project, own))
        } else {
            String::new()
        },
    };
    shown.map(source).collect()
}

/// Follows the logs, also those of containers that appear later on any node, until `has_ended`.
pub(super) async fn follow(
    project: &Project<'_>,
    services: &[Name],
    query: LogQuery,
    layout: &Layout,
    has_ended: &dyn Fn(&[Replica<'_>]) -> bool,
) -> Result<(), Ended> {
    let (mut began, is_active) = (layout.since.unwrap_or_else(Began::now), Cell::new(false));
    let (mut streams, mut known, mut exited) =
        (FuturesUnordered::new(), BTreeSet::new(), BTreeSet::new());
    let (mut is_first, mut last_intervals) = (layout.since.is_none(), 0);
    let (context, mut surveyed) = (&project.compose.context, began);
    loop {
        let is_new =
            |source: &Source| source.instance.as_ref().is_some_and(|own| !known.contains(own));
        let surveying = async {
            let found = project.survey_uninterrupted(false).await?;
            let has_new =
                sources(project, &project.replicas(&found, services), layout).iter().any(is_new);
            if has_new { project.survey_uninterrupted(true).await } else { Ok(found) }
        };
        let used = context.remote();
        let found = match surveying.await {
            Ok(found) => found,
            Err(error) => {
                context.fail_over(used, error).await?;
                // The streams came through the node that is lost.
                (streams, known, began) = (FuturesUnordered::new(), BTreeSet::new(), surveyed);
                continue;
            }
        };
        surveyed = Began::now();
        let replicas = project.replicas(&found, services);
        let is_over = has_ended(&replicas);
        for source in sources(project, &replicas, layout) {
            if source.instance.clone().map_or(is_first, |own| known.insert(own)) {
                let later = LogQuery { tail: None, since: Some(began.elapsed()), follow: true };
                let query = if is_first {
                    LogQuery { follow: source.instance.is_some(), ..query }
                } else {
                    later
                };
                streams.push(print(project.compose, source, query, layout, &is_active));
            }
        }
        let mut pause = Box::pin(tokio::time::sleep(FOLLOW_INTERVAL));
        loop {
            tokio::select! {
                () = &mut pause => break,
                Some(ended) = streams.next() => match ended {
                    Err(Ended::Failed(error)) => warn(&format!("a log has broken off: {}", error.message)),
                    other => other?,
                },
            }
        }
        for own in replicas.iter().filter(|own| own.has_ended()) {
            let code = own.container.and_then(|own| own_exit(own, began.elapsed()));
            if let Some(code) = code.filter(|_| exited.insert(label(project, own))) {
                output::result(&format!("{} exited with code {code}\n", label(project, own)))?;
            }
        }
        (is_first, last_intervals) = (false, last_intervals + u32::from(is_over));
        if (!is_active.take() || last_intervals >= MAX_LAST_INTERVALS) && is_over {
            return Ok(());
        }
    }
}

async fn print(
    compose: &Compose,
    Source { service, instance, prefix }: Source,
    query: LogQuery,
    layout: &Layout,
    is_active: &Cell<bool>,
) -> Result<(), Ended> {
    let request = match instance {
        Some((node, id)) => Request::OnNode { node, task: NodeTask::Log(id, query) },
        None => Request::Log { service: service.clone(), node: None, query },
    };
    let mut stream = session::open(&compose.context, &request).await?;
    let (mut terminal, mut line) = (io::stdout().is_terminal().then(Harmless::default), Vec::new());
    loop {
        let (said, mut text) =
            (hear::<Said>(&mut stream).await.map_err(broken)?.ok_or_else(gone)?, Vec::new());
        match &said {
            Said::Out(bytes) | Said::Err(bytes) => {
                for piece in bytes.split_inclusive(|byte| *byte == b'\n') {
                    line.extend_from_slice(piece);
                    if piece.ends_with(b"\n") || line.len() >= MAX_LINE {
                        layout.append(&prefix, &std::mem::take(&mut line), &mut text);
                    }
                }
            }
            Said::Note(note) => output::note(&clean(note)),
            Said::Ended(_) if line.is_empty() => {}
            Said::Ended(_) => layout.append(&prefix, &line, &mut text),
            Said::Failed(why) if Said::error_of(why).code == ErrorCode::Fenced => {
                warn(&format!("no log of {service} was found"));
            }
            Said::Failed(why) => return Err(Said::error_of(why).into()),
        }
        is_active.set(true);
        output::bytes(&terminal.as_mut().map(|terminal| terminal.pass(&text)).unwrap_or(text))?;
        if matches!(said, Said::Ended(_) | Said::Failed(_)) {
            return Ok(());
        }
    }
}
