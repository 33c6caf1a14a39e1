//! Gives a container the name that its agent wants, as soon as that name is free. Until then it has the unique
//! name of its start, so a name never fails a start. No container of another owner is renamed or removed.

use std::collections::HashMap;
use std::io::{self, Write as _};
use std::net::Ipv4Addr;
use std::time::Duration;

use bollard::Docker as Client;
use bollard::errors::Error;
use bollard::models::{ContainerCreateBody, ImageConfig};
use bollard::query_parameters::{CreateContainerOptions, RenameContainerOptions};
use flocker_network::runtime_file::DirectoryFile;
use tokio::time::{sleep, timeout};

use super::label::{self, compose};
use super::shim::Order;
use crate::cgroup;

/// The longest that a start waits for its replica number, and for its predecessor's name.
const START_TIMEOUT: Duration = Duration::from_millis(500);
const NUMBER_INTERVAL: Duration = Duration::from_millis(10);
/// The interval of the first attempts, while an update's old container is likely to exit.
const FAST_INTERVAL: Duration = Duration::from_millis(100);
const FAST_ATTEMPTS: u32 = 600;
const SLOW_INTERVAL: Duration = Duration::from_secs(2);

/// Creates the container, and returns its id. A standby has no data yet, and must not be found by its name.
pub(super) async fn create(
    client: &Client,
    order: &Order,
    mut body: ContainerCreateBody,
    image: &ImageConfig,
) -> Result<String, Error> {
    let labels = body.labels.get_or_insert_default();
    labels.remove(label::WANTED_NAME);
    hide_from_compose(labels, image);
    let wanted = Wanted::of(order).filter(|_| order.gate.is_none());
    if let Some(wanted) = wanted.as_ref().filter(|wanted| wanted.replica.is_some())
        && let Ok(number) = timeout(START_TIMEOUT, wanted.until_numbered()).await
    {
        labels.insert(compose::NUMBER.to_owned(), number.to_string());
    }
    let options = |name: String| {
        let platform = order.container.spec.options.platform.clone().unwrap_or_default();
        Some(CreateContainerOptions { name: Some(name), platform })
    };
    let name = wanted.and_then(|wanted| wanted.name());
    if let Some(name) = &name {
        match client.create_container(options(name.clone()), body.clone()).await {
            // A refusal that is not about the name is repeated below.
            Err(Error::DockerResponseServerError { status_code: 400 | 409, .. }) => {}
            created => return Ok(created?.id),
        }
    }
    let id = client.create_container(options(order.name()), body).await?.id;
    if let Some(name) = &name {
        // Log drivers read the name at the start.
        drop(timeout(START_TIMEOUT, claim(client, order, &id, name)).await);
    }
    Ok(id)
}

/// Renames a running container when its name becomes free, or its replica number changes. Cancel safe.
pub(super) async fn keep(client: Client, order: &Order, id: String) -> ! {
    let Some(wanted) = Wanted::of(order) else { std::future::pending::<!>().await };
    let (mut held, mut is_reported, mut attempts) = (None, false, 0_u32);
    while held.is_none() || wanted.replica.is_some() {
        if let Some(name) = wanted.name().filter(|name| held.as_ref() != Some(name)) {
            match claim(&client, order, &id, &name).await {
                Ok(Holder::This) => held = Some(name),
                Ok(Holder::Foreign) if !is_reported => {
                    is_reported = true;
                    let text = "belongs to another container; this one takes it once it is free";
                    writeln!(io::stderr(), "flocker: the name {name} {text}").ok();
                }
                // Two replicas may each want the other's name.
                Ok(Holder::Sibling) if wanted.replica.is_some() => {
                    held = None;
                    step_aside(&client, order, &id).await.ok();
                }
                Ok(_) | Err(_) => {}
            }
        }
        attempts = attempts.saturating_add(1);
        sleep(if attempts < FAST_ATTEMPTS { FAST_INTERVAL } else { SLOW_INTERVAL }).await;
    }
    std::future::pending().await
}

/// The name that a container is to have.
struct Wanted<'a> {
    pattern: &'a str,
    /// Where its number is found, if that can change.
    replica: Option<(DirectoryFile, Ipv4Addr)>,
}

impl<'a> Wanted<'a> {
    fn of(order: &'a Order) -> Option<Self> {
        let pattern = order.container.spec.options.label(label::WANTED_NAME)?;
        let network = order.network.as_ref().filter(|_| pattern.contains(label::REPLICA));
        let replica =
            network.map(|(own, _)| (DirectoryFile::new(own.directory.clone()), own.address));
        Some(Self { pattern, replica })
    }

    fn number(&self) -> Option<usize> {
        let Some((directory, address)) = &self.replica else { return Some(1) };
        directory.get().endpoint(*address).map(|endpoint| endpoint.number)
    }

