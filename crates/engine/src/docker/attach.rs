//! The input and output of a command in a running container, or of a new container. A command is killed when
//! nobody takes its output any more, and with its container.

use std::path::Path;

use bollard::Docker as Client;
use bollard::container::LogOutput;
use bollard::exec::{ResizeExecOptions, StartExecOptions, StartExecResults};
use bollard::models::ExecConfig;
use bollard::query_parameters::ResizeContainerTTYOptions;
use futures_util::StreamExt as _;
use tokio::io::AsyncWriteExt as _;
use tokio::sync::mpsc;

use super::exec::{container, kill};
use super::{Place, connect, shim, words};
use crate::Ended;
use crate::exec::{Attached, END_OF_INPUT, Input, Order, Output, Overrides, QUEUE, Window};

/// The engine's side of an [`Attached`].
pub(crate) struct Console {
    terminal: Option<Window>,
    input: mpsc::Receiver<Input>,
    pub(crate) output: mpsc::Sender<Output>,
}

/// A command or a container, by Docker's id.
#[derive(Clone)]
struct Target {
    client: Client,
    id: String,
    is_container: bool,
}

/// Runs the command, and answers with its ends and the work that carries what goes through them.
pub(crate) async fn attach(
    socket: &Path,
    place: Place,
    order: &Order,
    overrides: &Overrides,
) -> Result<(Attached, impl Future<Output = ()> + Send + use<>), String> {
    let client = connect(socket).await?;
    let container = container(&client, socket, &place).await?;
    let (tty, detach) = (order.terminal.is_some(), overrides.detach);
    let config = ExecConfig {
        cmd: Some(order.command.clone()),
        attach_stdin: Some(!detach),
        attach_stdout: Some(!detach),
        attach_stderr: Some(!detach),
        tty: Some(tty),
        user: overrides.user.clone(),
        working_dir: overrides.directory.clone(),
        env: Some(
            overrides.variables.iter().map(|(name, value)| format!("{name}={value}")).collect(),
        ),
        privileged: Some(overrides.privileged),
        ..ExecConfig::default()
    };
    let id = client.create_exec(&container, config).await.map_err(|error| words(&error))?.id;
    let options = StartExecOptions { detach, tty, output_capacity: None };
    let started = client.start_exec(&id, Some(options)).await.map_err(|error| words(&error))?;
    let command = Target { client, id, is_container: false };
    command.resize(order.terminal).await;
    let (attached, mut console) = Console::new(order.terminal);
    let work = async move {
        let StartExecResults::Attached { output, input } = started else {
            return drop(console.output.send(Output::Ended(Ended::Code(0))).await);
        };
        if console.carry(&command, (output, input)).await {
            drop(console.output.send(command.ended().await).await);
        } else {
            kill(&command.client, &command.id, &place).await;
        }
    };
    Ok((attached, work))
}

impl Console {
    pub(crate) fn new(terminal: Option<Window>) -> (Attached, Self) {
        let ((to_it, input), (output, from_it)) = (mpsc::channel(QUEUE), mpsc::channel(QUEUE));
        (Attached { input: to_it, output: from_it }, Self { terminal, input, output })
    }

    /// Attaches to a container that has not started. Returns the work that sizes its terminal once it has, and
    /// the work that carries its input and output.
    pub(crate) async fn attach(
        mut self,
        socket: &Path,
        id: String,
    ) -> Result<
        (impl Future<Output = ()> + Send + use<>, impl Future<Output = ()> + Send + use<>),
        String,
    > {
        let client = connect(socket).await?;
        let streams = shim::hear(&client, &id, true).await.map_err(|error| words(&error))?;
        let target = Target { client, id, is_container: true };
        let (sized, size) = (target.clone(), self.terminal);
        let work = async move {
            self.carry(&target, streams).await;
        };
        Ok((async move { sized.resize(size).await }, work))
    }

    /// Returns whether the output was delivered to its end.
    async fn carry(
        &mut self,
        target: &Target,
        (mut from, to): (shim::Output, shim::Input),
    ) -> bool {
        let Self { terminal, input, output } = self;
        let delivering = async {
            while let Some(piece) = from.next().await {
                let piece = match piece {
                    Ok(LogOutput::StdErr { message }) => Output::Err(message),
                    Ok(other) => Output::Out(other.into_bytes()),
                    // Docker resets the connection if input is left unread.
                    Err(_) => break,
                };
                if output.send(piece).await.is_err() {
                    return false;
                }
            }
            true
        };
        tokio::select! {
            is_complete = delivering => is_complete,
            () = output.closed() => false,
            never = feed(target, to, input, terminal.is_some()) => match never {},
        }
    }
}

/// Forwards input to the command, for as long as it accepts any.
async fn feed(
    target: &Target,
    mut input: shim::Input,
    heard: &mut mpsc::Receiver<Input>,
    has_terminal: bool,
) -> ! {
    let mut listens = true;
    while let Some(word) = heard.recv().await {
        let word = match word {
            // Docker closes a terminal's output together with its input.
            Input::End if has_terminal => Input::Bytes(vec![END_OF_INPUT].into()),
            other => other,
        };
        match word {
            Input::Bytes(bytes) if listens => {
                let given = async {
                    input.write_all(&bytes).await?;
                    input.flush().await
                };
                listens = given.await.is_ok();
            }
            Input::Bytes(_) => {}
            Input::End => {
                // This fails if the command has already ended.
                drop(input.shutdown().await);
                listens = false;
            }
            Input::Window(size) => target.resize(Some(size)).await,
        }
    }
    std::future::pending().await
}

impl Target {
    async fn resize(&self, size: Option<Window>) {
        let Some(Window { rows, columns }) = size else { return };
        let resized = if self.is_container {
            let options = ResizeContainerTTYOptions { h: rows.into(), w: columns.into() };
            self.client.resize_container_tty(&self.id, options).await
        } else {
            let options = ResizeExecOptions { height: rows, width: columns };
            self.client.resize_exec(&self.id, options).await
        };
        if let Err(error) = resized {
            tracing::debug!(error = words(&error), "cannot resize the terminal");
        }
    }

    async fn ended(&self) -> Output {
        match self.client.inspect_exec(&self.id).await {
            Ok(found) => match found.exit_code.and_then(|code| i32::try_from(code).ok()) {
                Some(code) => Output::Ended(Ended::Code(code)),
                None => Output::Ended(Ended::Unknown),
            },
            Err(error) => Output::Lost(words(&error)),
        }
    }
}
