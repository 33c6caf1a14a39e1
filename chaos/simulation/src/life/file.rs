//! The Compose file of a wiki, and the ways in which one release differs from the last.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use crate::checks::routes::{Guard, Url};
use crate::machine::startup::{Bug, Conversion};
use crate::projects::PUBLIC_IMAGE;
use crate::random::{chance, magnitude, pick, try_pick, within};

pub(super) const WIKI: &str = "wiki";
/// The project with which the wiki can share its first host.
pub(super) const GUEST: &str = "blog";
pub(super) const HOSTS: [&str; 3] = ["wiki.test", "www.test", "alias.test"];
pub(super) const PATHS: [&str; 4] = ["", "/admin", "/admin/health", "/api"];
pub(super) const PORTS: [u16; 2] = [7000, 7001];
pub(super) const HOME: Url = Url::Http(HOSTS[0], "");
/// The guest's service, and its route.
pub(super) const POSTS: (Name, Url) = ("posts", Url::Http(HOSTS[0], "/blog"));
/// The services that can have routes.
const ROUTED: [Name; 2] = ["site", "panel"];
/// The service that `forward-auth` asks.
pub(super) const AUTHENTICATOR: Name = "site";
/// The service that saves what it has acknowledged only when it is stopped.
pub(super) const SAVES_ON_EXIT: &str = "store";
/// The volume that the migration job writes to.
pub(super) const MIGRATED: &str = "rows";

/// Each service, with the volumes that it can have. The two of the database must agree.
pub(super) const SERVICES: [(&str, &[&str]); 5] = [
    ("sql", &[MIGRATED, "index"]),
    ("site", &["media"]),
    ("panel", &[]),
    ("search", &["terms"]),
    (SAVES_ON_EXIT, &["sessions"]),
];
const OPTIONAL_SERVICES: [&str; 3] = ["panel", "search", SAVES_ON_EXIT];
const OPTIONAL_VOLUMES: [(&str, &str); 2] = [("sql", "index"), ("site", "media")];
/// A file with no more redirects than this is far below every limit of the manual.
const FEW_REDIRECTS: usize = 50;

pub(super) type Name = &'static str;
/// The restrictions that a route sets, and with `false` those that it lifts.
pub(super) type Rule = BTreeMap<Guard, bool>;

