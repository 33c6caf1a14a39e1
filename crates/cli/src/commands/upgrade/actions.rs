//! Finds the changes of this release that need action in one cluster. `docs/UPGRADING.md` opens with the same
//! changes. It only reads, with requests that release 0.3 answers, and says what it could not check.

use std::collections::BTreeSet;

use flocker_api::client::Client;
use flocker_api::{ApiError, NotifyRequest, ReceiverKind, ServiceReply, ServiceRequest, Setting};
use flocker_base::Name;
use flocker_model::{ProjectSpec, PublishedPort, Transport};
use serde::Serialize;

use super::machine::is_older;
use super::plan::{Fleet, Pending};
use crate::commands::node_add::survey::Survey;
use crate::render::values::clean;

/// The release that made these changes, and the one before it.
const RELEASE: &str = "0.4.0";
const PREVIOUS_RELEASE: &str = "0.3.0";
/// The text names so many subjects of a change. JSON has all.
const MAX_NAMED: usize = 8;

/// A change, and what it affects in this cluster.
#[derive(Debug, Serialize)]
pub(super) struct Action {
    change: &'static str,
    affects: BTreeSet<String>,
    advice: &'static str,
}

struct Change {
    name: &'static str,
    advice: &'static str,
    affects: fn(&Facts) -> BTreeSet<String>,
}

const CHANGES: [Change; 9] = [
    Change {
        name: "configuration",
        advice: "Quotes, trailing comments and CR line ends in flocker.conf are read differently. \
            Compare 'flocker config show' of both releases.",
        affects: |facts| facts.nodes(|node| node.get("quoted").is_some()),
    },
    Change {
        name: "log-driver",
        advice: "Containers without 'logging' will use Docker's default log driver. In daemon.json, \
            set 'max-size' in 'log-opts', or make a driver that needs a server asynchronous.",
        affects: |facts| {
            let is_used = facts.containers.iter().any(|one| one.get("docker.LogConfig").is_none());
            facts.nodes(|node| match node.get("log-driver") {
                None | Some("local" | "journald" | "none") => false,
                Some("json-file") => is_used && node.get("log-limit").is_none(),
                Some(_) => is_used,
            })
        },
    },
    Change {
        name: "client-address",
        advice: "These web servers will see their clients' addresses instead of a private proxy. \
            Check their access rules and trusted proxies.",
        affects: |facts| {
            let found =
                facts.containers.iter().filter(|one| one.will_see_clients(&facts.http_ports));
            found.map(|one| one.name.clone()).collect()
        },
    },
    Change {
        name: "docker-networks",
        advice: "Services will join Docker's networks of these names, and reach the containers on \
            them. Rename a network that must stay apart.",
        affects: |facts| {
            let is_dockers = |name: &&String| {
                facts.nodes.iter().any(|(_, node)| node.get(&format!("network/{name}")).is_some())
            };
            facts.networks.iter().filter(is_dockers).cloned().collect()
        },
    },
    Change {
        name: "https-proxy",
        advice: "Alerts and certificate orders will use the agent's HTTPS_PROXY. \
            List exceptions in NO_PROXY.",
        affects: |facts| facts.nodes(|node| node.get("proxy").is_some()),
    },
    Change {
        name: "webhooks",
        advice: "Alerts have other texts and ids. Match 'kind' and 'subject', and add a monitoring \
            service again to make it a heartbeat.",
        affects: |facts| facts.webhooks.clone(),
    },
    Change {
        name: "restores",
        advice: "A project's restore will return it to one point in time, and a copy made with \
            --as is isolated. Check scripts that run 'flocker backup restore'.",
        affects: |facts| facts.backed_up_projects.clone(),
    },
    Change {
        name: "earlier-release",
        advice: "These nodes are older than 0.3.0. The changes up to that release are not checked: \
            read them too.",
        affects: |facts| facts.earlier.clone(),
    },
    Change {
        name: "not-checked",
        advice: "This could not be read, so other changes may apply too.",
        affects: |facts| facts.unread.clone(),
    },
];

