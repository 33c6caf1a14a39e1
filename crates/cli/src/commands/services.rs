//! `flocker service`.

use std::io::{self, IsTerminal as _, Read, Write as _};
use std::time::Duration;

use bytes::Bytes;
use flocker_api::attach::{Said, hear, say};
use flocker_api::client::Client;
use flocker_api::{
    ApiError, AttachRequest, AttachTo, Duplex, ErrorCode, Schema, ServiceReply, ServiceRequest,
};
use flocker_base::Name;
use flocker_engine::beside::{Input, Window};
use flocker_engine::{LogQuery, Order};
use flocker_model::exec::Overrides;
use flocker_protocol::session::{Action, Request};
use rustix::termios::{OptionalActions, Termios};
use serde::{Deserialize, Serialize};
use tokio::io::AsyncWrite;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;

use super::projects::session;
use super::scope::Use;
use super::{Context, MAY_GO_ON, NOTHING_CHANGED, READING, unless_interrupted};
use crate::args::services::{Exec, LogLines, Logs, One, ProcessOptions, Scale, Stats, Tail};
use crate::names::Kind;
use crate::output::{self, Ended};
use crate::render::Harmless;
use crate::render::values::clean;

/// Time for a service to stop or start. The agent gives up sooner.
pub(crate) const SETTLING: Duration = Duration::from_secs(3600);
const DEFAULT_TAIL: u64 = 1000;
/// The longest line of a log that is one document.
const MAX_LINE: usize = 64 * 1024;

/// Has something done and says what is waited for meanwhile.
pub(super) async fn change(
    context: &Context,
    client: &Client,
    request: ServiceRequest,
) -> Result<(), Ended> {
    let asking = client.service(&request, context.steps());
    show_changed(context, unless_interrupted(asking, MAY_GO_ON).await?)
}

pub(super) fn show_changed(context: &Context, reply: ServiceReply) -> Result<(), Ended> {
    let ServiceReply::Changed(done) = reply else { return Err(nonsense()) };
    if context.json() {
        output::document(done)
    } else if context.quiet() {
        Ok(())
    } else {
        let containers = crate::render::containers(&done.containers);
        output::result(&format!("{containers}{}\n", clean(&done.text)))
    }
}

fn nonsense() -> Ended {
    ApiError::internal("unexpected response from the agent")
        .hint("check for a version mismatch with 'flocker version'")
        .into()
}

pub(crate) async fn restart(
    context: &Context,
    One { service }: &One,
    dry_run: bool,
) -> Result<(), Ended> {
    let request = if dry_run {
        ServiceRequest::PlanRestart { service: context.name_of(service, Use::Read).await? }
    } else {
        ServiceRequest::Restart { service: context.name_of(service, Use::Change).await? }
    };
    change(context, &context.client(SETTLING), request).await
}

pub(crate) async fn stop(context: &Context, One { service }: &One) -> Result<(), Ended> {
    let request = ServiceRequest::Stop { service: context.name_of(service, Use::Change).await? };
    change(context, &context.client(SETTLING), request).await
}

pub(crate) async fn start(context: &Context, One { service }: &One) -> Result<(), Ended> {
    let request = ServiceRequest::Start { service: context.name_of(service, Use::Change).await? };
    change(context, &context.client(SETTLING), request).await
}

pub(crate) async fn scale(context: &Context, args: &Scale) -> Result<(), Ended> {
    let service = context.name_of(&args.service, Use::Change).await?;
    let request = ServiceRequest::Scale { service, instances: args.count };
    change(context, &context.client(SETTLING), request).await
}

pub(crate) async fn show(context: &Context, One { service }: &One) -> Result<(), Ended> {
    let client = context.client(READING);
    let request = ServiceRequest::Show { service: context.name_of(service, Use::Read).await? };
    match unless_interrupted(client.service(&request, |_| {}), NOTHING_CHANGED).await? {
        ServiceReply::Details(details) if context.json() => output::document(*details),
        ServiceReply::Details(details) => {
            output::result(&crate::render::service(&details, &context.style()))
        }
        _ => Err(nonsense()),
    }
}

