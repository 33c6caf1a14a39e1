//! The applications: a shop with a database, a group, a built image, a singleton, a job and a schedule; a copy of it; a
//! store of three members, which can grow to five; and a fixed primary with a read replica.

use std::fmt;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};

use flocker::engine::Launch;

use crate::checks::routes::{Access, Guard, Url};
use crate::machine::startup::{Bug, Conversion};

pub(crate) const SHOP: &str = "shop";
pub(crate) const COPY: &str = "copy";
pub(crate) const STORE: &str = "store";
pub(crate) const PAIR: &str = "pair";
pub(crate) const ALL: [&str; 4] = [SHOP, COPY, STORE, PAIR];
pub(crate) const PRIMARY: Service = Service { project: PAIR, name: "primary" };
pub(crate) const REPLICA: Service = Service { project: PAIR, name: "replica" };
/// The image that the registry has.
pub(crate) const PUBLIC_IMAGE: &str = "server:1";

/// What the files of one seed have in common.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Variant {
    /// Without this, the shop's volumes have different masters.
    pub(crate) is_together: bool,
    /// Most releases give the shop's database a `log-directory`, and the others turn the default split off.
    pub(crate) has_log: bool,
    /// The shop's web server writes no file outside its volumes, so it can move at no cost.
    pub(crate) web_follows: bool,
}

pub(crate) static VARIANT: OnceLock<Variant> = OnceLock::new();

const SHOP_FILE: &str = "
services:
  db: {<<: *base, command: [postgres, db], volumes: ['data:/data']}
  MIGRATION
  app:
    <<: *base
    command: [write, app]
    volumes: ['uploads:/data', 'cache:/cache']
    depends_on: AWAITED
  worker: {<<: *base, command: [write, worker], volumes: ['uploads:/data']}
  web:
    <<: *base
    image: 'BUILT_IMAGE'
    command: [serve, web]
    expose: [80]
    configs: [page]
    x-flocker: {routes: [ROUTES]}
  beat: {<<: *base, command: [serve, beat]}
  report:
    <<: *base
    command: [job, report]
    volumes: ['uploads:/data']
    restart: 'no'
    depends_on: AWAITED
    x-flocker: {schedule: '* * * * *'}
configs: {page: {content: hello}}
volumes:
  data: {x-flocker: {LOG_DIRECTORY storage: STORAGE, snapshot-every: 5s}}
  uploads: &often {x-flocker: {snapshot-every: 5s}}
  cache: *often
";

/// The shop's job, and what waits for it.
const MIGRATION: [&str; 2] = [
    "migrate: {<<: *base, command: [job, migrate], volumes: ['data:/data'], restart: 'on-failure:1', depends_on: [db]}",
    "{migrate: {condition: service_completed_successfully}}",
];

const STORE_FILE: &str = "
services:
  a: {<<: *base, command: [write, a], volumes: ['a:/data'], x-flocker: {member-of: store}}
  b: {<<: *base, command: [write, b], volumes: ['b:/data'], x-flocker: {member-of: store}}
  c: {<<: *base, command: [write, c], volumes: ['c:/data'], x-flocker: {member-of: store}}
volumes: {a: &own {x-flocker: {storage: STORAGE}}, b: *own, c: *own}
";

/// Replaces the start of the store's volumes.
const TWO_MORE_MEMBERS: &str = "
  d: {<<: *base, command: [write, d], volumes: ['d:/data'], x-flocker: {member-of: store}}
  e: {<<: *base, command: [write, e], volumes: ['e:/data'], x-flocker: {member-of: store}}