#[derive(Default)]
struct Facts {
    /// The nodes to upgrade, with the output of the step `survey`.
    nodes: Vec<(String, Survey)>,
    /// Those from before the previous release.
    earlier: BTreeSet<String>,
    http_ports: Vec<u16>,
    containers: Vec<Container>,
    networks: BTreeSet<String>,
    webhooks: BTreeSet<String>,
    backed_up_projects: BTreeSet<String>,
    unread: BTreeSet<String>,
}

#[derive(Default)]
struct Container {
    name: String,
    definition: Vec<Setting>,
    has_web_route: bool,
    ports: Vec<PublishedPort>,
}

/// The changes that affect the cluster when these nodes are upgraded. `None` if all have this release.
pub(super) async fn find(fleet: &Fleet, pending: &[Pending<'_>]) -> Option<Vec<Action>> {
    let is_before = |next: &Pending<'_>, release: &str| {
        next.node.version.as_deref().is_none_or(|version| is_older(version, release))
    };
    let mut facts = Facts::default();
    for next in pending.iter().filter(|next| is_before(next, RELEASE)) {
        let name = next.node.name.to_string();
        let survey = next.machine.step("survey").await.unwrap_or_else(|error| {
            facts.unread.insert(format!("node {name} ({})", error.message));
            String::new()
        });
        let survey = Survey::parse(&survey);
        facts.unread.extend(survey.get("unread").map(|what| format!("{what} on {name}")));
        facts.earlier.extend(is_before(next, PREVIOUS_RELEASE).then(|| name.clone()));
        facts.http_ports.extend(next.node.http.map(|address| address.port()));
        facts.nodes.push((name, survey));
    }
    if facts.nodes.is_empty() {
        return None;
    }
    let read = match fleet.observer(None) {
        Some(client) => Box::pin(facts.read_cluster(&client)).await,
        None => Err(ApiError::internal("no agent responds")),
    };
    facts.unread.extend(read.err().map(|error| format!("the cluster ({})", error.message)));
    Some(facts.actions())
}

pub(super) fn describe(actions: &[Action]) -> String {
    let mut lines = vec![if actions.is_empty() {
        format!("none of the changes in {RELEASE} that need action affects this cluster")
    } else {
        format!("changes in {RELEASE} that need action in this cluster (see docs/UPGRADING.md):")
    }];
    for Action { change, affects, advice } in actions {
        let mut named: Vec<String> = affects.iter().take(MAX_NAMED).map(|one| clean(one)).collect();
        if affects.len() > MAX_NAMED {
            named.push(format!("and {} more", affects.len() - MAX_NAMED));
        }
        lines.push(format!("  {change}: {}\n    {advice}", named.join(", ")));
    }
    lines.join("\n")
}

impl Facts {
    fn actions(&self) -> Vec<Action> {
        let all = CHANGES.iter().map(|change| Action {
            change: change.name,
            affects: (change.affects)(self),
            advice: change.advice,
        });
        all.filter(|action| !action.affects.is_empty()).collect()
    }

    fn nodes(&self, is_affected: impl Fn(&Survey) -> bool) -> BTreeSet<String> {
        let affected = self.nodes.iter().filter(|(_, survey)| is_affected(survey));
        affected.map(|(name, _)| name.clone()).collect()
    }

    async fn read_cluster(&mut self, client: &Client) -> Result<(), ApiError> {
        let projects = client.projects().await?.projects;
        for service in client.services().await?.services {
            self.containers.extend(Container::read(client, &service.name, &projects).await?);
        }
        let endpoints = projects.iter().flat_map(|project| project.endpoints.values());
        self.networks = endpoints.flat_map(|one| one.networks.keys().cloned()).collect();
        if !self.earlier.is_empty() {
            // Such a cluster has neither alerts nor backups.
            return Ok(());
        }
        let mut receivers = client.notify(&NotifyRequest::List).await?.receivers;
        receivers.retain(|receiver| receiver.kind == ReceiverKind::Webhook);
        self.webhooks = receivers.iter().map(|receiver| receiver.name.to_string()).collect();
        if client.backups().await?.enabled {
            self.backed_up_projects = projects.iter().map(|one| one.name.to_string()).collect();
        }
        Ok(())
    }
}

