//! Finds the changes since a cluster's release that need action in it. It only reads, with requests that
//! release 0.3 answers, and says what it could not check.

mod changes;

use std::collections::BTreeSet;

use flocker_api::client::Client;
use flocker_api::{
    ApiError, NotifyRequest, ReceiverKind, ServiceDetails, ServiceReply, ServiceRequest, Setting,
};
use flocker_base::Name;
use flocker_model::{ProjectSpec, PublishedPort, Transport};
use flocker_protocol::upgrade::{Effects, ProjectFile};
use serde::Serialize;

use self::changes::{Change, GAPS, RELEASES};
use super::effects;
use super::machine::is_older;
use super::plan::{Fleet, Pending};
use crate::commands::node_add::survey::Survey;
use crate::render::values::clean;

const RELEASE: &str = RELEASES[RELEASES.len() - 1].0;
/// The changes up to this release are not checked.
const FIRST_CHECKED_FROM: &str = "0.3.0";
/// The text names so many subjects of a change. JSON has all.
const MAX_NAMED: usize = 50;

/// A change, and what it affects in this cluster.
#[derive(Debug, Serialize)]
pub(super) struct Action {
    change: &'static str,
    affects: BTreeSet<String>,
    advice: &'static str,
}

#[derive(Default)]
struct Facts {
    /// The releases that at least one node does not have yet.
    ahead: BTreeSet<&'static str>,
    /// The nodes to upgrade, with the output of the step `survey`.
    nodes: Vec<(String, Survey)>,
    /// Those from before [`FIRST_CHECKED_FROM`].
    earlier: BTreeSet<String>,
    http_ports: Vec<u16>,
    containers: Vec<Container>,
    services: Vec<Service>,
    networks: BTreeSet<String>,
    webhooks: BTreeSet<String>,
    backed_up_projects: BTreeSet<String>,
    effects: Effects,
    unread: BTreeSet<String>,
}

/// A container or a plain process.
#[derive(Default)]
struct Service {
    /// As in `depends_on`.
    name: String,
    has_volume: bool,
    dependencies: Vec<String>,
}

#[derive(Default)]
struct Container {
    name: String,
    definition: Vec<Setting>,
    has_web_route: bool,
    ports: Vec<PublishedPort>,
}