pub(crate) async fn stats(context: &Context, args: &Stats) -> Result<(), Ended> {
    let mut services = Vec::new();
    for service in &args.services {
        services.push(context.name_of(service, Use::Read).await?);
    }
    print_stats(context, services, "").await
}

/// `prefix` comes before the table.
pub(super) async fn print_stats(
    context: &Context,
    services: Vec<Name>,
    prefix: &str,
) -> Result<(), Ended> {
    let (client, request) = (context.client(READING), ServiceRequest::Stats { services });
    let mut reply = unless_interrupted(client.service(&request, |_| {}), NOTHING_CHANGED).await?;
    if let ServiceReply::Stats(stats) = &mut reply {
        context.retain_own(&mut stats.instances, Kind::Service, |own| own.service.as_str()).await?;
    }
    match reply {
        ServiceReply::Stats(stats) if context.json() => output::document(stats),
        ServiceReply::Stats(stats) => {
            output::result(prefix)?;
            for node in &stats.silent {
                output::note(&format!("{node} did not report its services"));
            }
            output::result(&crate::render::stats(&stats.instances, &context.style()))
        }
        _ => Err(nonsense()),
    }
}

/// A line of a log, for programs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct LogLine {
    /// The line, without its end. What is no UTF-8 is replaced.
    line: String,
    /// Among the logs of a project.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    service: Option<Name>,
}

impl Schema for LogLine {
    const SCHEMA: &'static str = "flocker.log-line/1";
}

pub(crate) async fn logs(context: &Context, args: &Logs) -> Result<(), Ended> {
    let service = context.name_of(&args.service, Use::Read).await?;
    print_log(context, (service, args.node.clone()), &args.lines, None).await
}

/// Prints a service's log. With `width`, each line follows the service's name in a column that wide.
pub(super) async fn print_log(
    context: &Context,
    (service, node): (Name, Option<Name>),
    lines: &LogLines,
    width: Option<usize>,
) -> Result<(), Ended> {
    let tail = match lines.tail {
        Some(Tail::All) => None,
        Some(Tail::Lines(lines)) => Some(lines),
        None => Some(DEFAULT_TAIL),
    };
    let cut = format!("note: these are the last {DEFAULT_TAIL} lines of {service}; see --tail all");
    let mut query = LogQuery { tail, since: lines.since, follow: lines.follow };
    let mut printer = Printer {
        json: context.json(),
        terminal: io::stdout().is_terminal().then(Harmless::default),
        prefix: width.map(|width| (service.clone(), width)),
        line: Vec::new(),
    };
    let mut heard = None;
    loop {
        let used = context.remote();
        let (service, node) = (service.clone(), node.clone());
        let opening = async {
            if lines.timestamps {
                return session::open(context, &Request::Log { service, node, query }).await;
            }
            let request = AttachRequest { service, node, to: AttachTo::Log(query) };
            Ok(Box::new(context.client(READING).attach(&request).await?) as Box<dyn Duplex>)
        };
        let printing = async {
            let stream = unless_interrupted(opening, NOTHING_CHANGED).await?;
            print_stream(stream, &mut printer, &mut heard).await
        };
        match printing.await {
            Ok(count) => {
                if lines.tail.is_none() && count >= DEFAULT_TAIL && !context.json() {
                    output::note(&cut);
                }
                return printer.end();
            }
            Err(Ended::Failed(error)) if lines.follow => {
                unless_interrupted(context.fail_over(used, error), NOTHING_CHANGED).await?;
                query = heard.map_or(query, |at| LogQuery {
                    tail: None,
                    since: Some(at.elapsed()),
                    follow: true,
                });
            }
            Err(other) => return Err(other),
        }
    }
}

/// Returns the number of lines. `heard` becomes the time of the last output.
async fn print_stream(
    mut stream: Box<dyn Duplex>,
    printer: &mut Printer,
    heard: &mut Option<tokio::time::Instant>,
) -> Result<u64, Ended> {
    let mut count = 0;
    loop {
        let hearing = async { hear::<Said>(&mut stream).await.map_err(|e| broken(&e)) };
        match unless_interrupted(hearing, NOTHING_CHANGED).await? {
            Some(Said::Out(bytes) | Said::Err(bytes)) => {
                *heard = Some(tokio::time::Instant::now());
                count += bytes.iter().filter(|byte| **byte == b'\n').count() as u64;
                printer.print(&bytes)?;
            }
            Some(Said::Note(text)) => output::note(&clean(&text)),
            Some(Said::Ended(_)) => return Ok(count),
            Some(Said::Failed(text)) => return Err(Said::error_of(&text).into()),
            None => return Err(gone().into()),
        }
    }
}