impl Container {
    /// `None` for a plain process.
    async fn read(
        client: &Client,
        name: &Name,
        projects: &[ProjectSpec],
    ) -> Result<Option<Self>, ApiError> {
        let show = ServiceRequest::Show { service: name.clone() };
        let ServiceReply::Details(details) = client.service(&show, |_| {}).await? else {
            return Err(ApiError::internal("unexpected response from the agent"));
        };
        let mut container = Self {
            name: name.to_string(),
            has_web_route: details.routes.iter().any(|route| route.starts_with("http")),
            definition: details.definition,
            ..Self::default()
        };
        for project in projects {
            if let Some((key, _)) = project.services.iter().find(|(_, one)| *one == name) {
                container.ports =
                    project.endpoints.get(key).map(|one| one.ports.clone()).unwrap_or_default();
            }
        }
        Ok(container.get("image").is_some().then_some(container))
    }

    fn get(&self, name: &str) -> Option<&str> {
        let setting = self.definition.iter().find(|setting| setting.name == name);
        setting.map(|setting| setting.value.as_str())
    }

    fn will_see_clients(&self, http_ports: &[u16]) -> bool {
        let main = self.get("expose").and_then(|list| list.split(',').next()?.parse::<u16>().ok());
        // Only a service with `x-flocker` has default variables.
        let is_plain_site = self.has_web_route && self.get("default variables").is_none();
        self.ports.iter().any(|port| {
            port.transport == Transport::Tcp
                && port.host_ip.is_none_or(|address| !address.is_loopback())
                && (http_ports.contains(&port.published)
                    || (is_plain_site && main == Some(port.target)))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(survey: &str, settings: &[(&str, &str)], published: u16) -> Vec<&'static str> {
        let setting =
            |&(name, value): &(&str, &str)| Setting { name: name.into(), value: value.into() };
        let port = PublishedPort {
            host_ip: None,
            published,
            choose_up_to: None,
            target: 3000,
            count: 1,
            transport: Transport::Tcp,
        };
        let web = Container {
            definition: settings.iter().map(setting).collect(),
            has_web_route: true,
            ports: vec![port],
            ..Container::default()
        };
        let facts = Facts {
            nodes: vec![("eu-1".to_owned(), Survey::parse(survey))],
            http_ports: vec![80],
            containers: vec![web],
            networks: ["edge".to_owned()].into(),
            ..Facts::default()
        };
        facts.actions().iter().map(|action| action.change).collect()
    }

    #[test]
    fn a_nodes_setting_is_named_only_if_it_affects_something() {
        for (survey, settings, expected) in [
            ("log-driver=json-file", &[][..], "log-driver"),
            ("log-driver=json-file\nlog-limit=yes", &[], ""),
            ("log-driver=fluentd\nlog-limit=yes", &[], "log-driver"),
            ("log-driver=fluentd", &[("docker.LogConfig", "(hidden)")], ""),
            ("log-driver=journald\nnetwork/other=yes", &[], ""),
            ("network/edge=yes", &[], "docker-networks"),
            ("quoted=yes\nproxy=yes", &[], "configuration https-proxy"),
        ] {
            assert_eq!(found(survey, settings, 8080).join(" "), expected, "{survey}");
        }
    }

    #[test]
    fn a_web_server_is_named_only_if_its_peer_changes() {
        let extended = [("expose", "3000, 9000"), ("default variables", "HOST")];
        assert_eq!(found("", &extended[..1], 8080), ["client-address"]);
        assert_eq!(found("", &extended, 80), ["client-address"]);
        assert!(found("", &extended, 8080).is_empty());
        assert!(found("", &[("expose", "9000, 3000")], 8080).is_empty());
    }

    #[test]
    fn what_could_not_be_read_is_not_reported_as_unaffected() {
        let facts = Facts { unread: (0..10).map(|n| n.to_string()).collect(), ..Facts::default() };
        let text = describe(&facts.actions());
        assert!(text.contains("not-checked: 0, 1, 2, 3, 4, 5, 6, 7, and 2 more"), "{text}");
        assert!(describe(&Facts::default().actions()).starts_with("none"));
    }

    #[test]
    fn the_manual_names_every_change() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/UPGRADING.md");
        let manual = std::fs::read_to_string(path).expect("reads");
        for Change { name, .. } in CHANGES {
            assert!(manual.contains(&format!("`{name}`")), "{name}");
        }
    }
}
