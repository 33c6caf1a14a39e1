//! Describes a running container as Docker lists it, and passes it a user's signal.

use std::collections::HashMap;
use std::path::Path;

use bollard::Docker as Client;
use bollard::query_parameters::{
    InspectContainerOptions, KillContainerOptions, ListContainersOptions,
};
use serde_json::json;

use super::attach::Console;
use super::{DEFAULT_INSPECTION, Place, exec, init_stub, no_docker, words};
use crate::exec::{Attached, Output, Session};
use crate::server::Invocation;

const TIMEOUT_SECONDS: u64 = 10;

/// Serves [`Session::Describe`] and [`Session::Signal`].
pub(crate) async fn open(socket: &Path, place: &Place, what: &Session) -> Result<Attached, String> {
    let client = super::connect_for(socket, TIMEOUT_SECONDS).await?;
    let id = exec::container(&client, socket, place).await?;
    let (attached, console) = Console::new(None);
    if let Session::Signal(signal) = what {
        let options = KillContainerOptions { signal: signal.clone() };
        client.kill_container(&id, Some(options)).await.map_err(|error| words(&error))?;
    } else {
        let summary = describe(&client, id).await.map_err(|error| no_docker(socket, &error))?;
        drop(console.output.try_send(Output::Out(summary.into())));
    }
    Ok(attached)
}

/// How the container was started, with what its image adds.
pub(crate) async fn invocation(socket: &Path, place: &Place) -> Option<Invocation> {
    let client = super::connect_for(socket, TIMEOUT_SECONDS).await.ok()?;
    let id = exec::container(&client, socket, place).await.ok()?;
    let found = client.inspect_container(&id, None::<InspectContainerOptions>).await.ok()?;
    let variables = found.config.and_then(|config| config.env).unwrap_or_default();
    let variables = variables.iter().filter_map(|line| line.split_once('='));
    Some(Invocation {
        command: found.path.into_iter().chain(found.args.unwrap_or_default()).collect(),
        environment: variables.map(|(name, value)| (name.to_owned(), value.to_owned())).collect(),
        mounts: found.mounts.into_iter().flatten().filter_map(|mount| mount.destination).collect(),
    })
}

async fn describe(client: &Client, id: String) -> Result<String, bollard::errors::Error> {
    let filters = Some(HashMap::from([("id".to_owned(), vec![id])]));
    let options = ListContainersOptions { all: true, filters, ..Default::default() };
    let listed = client.list_containers(Some(options)).await?.pop().unwrap_or_default();
    let image = client
        .inspect_image(listed.image_id.as_deref().unwrap_or_default(), DEFAULT_INSPECTION)
        .await;
    let image = image.unwrap_or_default();
    let summary = json!({
        "id": listed.id,
        "name": listed.names.iter().flatten().next().map(|name| name.trim_start_matches('/')),
        "command": own_command(client, listed.id.as_deref()).await.or(listed.command),
        "labels": listed.labels,
        "image": listed.image_id,
        "image_bytes": image.size,
        "image_created": image.created,
        "architecture": image.architecture,
    });
    Ok(summary.to_string())
}

/// The command that Docker would list without the stub in front of it. `None` if there is no stub.
async fn own_command(client: &Client, id: Option<&str>) -> Option<String> {
    let config =
        client.inspect_container(id?, None::<InspectContainerOptions>).await.ok()?.config?;
    let quoted = |(index, word): (usize, &String)| {
        if index > 0 && word.contains(' ') { format!("'{word}'") } else { word.clone() }
    };
    Some(
        Vec::from_iter(init_stub::wrapped_command(&config)?.iter().enumerate().map(quoted))
            .join(" "),
    )
}
