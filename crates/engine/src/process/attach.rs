//! A command in a service's place with input and output of its own: pipes, or a terminal. It is killed
//! when nobody takes what it says any more, and with its service.

use std::convert::Infallible;
use std::io;
use std::os::fd::OwnedFd;

use rustix::fs::OFlags;
use rustix::pty::OpenptFlags;
use rustix::termios::Winsize;
use tokio::io::AsyncWriteExt as _;
use tokio::net::unix::pipe;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::exec::{Beside, Ends};
use super::{Inner, ProcessEngine, Running, docker};
use crate::exec::{Attached, Input, Order, Output, QUEUE, Window, hear};

/// What a terminal's user types to say that there is no more.
const END_OF_INPUT: u8 = 4;

/// The agent's ends.
struct Ours {
    input: pipe::Sender,
    output: pipe::Receiver,
    /// A terminal has one output.
    errors: Option<pipe::Receiver>,
    terminal: Option<OwnedFd>,
}

/// Runs the command where the service is, in a container or not.
pub(super) async fn attach(
    engine: &ProcessEngine,
    running: &Running,
    order: &Order,
) -> Result<Attached, String> {
    let inner = &engine.inner;
    match (&running.record.launch.container, &inner.config.docker) {
        (None, _) => {
            let (attached, work) = beside(inner, running, order).await?;
            engine.carry(work);
            Ok(attached)
        }
        (Some(_), None) => Err("this node does not run containers".to_owned()),
        (Some(_), Some(config)) => {
            let place = inner.container_place(running);
            let (attached, work) = docker::attach::attach(&config.socket, place, order).await?;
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
) -> Infallible {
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