    async fn until_numbered(&self) -> usize {
        loop {
            if let Some(number) = self.number() {
                return number;
            }
            sleep(NUMBER_INTERVAL).await;
        }
    }

    fn name(&self) -> Option<String> {
        Some(self.pattern.replace(label::REPLICA, &self.number()?.to_string()))
    }
}

/// The container that has a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Holder {
    This,
    /// One of this node's, whose shim runs.
    Sibling,
    /// One of this node's, whose shim has exited.
    Exited,
    Foreign,
}

impl Holder {
    /// Classifies a container other than this one.
    fn of(labels: &HashMap<String, String>, guard: &str, has_exited: fn(&str) -> bool) -> Self {
        let is_ours = labels.get(label::GUARD).is_some_and(|found| found == guard);
        match labels.get(label::START).filter(|_| is_ours) {
            Some(start) if has_exited(start) => Self::Exited,
            Some(_) => Self::Sibling,
            None => Self::Foreign,
        }
    }
}

/// Takes the name if it is free or an exited container of ours has it. Returns who has it afterwards.
async fn claim(client: &Client, order: &Order, id: &str, name: &str) -> Result<Holder, Error> {
    let found = match client.inspect_container(name, None).await {
        Ok(found) => Some(found),
        Err(Error::DockerResponseServerError { .. }) => None,
        Err(error) => return Err(error),
    };
    // Docker also reads a name such as `db` as the beginning of an id.
    if let Some(found) = found.filter(|found| found.name == Some(format!("/{name}"))) {
        let other = found.id.unwrap_or_default();
        if other == id {
            return Ok(Holder::This);
        }
        let labels = found.config.and_then(|config| config.labels).unwrap_or_default();
        let holder = Holder::of(&labels, &order.guard, |start| {
            cgroup::start_named(start).is_some_and(|start| !start.leader_stands())
        });
        let service = labels.get(label::NAME).map(String::as_str);
        if holder == Holder::Sibling && service != Some(order.launch.name.as_str()) {
            return Ok(Holder::Foreign);
        }
        if holder != Holder::Exited {
            return Ok(holder);
        }
        // It may still have files to pass on. If it has just been removed, the name is free as well.
        rename(client, &other, format!("{other:.12}_{name}")).await.ok();
    }
    rename(client, id, name.to_owned()).await.map(|()| Holder::This)
}

/// Returns to the unique name.
async fn step_aside(client: &Client, order: &Order, id: &str) -> Result<(), Error> {
    let (now, unique) = (client.inspect_container(id, None).await?.name, order.name());
    if now == Some(format!("/{unique}")) { Ok(()) } else { rename(client, id, unique).await }
}

async fn rename(client: &Client, id: &str, name: String) -> Result<(), Error> {
    client.rename_container(id, RenameContainerOptions { name }).await
}

/// Compose would recreate a container that it takes for its own, with the same mounts and without a lease.
/// Version 2 and later know theirs by the hash, and version 1 by `oneoff=False`.
fn hide_from_compose(labels: &mut HashMap<String, String>, image: &ImageConfig) {
    labels.remove(compose::CONFIG_HASH);
    labels.retain(|name, value| name != compose::ONE_OFF || value.as_str() == "True");
    // An image from `docker commit` has both, and its labels can only be overridden.
    if image.labels.as_ref().is_some_and(|labels| labels.contains_key(compose::CONFIG_HASH)) {
        labels.insert(compose::PROJECT.to_owned(), String::new());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn labels(pairs: &[(&str, &str)]) -> HashMap<String, String> {
        pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn only_our_own_exited_container_loses_its_name() {
        for (pairs, expected) in [
            ([(label::GUARD, "ours"), (label::START, "old")], Holder::Exited),
            ([(label::GUARD, "ours"), (label::START, "new")], Holder::Sibling),
            ([(label::GUARD, "other"), (label::START, "old")], Holder::Foreign),
            ([(compose::PROJECT, "shop"), (compose::SERVICE, "db")], Holder::Foreign),
        ] {
            assert_eq!(Holder::of(&labels(&pairs), "ours", |start| start == "old"), expected);
        }
    }

    #[test]
    fn neither_the_file_nor_the_image_hands_a_container_to_compose() {
        let project = (compose::PROJECT, "shop");
        let composes = labels(&[project, (compose::CONFIG_HASH, "1"), (compose::ONE_OFF, "False")]);
        let mut own = composes.clone();
        hide_from_compose(&mut own, &ImageConfig::default());
        assert_eq!(own, labels(&[project]));
        hide_from_compose(&mut own, &ImageConfig { labels: Some(composes), ..Default::default() });
        assert_eq!(own, labels(&[(compose::PROJECT, "")]));
    }
}