/// The changes that affect the cluster when these nodes are upgraded. `None` if all have this release.
pub(super) async fn find(
    fleet: &Fleet,
    pending: &[Pending<'_>],
    files: &[ProjectFile],
) -> Option<Vec<Action>> {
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
        facts.earlier.extend(is_before(next, FIRST_CHECKED_FROM).then(|| name.clone()));
        let releases = RELEASES.iter().map(|(release, _)| *release);
        facts.ahead.extend(releases.filter(|release| is_before(next, release)));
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
    // Every node has the whole map, and one that is not upgraded yet tells the rules that held so far.
    let old = pending.iter().filter(|next| is_before(next, RELEASE));
    if let Some(next) = old.max_by_key(|next| next.machine.agent.is_ok()) {
        match Box::pin(effects::find(next, files)).await {
            Ok(effects) => facts.effects = effects,
            Err(error) => {
                facts.unread.insert(format!("routes and secrets ({})", error.message));
            }
        }
    }
    Some(facts.actions())
}

pub(super) fn describe(actions: &[Action]) -> String {
    let mut lines = vec![if actions.is_empty() {
        format!("none of the changes up to {RELEASE} that need action affects this cluster")
    } else {
        format!("changes up to {RELEASE} that need action in this cluster (see docs/UPGRADING.md):")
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
        let ahead = RELEASES.iter().filter(|(release, _)| self.ahead.contains(release));
        let changes = ahead.flat_map(|(_, changes)| *changes).chain(&GAPS);
        let all = changes.map(|change: &Change| Action {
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

    /// The services that depend on one with a volume, directly or through others.
    fn dependants(&self) -> BTreeSet<String> {
        let with_volume = self.services.iter().filter(|service| service.has_volume);
        let mut next: Vec<&String> = with_volume.map(|service| &service.name).collect();
        let mut found = BTreeSet::new();
        while let Some(dependency) = next.pop() {
            for service in &self.services {
                if service.dependencies.contains(dependency) && found.insert(service.name.clone()) {
                    next.push(&service.name);
                }
            }
        }
        found
    }

    /// The URLs of the routes that have one of these rules.
    fn routes_with(&self, keys: &[&str]) -> BTreeSet<String> {
        let is_wanted = |rule: &str| rule.split(' ').next().is_some_and(|key| keys.contains(&key));
        let settings = self.containers.iter().flat_map(|container| &container.definition);
        let settings = settings.filter(|setting| setting.value.split("; ").any(is_wanted));
        settings
            .filter_map(|setting| setting.name.strip_prefix("route "))
            .map(str::to_owned)
            .collect()
    }

    async fn read_cluster(&mut self, client: &Client) -> Result<(), ApiError> {
        let projects = client.projects().await?.projects;
        for service in client.services().await?.services {
            let show = ServiceRequest::Show { service: service.name.clone() };
            let ServiceReply::Details(details) = client.service(&show, |_| {}).await? else {
                return Err(ApiError::internal("unexpected response from the agent"));
            };
            let settings = details.definition.iter();
            let dependencies =
                settings.filter_map(|setting| setting.name.strip_prefix("depends_on."));
            self.services.push(Service {
                name: dependency_name(service.name.as_str(), &projects).to_owned(),
                has_volume: details.volume.is_some(),
                dependencies: dependencies.map(str::to_owned).collect(),
            });
            self.containers.extend(Container::of(&service.name, *details, &projects));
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

/// The name by which others depend on a service. That of an instance with its own volume, such as `db-2`, is its set's.
fn dependency_name<'a>(service: &'a str, projects: &[ProjectSpec]) -> &'a str {
    let is_recorded = |name: &str| {
        projects
            .iter()
            .flat_map(|project| project.services.values())
            .any(|own| own.as_str() == name)
    };
    match service.rsplit_once('-') {
        Some((set, number))
            if number.parse::<u16>().is_ok() && is_recorded(set) && !is_recorded(service) =>
        {
            set
        }
        _ => service,
    }
}

impl Container {
    /// `None` for a plain process.
    fn of(name: &Name, details: ServiceDetails, projects: &[ProjectSpec]) -> Option<Self> {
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
        container.get("image").is_some().then_some(container)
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
            ahead: ["0.4.0"].into(),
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
    fn a_cluster_on_0_4_hears_only_of_the_changes_in_0_5() {
        let service = |name: &str, has_volume, dependencies: &[&str]| Service {
            name: name.to_owned(),
            has_volume,
            dependencies: dependencies.iter().map(ToString::to_string).collect(),
        };
        let settings = [
            ("pull_policy", "always"),
            ("route https://a.example", "basic-auth users; trusted-proxies 10.0.0.0/8"),
            ("route https://a.example/admin", "strip-prefix; allow 10.0.0.0/8"),
            ("route https://a.example/old", "redirect 301 to https://allow.example"),
            ("environment.MODE", "allow all"),
        ];
        let definition =
            settings.map(|(name, value)| Setting { name: name.into(), value: value.into() });
        let facts = Facts {
            ahead: ["0.5.0"].into(),
            nodes: vec![("eu-1".to_owned(), Survey::parse("quoted=yes\nlog-filter=yes"))],
            containers: vec![Container {
                name: "web".to_owned(),
                definition: definition.into(),
                ..Container::default()
            }],
            services: vec![
                service("proxy", false, &["web"]),
                service("web", false, &["db", "cache"]),
                service("worker", false, &["cache"]),
                service("cache", false, &[]),
                service("db", true, &[]),
            ],
            ..Facts::default()
        };
        let line = |action: Action| {
            format!("{}: {}", action.change, Vec::from_iter(action.affects).join(" "))
        };
        let expected = [
            "dependants: proxy web",
            "pull-policy: web",
            "restricted-paths: https://a.example/admin",
            "forwarding-headers: https://a.example",
            "log-names: eu-1",
            "exit-codes: scripts",
        ];
        assert_eq!(facts.actions().into_iter().map(line).collect::<Vec<_>>(), expected);
    }

    #[test]
    fn a_cluster_on_0_5_hears_of_its_host_paths_and_volumes() {
        let binds = Setting { name: "docker.Binds".into(), value: "[\"/films:/films:ro\"]".into() };
        let library = Container {
            name: "library".to_owned(),
            definition: vec![binds],
            ..Container::default()
        };
        let db = Service { name: "db".to_owned(), has_volume: true, dependencies: Vec::new() };
        let facts = Facts {
            ahead: ["0.6.0"].into(),
            containers: vec![library, Container::default()],
            services: vec![db, Service::default()],
            ..Facts::default()
        };
        let found: Vec<_> =
            facts.actions().into_iter().map(|action| (action.change, action.affects)).collect();
        let expected = [
            ("host-paths", "library"),
            ("history", "db"),
            ("refusals", "scripts"),
            ("private-values", "scripts"),
            ("kept-settings", "scripts"),
            ("isolated-clones", "scripts"),
            ("split-logs", "scripts"),
            ("removed-nodes", "scripts"),
        ];
        assert_eq!(found, expected.map(|(change, subject)| (change, [subject.to_owned()].into())));
    }

    #[test]
    fn an_instance_is_depended_on_by_the_name_of_its_set() {
        let name = |text: &str| text.parse::<Name>().expect("is a name");
        let mut project = ProjectSpec::new(name("shop"));
        project.services = ["db", "db-9"].map(|key| (name(key), name(key))).into();
        let projects = [project];
        let found = ["db-2", "db-9", "db-old", "other-1"]
            .map(|service| dependency_name(service, &projects));
        assert_eq!(found, ["db", "db-9", "db-old", "other-1"]);
    }

    #[test]
    fn what_could_not_be_read_is_not_reported_as_unaffected() {
        let facts = Facts { unread: (10..62).map(|n| n.to_string()).collect(), ..Facts::default() };
        let text = describe(&facts.actions());
        assert!(text.contains("not-checked: 10, 11, "), "{text}");
        assert!(text.contains("58, 59, and 2 more"), "{text}");
        assert!(describe(&Facts::default().actions()).starts_with("none"));
    }

    #[test]
    fn the_manual_names_every_change() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/UPGRADING.md");
        let manual = std::fs::read_to_string(path).expect("reads");
        for Change { name, .. } in RELEASES.iter().flat_map(|(_, changes)| *changes).chain(&GAPS) {
            assert!(manual.contains(&format!("`{name}`")), "{name}");
        }
    }
}
