//! A command in a running container with input and output of its own. It is killed when nobody takes what it
//! says any more, and with its container.

use std::convert::Infallible;
use std::path::Path;
use std::pin::Pin;

use bollard::Docker as Client;
use bollard::container::LogOutput;
use bollard::errors::Error;
use bollard::exec::{ResizeExecOptions, StartExecOptions, StartExecResults};
use bollard::models::ExecConfig;
use futures_util::{Stream, StreamExt as _};
use tokio::io::{AsyncWrite, AsyncWriteExt as _};
use tokio::sync::mpsc;

use super::exec::{container, kill};
use super::{Place, connect, words};
use crate::Ended;
use crate::exec::{Attached, Input, Order, Output, QUEUE, Window};

type Said = Pin<Box<dyn Stream<Item = Result<LogOutput, Error>> + Send>>;

/// The command in its container.
struct Command {
    client: Client,
    id: String,
    place: Place,
}

/// Runs the command, and answers with its ends and the work that carries what goes through them.
pub(crate) async fn attach(
    socket: &Path,
    place: Place,
    order: &Order,
) -> Result<(Attached, impl Future<Output = ()> + Send + use<>), String> {
    let client = connect(socket).await?;
    let container = container(&client, socket, &place).await?;
    let tty = order.terminal.is_some();
    let config = ExecConfig {
        cmd: Some(order.command.clone()),
        attach_stdin: Some(true),
        attach_stdout: Some(true),
        attach_stderr: Some(true),
        tty: Some(tty),
        ..ExecConfig::default()
    };
    let id = client.create_exec(&container, config).await.map_err(|error| words(&error))?.id;
    let options = StartExecOptions { detach: false, tty, output_capacity: None };
    let started = client.start_exec(&id, Some(options)).await.map_err(|error| words(&error))?;
    let StartExecResults::Attached { output, input } = started else {
        return Err("Docker did not attach to the command's output".to_owned());
    };
    let command = Command { client, id, place };
    if let Some(size) = order.terminal {
        command.resize(size).await;
    }
    let (to_it, heard) = mpsc::channel(QUEUE);
    let (said, from_it) = mpsc::channel(QUEUE);
    let attached = Attached { input: to_it, output: from_it };
    Ok((attached, carry(command, (input, output), heard, said)))
}

async fn carry(
    command: Command,
    (input, mut output): (Pin<Box<dyn AsyncWrite + Send>>, Said),
    heard: mpsc::Receiver<Input>,
    said: mpsc::Sender<Output>,
) {
    let saying = async {
        while let Some(Ok(word)) = output.next().await {
            let word = match word {
                LogOutput::StdErr { message } => Output::Err(message),
                word => Output::Out(word.into_bytes()),
            };
            if said.send(word).await.is_err() {
                return;
            }
        }
        // Who is gone does not want to know.
        drop(said.send(command.ended().await).await);
    };
    let is_over = tokio::select! {
        () = saying => true,
        () = said.closed() => false,
        never = feed(&command, input, heard) => match never {},
    };
    if !is_over {
        kill(&command.client, &command.id, &command.place).await;
    }
}

/// Passes on what is said to the command, for as long as it listens.
async fn feed(
    command: &Command,
    mut input: Pin<Box<dyn AsyncWrite + Send>>,
    mut heard: mpsc::Receiver<Input>,
) -> Infallible {
    let mut listens = true;
    while let Some(word) = heard.recv().await {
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
                // One that has ended wants no more, either.
                drop(input.shutdown().await);
                listens = false;
            }
            Input::Window(size) => command.resize(size).await,
        }
    }
    std::future::pending().await
}

impl Command {
    async fn resize(&self, size: Window) {
        let options = ResizeExecOptions { height: size.rows, width: size.columns };
        if let Err(error) = self.client.resize_exec(&self.id, options).await {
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
