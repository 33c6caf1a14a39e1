//! A command in a service's place with input and output of its own: pipes, or a terminal. It is killed
//! when nobody takes what it says any more, and with its service.

use std::io;
use std::os::fd::OwnedFd;

use flocker_base::ServiceId;
use rustix::fs::OFlags;
use rustix::pty::OpenptFlags;
use rustix::termios::Winsize;
use tokio::io::AsyncWriteExt as _;
use tokio::net::unix::pipe;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::exec::{Beside, Ends};
use super::{Inner, ProcessEngine, Running, docker, start};
use crate::docker::attach::Console;
use crate::exec::{
    Attached, CopyEnd, END_OF_INPUT, Input, Order, Output, Overrides, QUEUE, Session, Window, hear,
};
use crate::{EngineError, launch, log, process_tree};

/// The agent's ends.
struct Ours {
    input: pipe::Sender,
    output: pipe::Receiver,
    /// A terminal has one output.
    errors: Option<pipe::Receiver>,
    terminal: Option<OwnedFd>,
}

pub(super) async fn open(
    engine: &ProcessEngine,
    service: ServiceId,
    what: &Session,
) -> Result<Attached, EngineError> {
    let inner = &engine.inner;
    let (command, begun) = match what {
        Session::Exec(order, overrides) => {
            let running = inner.in_place_of(service)?;
            (order.command.join(" "), attach(engine, &running, order, overrides).await)
        }
        Session::Copy(end) => {
            ("cp".to_owned(), copy(engine, &*inner.in_place_of(service)?, end).await)
        }
        Session::Start(launch, terminal) => {
            let (attached, console) = Console::new(*terminal);
            return start::spawn(engine, launch, Some(console)).await.map(|_| attached);
        }
        Session::Describe | Session::Signal(_) => {
            let place = inner.container_place(&*inner.running(service)?);
            let config = inner.config.docker.as_ref().ok_or(EngineError::NotHere { service })?;
            ("docker".to_owned(), docker::summary::open(&config.socket, &place, what).await)
        }
        Session::TimedLog(query) => {
            let (attached, Console { output, .. }) = Console::new(None);
            let (journal, now) = (inner.journal(service), inner.clock.wall());
            engine.carry(log::send(journal, (*query, true), now, output, |piece| {
                piece.map_or_else(|error| Output::Lost(error.to_string()), Output::Out)
            }));
            return Ok(attached);
        }
    };
    let command = flocker_base::Private::new(command);
    begun.map_err(|reason| EngineError::Command { command, reason, log: engine.log_path(service) })
}

/// Docker's own copy would write outside the guard's reach, and does not see the volume of a standby.
async fn copy(
    engine: &ProcessEngine,
    running: &Running,
    end: &CopyEnd,
) -> Result<Attached, String> {
    let container = running.record.launch.container.as_ref();
    if container.ok_or("the service has no container")?.spec.is_sandboxed() {
        return Err("the container's runtime hides its files from the node".to_owned());
    }
    let cgroup = engine.inner.container_box(&running.record).ok_or("the container has exited")?;
    let all = process_tree::enclosed(&cgroup).map_err(|error| error.to_string())?;
    let first = all.iter().min_by_key(|process| (process.start_ticks, process.pid));
    let request = (first.ok_or("the container has exited")?.pid, cgroup.path(), end);
    let request = serde_json::to_string(&request).map_err(|error| error.to_string())?;
    let order = Order { command: vec![launch::COPY.to_owned(), request], terminal: None };
    let (attached, work) = beside(&engine.inner, running, &order).await?;
    engine.carry(work);
    Ok(attached)
}

/// A plain process gets its overrides from `env`.
fn with_env(order: &Order, overrides: &Overrides) -> Result<Order, String> {
    if overrides.user.is_some() || overrides.privileged || overrides.detach {
        return Err("--user, --privileged and --detach need a container".to_owned());
    }
    let directory = overrides.directory.iter().map(|path| format!("--chdir={path}"));
    let variables = overrides.variables.iter().map(|(name, value)| format!("{name}={value}"));
    let mut command = Vec::new();
    if *overrides != Overrides::default() {
        command.push("env".to_owned());
        command.extend(directory.chain(["--".to_owned()]).chain(variables));
    }
    command.extend_from_slice(&order.command);
    Ok(Order { command, terminal: order.terminal })
}

/// Runs the command where the service is, in a container or not.
async fn attach(
    engine: &ProcessEngine,
    running: &Running,
    order: &Order,
    overrides: &Overrides,
) -> Result<Attached, String> {
    let inner = &engine.inner;
    match (&running.record.launch.container, &inner.config.docker) {
        (None, _) => {
            let (attached, work) = beside(inner, running, &with_env(order, overrides)?).await?;
            engine.carry(work);
            Ok(attached)
        }
        (Some(_), None) => Err("this node does not run containers".to_owned()),
        (Some(_), Some(config)) => {
            let place = inner.container_place(running);
            let (attached, work) =
                docker::attach::attach(&config.socket, place, order, overrides).await?;
            engine.carry(work);
            Ok(attached)
        }
    }
}