volumes: {d: {}, e: {}, ";

const PAIR_FILE: &str = "
services:
  setup: {<<: *base, command: [job, setup], volumes: ['certs:/data'], restart: 'on-failure:1'}
  primary:
    <<: *base
    command: [write, primary]
    volumes: ['primary:/data', 'certs:/certs']
    depends_on: {setup: {condition: service_completed_successfully}}
    x-flocker: {member-of: pair, fixed-primary: true}
  replica:
    <<: *base
    command: [write, replica]
    volumes: ['replica:/data', 'certs:/certs']
    depends_on: [primary]
    x-flocker: {member-of: pair}
volumes:
  certs: {x-flocker: {writer: setup}}
  primary: {x-flocker: {storage: STORAGE, snapshot-every: 5s}}
  replica: {x-flocker: {storage: STORAGE}}
";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Service {
    pub(crate) project: &'static str,
    pub(crate) name: &'static str,
}

impl Service {
    pub(crate) fn of(launch: &Launch) -> Self {
        Self {
            project: launch.environment["PROJECT"].clone().leak(),
            name: launch.command[1].clone().leak(),
        }
    }

    pub(crate) fn is_singleton(self) -> bool {
        self.name == "beat"
    }

    /// Whether it must follow its project's volumes by itself. It then has no files of its own.
    pub(crate) fn follows(self) -> bool {
        self.name == "web" && VARIANT.get().is_some_and(|variant| variant.web_follows)
    }

    pub(crate) fn is_member(self) -> bool {
        self == PRIMARY || self == REPLICA || (self.project == STORE && self.name != "task")
    }

    /// The volume that it writes to.
    pub(crate) fn volume(self) -> Option<&'static str> {
        volume_of(self.name)
            .filter(|_| matches!(self.name, "db" | "app" | "worker") || self.is_member())
    }

    /// It, and the service without which it does not start.
    pub(crate) fn with_dependency(self) -> impl Iterator<Item = Self> {
        let dependency = match self.name {
            "app" => Some("db"),
            "replica" => Some(PRIMARY.name),
            _ => None,
        };
        std::iter::once(self).chain(dependency.map(|name| Self { name, ..self }))
    }
}

/// The services and volumes of all applications, each with the replicated volume that holds its data.
const NAMES: [(&str, &str); 19] = [
    ("db", "data"),
    ("data", "data"),
    ("migrate", "data"),
    ("app", "uploads"),
    ("worker", "uploads"),
    ("report", "uploads"),
    ("uploads", "uploads"),
    ("cache", "uploads"),
    ("web", ""),
    ("beat", ""),
    ("a", "a"),
    ("b", "b"),
    ("c", "c"),
    ("d", "d"),
    ("e", "e"),
    ("primary", "primary"),
    ("replica", "replica"),
    ("setup", "certs"),
    ("certs", "certs"),
];

pub(crate) fn volume_of(name: &str) -> Option<&'static str> {
    NAMES.iter().find(|(own, volume)| *own == name && !volume.is_empty()).map(|(_, volume)| *volume)
}

/// The name in the Compose file for one in the cluster, such as `/db` or `copy-db`. A group is named after a service.
pub(crate) fn local_name(name: &str) -> Option<&'static str> {
    let last = name.trim_end_matches("-volumes").rsplit(['/', '-']).next()?;
    NAMES.iter().map(|(own, _)| *own).find(|own| *own == last)
}

/// The project with a service or volume of this name in the cluster.
pub(crate) fn project_of(name: &str) -> Option<&'static str> {
    if name.trim_start_matches('/').starts_with(COPY) {
        return Some(COPY);
    }
    Some(match local_name(name)? {
        "a" | "b" | "c" | "d" | "e" => STORE,
        "primary" | "replica" | "setup" | "certs" => PAIR,
        _ => SHOP,
    })
}

impl fmt::Display for Service {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.project, self.name)
    }
}

/// A project's services, without its jobs.
pub(crate) fn servers(project: &'static str) -> impl Iterator<Item = Service> {
    let names: &[_] = match project {
        STORE => &["a", "b", "c"],
        PAIR => &[PRIMARY.name, REPLICA.name],
        _ => &["db", "app", "worker", "web", "beat"],
    };
    names.iter().map(move |name| Service { project, name })
}