/// What a running container shows of its definition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Instance {
    pub(super) code: u32,
    pub(super) secret: Option<u32>,
    pub(super) volumes: BTreeSet<Name>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Route {
    pub(super) service: Name,
    pub(super) rule: Rule,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Defect {
    Server(Name, Bug),
    FailingJob,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    Code,
    Migration,
    Setting,
    Secret,
    Service,
    Volume,
    Route,
    Redirects,
    /// The file is split into a base and an override.
    Override,
    BadServer,
    BadMigration,
    /// A server converts its data before it is ready.
    SlowConversion,
    /// It exits half way through that.
    FailedConversion,
    /// A server exits soon after it has become ready.
    Crash,
}

pub(super) const CHANGES: [Change; 14] = [
    Change::Code,
    Change::Migration,
    Change::Setting,
    Change::Secret,
    Change::Service,
    Change::Volume,
    Change::Route,
    Change::Redirects,
    Change::Override,
    Change::BadServer,
    Change::BadMigration,
    Change::SlowConversion,
    Change::FailedConversion,
    Change::Crash,
];

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct File {
    pub(super) services: BTreeMap<Name, Instance>,
    /// The code of the migration job, for which the site waits.
    pub(super) job: Option<u32>,
    pub(super) defect: Option<Defect>,
    /// The latest conversion of each service. Later code still knows it.
    conversions: BTreeMap<Name, Conversion>,
    pub(super) routes: BTreeMap<Url, Route>,
    pub(super) shares_host: bool,
    pub(super) has_override: bool,
    redirects: usize,
    snapshot_seconds: u32,
    is_spread: bool,
}

impl File {
    pub(super) fn first() -> Self {
        let shares_host = chance(0.2);
        let home = (HOME, Route { service: "site", rule: Rule::new() });
        let mut file = Self {
            services: BTreeMap::new(),
            job: chance(0.3).then_some(1),
            defect: None,
            conversions: BTreeMap::new(),
            routes: (shares_host || chance(0.7)).then_some(home).into_iter().collect(),
            shares_host,
            has_override: false,
            redirects: 0,
            snapshot_seconds: 1,
            is_spread: chance(0.5),
        };
        for (name, volumes) in SERVICES {
            if !OPTIONAL_SERVICES.contains(&name) || chance(0.25) {
                let is_kept = |it: &Name| !OPTIONAL_VOLUMES.contains(&(name, it)) || chance(0.4);
                let volumes = volumes.iter().copied().filter(is_kept).collect();
                let secret = (name == "sql").then_some(1);
                file.services.insert(name, Instance { code: 1, secret, volumes });
            }
        }
        (0..pick([0, 0, 1, 2])).for_each(|_| file.change_route());
        file
    }

    /// Whether the manual promises that it can be deployed.
    pub(super) const fn is_within_limits(&self) -> bool {
        self.redirects <= FEW_REDIRECTS
    }

    /// Corrects the defect of the last release, with new code.
    pub(super) fn repair(&mut self, code: u32) {
        match self.defect.take() {
            Some(Defect::Server(name, _)) => self.set_code(name, code),
            Some(Defect::FailingJob) => self.job = Some(code),
            None => {}
        }
    }

    fn set_code(&mut self, name: Name, code: u32) {
        self.services.entry(name).and_modify(|service| service.code = code);
    }

    fn break_server(&mut self, name: Name, bug: Bug, code: u32) {
        self.set_code(name, code);
        self.defect = self.defect.or(Some(Defect::Server(name, bug)));
    }

    fn pick_with_volume(&self) -> Name {
        pick(self.services.iter().filter(|(_, own)| !own.volumes.is_empty())).0
    }

    /// `code` is a number that no earlier release has used.
    pub(super) fn apply(&mut self, change: Change, code: u32) {
        let any = *pick(self.services.keys());
        match change {
            Change::Code if chance(0.5) => self.set_code(any, code),
            Change::Code => self.services.values_mut().for_each(|service| service.code = code),
            Change::Migration | Change::BadMigration => {
                self.job = Some(code);
                self.set_code("site", code);
                self.defect =
                    self.defect.or((change == Change::BadMigration).then_some(Defect::FailingJob));
            }
            Change::BadServer => self.break_server(any, pick([Bug::Exits, Bug::Unhealthy]), code),
            Change::Crash => self.break_server(any, Bug::Crashes, code),
            Change::FailedConversion => {
                self.break_server(self.pick_with_volume(), Bug::FailsHalfWay, code);
            }
            Change::SlowConversion => {
                let name = self.pick_with_volume();
                self.set_code(name, code);
                self.conversions.insert(name, Conversion::choose(code, true));
            }
            Change::Setting => self.snapshot_seconds = self.snapshot_seconds % 2 + 1,
            Change::Secret => self.change_secret(code),
            Change::Service => self.toggle_service(pick(OPTIONAL_SERVICES), code),
            Change::Volume => {
                let (service, volume) = pick(OPTIONAL_VOLUMES);
                let volumes =
                    &mut self.services.get_mut(service).expect("it is in every file").volumes;
                if !volumes.remove(volume) {
                    volumes.insert(volume);
                }
            }
            Change::Route => (0..within(1..4)).for_each(|_| self.change_route()),
            #[expect(
                clippy::cast_possible_truncation,
                clippy::cast_sign_loss,
                reason = "it is small"
            )]
            Change::Redirects => self.redirects = magnitude(1.0..1000.0) as usize - 1,
            Change::Override => self.has_override = !self.has_override,
        }
    }

    /// Gives the secret another value. The site may gain or lose it.
    pub(super) fn change_secret(&mut self, value: u32) {
        for (name, service) in &mut self.services {
            let has_it = if *name == "site" { chance(0.5) } else { service.secret.is_some() };
            service.secret = has_it.then_some(value);
        }
    }

    fn toggle_service(&mut self, name: Name, code: u32) {
        if matches!(self.defect, Some(Defect::Server(own, _)) if own == name) {
            return;
        }
        if self.services.remove(name).is_some() {
            self.routes.retain(|_, route| route.service != name);
            return;
        }
        let own = SERVICES.iter().filter(|(own, _)| *own == name).flat_map(|(_, volumes)| *volumes);
        self.services
            .insert(name, Instance { code, secret: None, volumes: own.copied().collect() });
        if name == "panel" {
            let rule = [(Guard::Password, true)].into();
            self.routes.insert(Url::Http(HOSTS[0], PATHS[1]), Route { service: name, rule });
        }
    }

    /// Deletes a route, or writes one. A host that is shared keeps its front page.
    fn change_route(&mut self) {
        let is_fixed = |url: Url| self.shares_host && url == HOME;
        let deletable = self.routes.keys().copied().filter(|url| !is_fixed(*url));
        if let Some(url) = try_pick(deletable).filter(|_| chance(0.3)) {
            self.routes.remove(&url);
            return;
        }
        let url = match within(0..10) {
            0 | 1 => Url::Tcp(pick(PORTS)),
            2 | 3 => Url::Http(HOSTS[1], pick([PATHS[0], PATHS[0], PATHS[1]])),
            _ => Url::Http(HOSTS[0], pick(PATHS)),
        };
        let servers = ROUTED.into_iter().filter(|name| self.services.contains_key(name));
        let service = if is_fixed(url) { "site" } else { pick(servers) };
        let rule = self.choose_rule(url);
        self.routes.insert(url, Route { service, rule });
    }

    fn choose_rule(&self, url: Url) -> Rule {
        let Url::Http(_, path) = url else { return Rule::new() };
        let count = if path.is_empty() { pick([0, 1, 1, 2]) } else { pick([0, 0, 1]) };
        let mut rule = Rule::from_iter((0..count).map(|_| (pick(Guard::ALL), true)));
        if !path.is_empty() && chance(0.35) {
            // Most exceptions are from restrictions that the file has.
            let used = self.routes.values().flat_map(|route| route.rule.keys());
            rule.extend(used.filter(|_| chance(0.8)).map(|guard| (*guard, false)));
        }
        rule
    }

    /// Gives it more routes, and mostly a second service for them.
    pub(super) fn add_routes(&mut self) {
        if chance(0.7) {
            let panel = Instance { code: 1, secret: None, volumes: BTreeSet::new() };
            self.services.entry("panel").or_insert(panel);
        }
        (0..within(0..6)).for_each(|_| self.change_route());
    }

    /// The same application in one small file, as it is deployed beside the original.
    pub(super) fn for_clone(&self) -> Self {
        Self { redirects: 0, has_override: false, ..self.clone() }
    }

    /// The files of a checkout, by name. Those that end in `.yaml` are merged in their order.
    pub(super) fn render(&self) -> BTreeMap<&'static str, String> {
        let secret = self.services.values().find_map(|service| service.secret).unwrap_or_default();
        let mut files = BTreeMap::from([
            ("key.txt", secret.to_string()),
            ("staff.txt", "anna:{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ=\n".to_owned()),
        ]);
        let mut base = self.clone();
        if self.has_override {
            base.services.values_mut().for_each(|service| service.code = 0);
            base.routes.values_mut().for_each(|route| route.rule.clear());
            files.insert("production.yaml", self.overrides().to_string());
        }
        files.insert("compose.yaml", base.document().to_string());
        files
    }

    /// What production differs in: its versions, and who may reach its routes.
    fn overrides(&self) -> Value {
        let service = |(name, own): (&Name, &Instance)| {
            let guarded =
                self.routes.iter().filter(|(_, it)| it.service == *name && !it.rule.is_empty());
            let routes = Vec::from_iter(guarded.map(|(url, route)| long_form(*url, &route.rule)));
            let environment = json!({"RELEASE": own.code.to_string()});
            (
                (*name).to_owned(),
                json!({"environment": environment, "x-flocker": {"routes": routes}}),
            )
        };
        json!({"services": Value::Object(self.services.iter().map(service).collect())})
    }

    fn document(&self) -> Value {
        let mut services = json!({"tool": container("job", "tool", 0, "false")});
        services["tool"]["profiles"] = json!(["tools"]);
        services["tool"]["secrets"] = json!(["key"]);
        let mut volumes = json!({});
        for (name, own) in &self.services {
            services[name] = self.service(name, own);
            for volume in &own.volumes {
                let every = format!("{}s", self.snapshot_seconds);
                volumes[volume] = json!({"x-flocker": {"snapshot-every": every}});
            }
        }
        if let Some(code) = self.job {
            let is_broken = self.defect == Some(Defect::FailingJob);
            let mut job = container("job", "upgrade", code, &is_broken.to_string());
            job["volumes"] = json!([format!("{MIGRATED}:/{MIGRATED}")]);
            job["depends_on"] = json!(["sql"]);
            // Without a policy, it would stay failed after a fault.
            job["restart"] = json!("on-failure:1");
            services["upgrade"] = job;
            services["site"]["depends_on"] =
                json!({"upgrade": {"condition": "service_completed_successfully"}});
        }
        json!({
            "x-flocker": {"placement": if self.is_spread { "spread" } else { "together" }},
            "services": services,
            "volumes": volumes,
            "secrets": {"key": {"file": "key.txt"}, "staff": {"file": "staff.txt"}},
        })
    }

    fn service(&self, name: Name, own: &Instance) -> Value {
        let bug = match self.defect {
            Some(Defect::Server(broken, bug)) if broken == name => Some(bug),
            _ => None,
        };
        let served = self.routes.iter().filter(|(_, route)| route.service == name);
        let mut routes = Vec::from_iter(served.map(|(url, route)| self.route(*url, &route.rule)));
        routes.extend((0..self.redirects).filter(|_| name == "site").map(|page| {
            json!({"url": format!("http://old.test/pages/{page}"), "redirect": format!("http://wiki.test/articles/{page}")})
        }));
        let mut service = container("serve", name, own.code, Bug::variable(bug));
        if let Some(conversion) = self.conversions.get(name) {
            service["environment"]["CONVERSION"] = json!(conversion.to_string());
        }
        service["restart"] = json!("always");
        service["expose"] = json!([80]);
        service["healthcheck"] = json!({"test": "true", "interval": "1s"});
        service["deploy"] = json!({"update_config": {"monitor": "1s"}});
        service["volumes"] =
            own.volumes.iter().map(|volume| format!("{volume}:/{volume}")).collect();
        service["secrets"] = own.secret.iter().map(|_| "key").collect();
        service["x-flocker"] = json!({"routes": routes});
        service
    }

    fn route(&self, url: Url, rule: &Rule) -> Value {
        let mut route = long_form(url, rule);
        if self.shares_host && url == HOME {
            route["share-with"] = json!([GUEST]);
        } else if rule.is_empty() {
            return route["url"].take();
        }
        route
    }
}

fn long_form(url: Url, rule: &Rule) -> Value {
    let mut route = json!({"url": url.to_string()});
    for (guard, is_set) in rule {
        route[guard.key()] = match guard {
            _ if !is_set => json!(false),
            Guard::Password => json!("staff"),
            Guard::Addresses => json!(["10.0.0.0/8"]),
            Guard::ForwardAuth => json!(AUTHENTICATOR),
        };
    }
    route
}

/// The file of the project that has a path on the wiki's host.
pub(super) fn guest() -> String {
    let mut posts = container("serve", "posts", 1, "false");
    posts["expose"] = json!([80]);
    posts["x-flocker"] = json!({"routes": [POSTS.1.to_string()]});
    json!({"services": {"posts": posts}}).to_string()
}

fn container(kind: &str, name: &str, code: u32, defect: &str) -> Value {
    json!({
        "image": PUBLIC_IMAGE,
        "command": [kind, name],
        "environment": {"PROJECT": WIKI, "RELEASE": code.to_string(), "BROKEN": defect},
    })
}