/// Runs the command beside a plain process, and answers with its ends and the work that carries what goes
/// through them.
async fn beside(
    inner: &Inner,
    running: &Running,
    order: &Order,
) -> Result<(Attached, impl Future<Output = ()> + Send + use<>), String> {
    let made = order.terminal.map_or_else(pipes, terminal);
    let (theirs, ours) = made.map_err(|e| format!("cannot set up its input and output: {e}"))?;
    let mut beside = Beside::hold_back(inner, running, &order.command, theirs)?;
    let limit = inner.config.start_limit;
    tokio::time::timeout(limit, beside.release(inner, running))
        .await
        .map_err(|_late| format!("it did not start within {limit:?}"))??;
    let (input, words) = mpsc::channel(QUEUE);
    let (said, output) = mpsc::channel(QUEUE);
    Ok((Attached { input, output }, carry(beside, ours, words, said)))
}

fn pipes() -> io::Result<(Ends, Ours)> {
    let ((their_input, input), (output, their_output)) = (io::pipe()?, io::pipe()?);
    let (errors, their_errors) = io::pipe()?;
    let input = pipe::Sender::from_owned_fd(input.into())?;
    let output = pipe::Receiver::from_owned_fd(output.into())?;
    let errors = Some(pipe::Receiver::from_owned_fd(errors.into())?);
    let theirs = Ends {
        input: Some(their_input.into()),
        output: their_output.into(),
        errors: their_errors.into(),
    };
    Ok((theirs, Ours { input, output, errors, terminal: None }))
}

fn terminal(size: Window) -> io::Result<(Ends, Ours)> {
    let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
    let ours = rustix::pty::openpt(flags)?;
    rustix::pty::grantpt(&ours)?;
    rustix::pty::unlockpt(&ours)?;
    let theirs = rustix::pty::ioctl_tiocgptpeer(&ours, flags)?;
    resize(&ours, size)?;
    rustix::fs::fcntl_setfl(&ours, OFlags::RDWR | OFlags::NONBLOCK)?;
    let input = pipe::Sender::from_owned_fd_unchecked(ours.try_clone()?)?;
    let output = pipe::Receiver::from_owned_fd_unchecked(ours.try_clone()?)?;
    let theirs = Ends {
        input: Some(theirs.try_clone()?),
        output: theirs.try_clone()?.into(),
        errors: theirs.into(),
    };
    Ok((theirs, Ours { input, output, errors: None, terminal: Some(ours) }))
}

fn resize(terminal: &OwnedFd, size: Window) -> io::Result<()> {
    let size = Winsize { ws_row: size.rows, ws_col: size.columns, ws_xpixel: 0, ws_ypixel: 0 };
    Ok(rustix::termios::tcsetwinsize(terminal, size)?)
}

/// Until it has ended, or until nobody takes what it says: then it is killed.
async fn carry(
    mut beside: Beside,
    ours: Ours,
    words: mpsc::Receiver<Input>,
    said: mpsc::Sender<Output>,
) {
    let Ours { input, output, errors, terminal } = ours;
    let over = CancellationToken::new();
    let ending = async {
        let ended = beside.ended().await;
        over.cancel();
        ended
    };
    let errors = async {
        if let Some(errors) = errors {
            hear(errors, &said, Output::Err, &over).await;
        }
    };
    let output = hear(output, &said, Output::Out, &over);
    tokio::select! {
        () = said.closed() => {}
        never = feed(input, terminal, words) => match never {},
        (ended, (), ()) = async { tokio::join!(ending, output, errors) } => {
            let last = ended.map_or_else(Output::Lost, Output::Ended);
            // Who is gone does not want to know.
            drop(said.send(last).await);
        }
    }
}

/// Passes on what is said to the command, for as long as it listens.
async fn feed(
    input: pipe::Sender,
    terminal: Option<OwnedFd>,
    mut words: mpsc::Receiver<Input>,
) -> ! {
    let mut input = Some(input);
    while let Some(word) = words.recv().await {
        let bytes = match (word, &terminal) {
            (Input::Bytes(bytes), _) => bytes,
            (Input::End, Some(_)) => vec![END_OF_INPUT].into(),
            (Input::End, None) => {
                input = None;
                continue;
            }
            (Input::Window(size), Some(terminal)) => {
                if let Err(error) = resize(terminal, size) {
                    tracing::debug!(%error, "cannot resize the terminal");
                }
                continue;
            }
            (Input::Window(_), None) => continue,
        };
        if let Some(open) = &mut input
            && open.write_all(&bytes).await.is_err()
        {
            input = None;
        }
    }
    drop(input);
    std::future::pending().await
}