/// One version of a project's Compose file.
pub(crate) struct Release {
    pub(crate) project: &'static str,
    pub(crate) number: u32,
    /// Without it, the volumes stay where they are.
    pub(crate) storage: Option<&'static str>,
    /// What is wrong with all of its services.
    pub(crate) bug: Option<Bug>,
    /// What all of its servers do with their data first.
    pub(crate) conversion: Option<Conversion>,
    /// The store has five members.
    pub(crate) is_grown: bool,
}

impl Release {
    pub(crate) fn next(project: &'static str) -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(1);
        Self {
            project,
            number: NEXT.fetch_add(1, Ordering::Relaxed),
            storage: None,
            bug: None,
            conversion: None,
            is_grown: false,
        }
    }

    pub(crate) fn built_image(&self) -> String {
        format!("web:{}", self.number)
    }

    /// What its routes let clients reach, if it is a release of the shop whose `web` has this name in the cluster.
    pub(crate) fn shop_access(&self, service: &str) -> [(Url, Access); 4] {
        let web = |is_restricted: bool| {
            let guards = is_restricted.then_some(Guard::Addresses).into_iter().collect();
            Access::Service(service.to_owned(), guards)
        };
        let kind = self.number % 3;
        [
            (Url::Http("shop.test", ""), web(kind == 2)),
            (Url::Http("shop.test", "/admin"), web(kind != 0)),
            (Url::Http("shop.test", "/old"), web(kind == 2)),
            (Url::Http("www.shop.test", ""), if kind == 0 { web(false) } else { Access::Nothing }),
        ]
    }

    /// Returns the file's path.
    pub(crate) fn write(&self) -> String {
        let Self { project, number, .. } = self;
        let bug = Bug::variable(self.bug);
        let conversion = self.conversion.map(|own| own.to_string()).unwrap_or_default();
        // Without the job, the database is the only writer of its volume, so its data can go back.
        let lacks_job =
            matches!(self.bug, Some(Bug::FailsHalfWay | Bug::Crashes)) && !number.is_multiple_of(3);
        let [job, awaited] = if lacks_job { ["", "[]"] } else { MIGRATION };
        let storage = self.storage.map(|kind| format!("storage: {kind},")).unwrap_or_default();
        let template = match *project {
            STORE if self.is_grown => &STORE_FILE.replace("\nvolumes: {", TWO_MORE_MEMBERS),
            STORE => STORE_FILE,
            PAIR => PAIR_FILE,
            _ => SHOP_FILE,
        };
        let variant = VARIANT.get().expect("the seed has begun");
        let placement = if variant.is_together { "together" } else { "spread" };
        let log = match (variant.has_log, number % 3) {
            (false, _) => "",
            (true, 0) => "log-directory: false,",
            (true, _) => "log-directory: pg_wal,",
        };
        let routes = match number % 3 {
            0 => "http://HOST.test, http://www.HOST.test",
            1 => "http://HOST.test, {url: http://HOST.test/admin, allow: 10.0.0.1}",
            _ => {
                "{url: http://HOST.test, allow: 10.0.0.2}, {url: http://HOST.test/old, redirect: /}"
            }
        };
        let body = template
            .replace("MIGRATION", job)
            .replace("AWAITED", awaited)
            .replace("ROUTES", &routes.replace("HOST", project))
            .replace("LOG_DIRECTORY", log)
            .replace("BUILT_IMAGE", &self.built_image())
            .replace("storage: STORAGE,", &storage)
            .replace("storage: STORAGE", &storage);
        let file = format!(
            "x-flocker: {{placement: {placement}}}
x-base: &base
  image: '{PUBLIC_IMAGE}'
  restart: always
  environment: {{PROJECT: {project}, RELEASE: '{number}', BROKEN: '{bug}', CONVERSION: '{conversion}'}}
  deploy: {{update_config: {{monitor: 1s}}}}{body}"
        );
        let path = format!("{project}/{number}.yaml");
        std::fs::create_dir_all(project)
            .and_then(|()| std::fs::write(&path, file))
            .expect("it is written");
        path
    }
}