pub(super) fn broken(error: &io::Error) -> ApiError {
    ApiError::internal(format!("invalid response from the agent: {error}"))
        .hint("check for a version mismatch with 'flocker version'")
}

pub(crate) fn gone() -> ApiError {
    ApiError::new(ErrorCode::NoAgent, "the connection to the agent was lost")
        .hint("check with 'flocker status' whether the agent restarts")
}

/// Prints a log as it comes: as it is, fit for a terminal, or a document a line.
struct Printer {
    json: bool,
    terminal: Option<Harmless>,
    prefix: Option<(Name, usize)>,
    line: Vec<u8>,
}

impl Printer {
    fn print(&mut self, bytes: &[u8]) -> Result<(), Ended> {
        if !self.json && self.prefix.is_none() {
            let harmless = self.terminal.as_mut().map(|terminal| terminal.pass(bytes));
            return output::bytes(harmless.as_deref().unwrap_or(bytes));
        }
        for byte in bytes {
            if *byte != b'\n' {
                self.line.push(*byte);
            }
            if *byte == b'\n' || self.line.len() >= MAX_LINE {
                self.document()?;
            }
        }
        Ok(())
    }

    fn document(&mut self) -> Result<(), Ended> {
        let line = String::from_utf8_lossy(&std::mem::take(&mut self.line)).into_owned();
        match self.prefix.clone() {
            Some((service, width)) if !self.json => {
                let line = format!("{:width$} | {line}\n", service.as_str()).into_bytes();
                output::bytes(&self.terminal.as_mut().map(|it| it.pass(&line)).unwrap_or(line))
            }
            prefix => {
                output::document(LogLine { line, service: prefix.map(|(service, _)| service) })
            }
        }
    }

    fn end(&mut self) -> Result<(), Ended> {
        if self.line.is_empty() { Ok(()) } else { self.document() }
    }
}

pub(crate) async fn exec(context: &Context, args: &Exec) -> Result<(), Ended> {
    let (mut order, mut overrides) = order(&args.process, &args.command);
    (overrides.detach, overrides.privileged) = (args.detach, args.privileged);
    order.terminal.take_if(|_| args.detach);
    let targets = session::targets(context, &args.service, args.index, false).await?;
    let (service, container) = targets.into_iter().next().ok_or_else(nonsense)?;
    let modes = (order.terminal.is_some(), args.process.interactive && !args.detach);
    // Agents of every release serve this form.
    let stream: Box<dyn Duplex> = if overrides == Overrides::default() && container.is_none() {
        let request = AttachRequest { service, node: None, to: AttachTo::Command(order) };
        Box::new(context.client(READING).attach(&request).await?)
    } else {
        session::enter(context, (service, container), Action::Exec(order, overrides)).await?
    };
    interact(stream, modes).await
}

pub(crate) fn order(options: &ProcessOptions, command: &[String]) -> (Order, Overrides) {
    let has_terminal = io::stdin().is_terminal() && (options.tty || io::stdout().is_terminal());
    let mut overrides = Overrides::default();
    (overrides.user, overrides.directory) = (options.user.clone(), options.workdir.clone());
    let set = options.env.iter().filter_map(|(name, value)| Some((name.clone(), value.clone()?)));
    overrides.variables.extend(set);
    let terminal = (has_terminal && options.interactive && !options.no_tty).then(window);
    (Order { command: command.to_vec(), terminal }, overrides)
}

/// Connects this program's input and output to a command, and ends as that does.
pub(crate) async fn interact(
    stream: Box<dyn Duplex>,
    (has_terminal, has_input): (bool, bool),
) -> Result<(), Ended> {
    let input = if has_input { read_input(io::stdin()) } else { mpsc::channel(1).1 };
    let (mut reader, writer) = tokio::io::split(stream);
    let system = |e: io::Error| ApiError::internal(format!("cannot use this terminal: {e}"));
    let resized = signal(SignalKind::window_change()).map_err(system)?;
    let mut ended = signal(SignalKind::terminate()).map_err(system)?;
    let raw = if has_terminal { Some(Raw::enter().map_err(system)?) } else { None };
    let outcome = tokio::select! {
        outcome = listen(&mut reader) => outcome,
        () = speak(writer, input, resized, has_terminal) => Err(gone().into()),
        _ = tokio::signal::ctrl_c() => Err(Ended::Code(ErrorCode::Interrupted.exit_code())),
        _ = ended.recv() => Err(ApiError::new(ErrorCode::Interrupted, "interrupted").into()),
    };
    // Before anything else is printed.
    drop(raw);
    match outcome? {
        0 => Ok(()),
        code => Err(Ended::Code(code)),
    }
}

/// Prints what the command says, and answers its exit code.
async fn listen(reader: &mut (impl tokio::io::AsyncRead + Unpin)) -> Result<u8, Ended> {
    loop {
        match hear::<Said>(reader).await.map_err(|e| broken(&e))? {
            Some(Said::Out(bytes)) => output::bytes(&bytes)?,
            Some(Said::Err(bytes)) => {
                // Nobody who reads it is no reason to stop.
                drop(io::stderr().lock().write_all(&bytes));
            }
            Some(Said::Note(text)) => {
                // The terminal may be raw.
                output::note(&format!(
                    "{}{}",
                    clean(&text),
                    if output::has_terminal() { "\r" } else { "" }
                ));
            }
            Some(Said::Ended(code)) => return Ok(code),
            Some(Said::Failed(text)) => return Err(Said::error_of(&text).into()),
            None => return Err(gone().into()),
        }
    }
}

/// Sends what comes on the standard input, and the terminal's size when that changes. It never ends: when
/// nobody listens any more, the command has ended, and how is on its way.
async fn speak(
    mut writer: impl AsyncWrite + Unpin,
    mut input: mpsc::Receiver<Bytes>,
    mut resized: Signal,
    has_terminal: bool,
) {
    let mut is_open = true;
    loop {
        let word = tokio::select! {
            piece = input.recv(), if is_open => match piece {
                Some(bytes) => Input::Bytes(bytes),
                None => {
                    is_open = false;
                    Input::End
                }
            },
            _ = resized.recv(), if has_terminal => Input::Window(window()),
            else => break,
        };
        if say(&mut writer, &word).await.is_err() {
            break;
        }
    }
    std::future::pending::<()>().await;
}

/// An input, read by a thread that may wait for it beyond this program's last word.
pub(super) fn read_input(mut from: impl Read + Send + 'static) -> mpsc::Receiver<Bytes> {
    let (pieces, input) = mpsc::channel(4);
    let reading = std::thread::Builder::new().name("input".to_owned()).spawn(move || {
        let mut buffer = vec![0; 64 * 1024];
        while let Ok(read @ 1..) = from.read(&mut buffer) {
            if pieces.blocking_send(Bytes::copy_from_slice(&buffer[..read])).is_err() {
                return;
            }
        }
    });
    if let Err(error) = reading {
        output::note(&format!("cannot read standard input: {error}"));
    }
    input
}

/// This terminal's size.
fn window() -> Window {
    let size = rustix::termios::tcgetwinsize(io::stdout());
    let (rows, columns) = size.map_or((24, 80), |size| (size.ws_row, size.ws_col));
    Window { rows, columns }
}

/// This terminal as the command's own: keys go there as they are. Dropped, it is as it was.
struct Raw(Termios);

impl Raw {
    fn enter() -> io::Result<Self> {
        let before = rustix::termios::tcgetattr(io::stdin())?;
        let mut raw = before.clone();
        raw.make_raw();
        rustix::termios::tcsetattr(io::stdin(), OptionalActions::Now, &raw)?;
        Ok(Self(before))
    }
}

impl Drop for Raw {
    fn drop(&mut self) {
        // A terminal that is gone needs no care.
        rustix::termios::tcsetattr(io::stdin(), OptionalActions::Now, &self.0).ok();
    }
}
