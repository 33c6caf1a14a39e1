//! A service's settings, decoded from the released types. Pure, and the only reader of their labels.
//!
//! A [`Policy`] is looked up in the map whenever it is needed, so changing it restarts nothing. Every
//! other setting belongs to the container.
//!
//! Earlier releases hash both parts into a revision, and those hashes are stored. So the first change of
//! a policy saves the old one as a `Baseline`, which stands in for the current one in every hash.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::path::Path;
use std::time::Duration;

use flocker_base::Name;
use flocker_documents::ApiError;
use flocker_documents::directives::{NO_START, RECREATED};
use flocker_documents::isolation::Mark;
use flocker_manifest::loader::is_system_path;
use flocker_manifest::log_directory::LogDirectory;
use flocker_manifest::mirror::Mirrors;
use flocker_manifest::naming::Naming;
use flocker_manifest::policy::{FIXED_PRIMARY, PULL_PERIOD, RESTART_ON_DATA_LOSS};
use flocker_manifest::route::rules::Rules;
use flocker_model::shared::Shared;
use flocker_model::{
    Behaviour, CheckField, ContainerOptions, DrainOptions, Primary, PullPolicy, ServiceSpec,
};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

const BEHAVIOUR: &str = "org.flocker.behaviour";
const BASELINE: &str = "org.flocker.baseline";
/// The labels that hold settings, and are not the user's.
pub const LABELS: [&str; 10] = [
    BEHAVIOUR,
    BASELINE,
    FIXED_PRIMARY,
    RESTART_ON_DATA_LOSS,
    PULL_PERIOD,
    Mirrors::LABEL,
    Shared::LABEL,
    Rules::LABEL,
    Naming::LABEL,
    LogDirectory::LABEL,
];

/// How the agents treat a container. [`Behaviour`] and [`ContainerOptions`] describe the fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Policy {
    pub member_of: Option<String>,
    pub primary: Option<Primary>,
    pub update_delay_ms: u64,
    pub update_parallelism: Option<u16>,
    pub schedule: Option<String>,
    pub direct: Option<bool>,
    pub drain: DrainOptions,
    pub pull_policy: PullPolicy,
    pub runs_hooks: bool,
}

/// The fields of [`Behaviour`] that belong to the container.
#[derive(Debug)]
pub struct Setup {
    pub plain: bool,
    pub optional: BTreeSet<Name>,
    pub inherited: BTreeSet<CheckField>,
    pub cluster_socket: Option<bool>,
    pub addresses: BTreeMap<String, Ipv4Addr>,
    pub(crate) recognized: Option<(String, usize)>,
    pub plain_directory: Option<bool>,
    pub on_demand: bool,
}

/// A stored value that this release cannot decode. It never includes the value, which may be secret.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{subject} is damaged or from a newer release: {effect}")]
pub struct Unreadable {
    pub subject: String,
    /// What the agent does without it.
    pub effect: &'static str,
}

/// Typed access to a container's options.
pub trait Decode {
    fn policy(&self) -> Policy;

    fn setup(&self) -> Setup;

    fn mirrors(&self) -> Mirrors;

    fn shared(&self) -> Shared;

    /// Whether it keeps data in a host path or on shared storage, which a copy of it would write to as well.
    fn writes_outside(&self) -> bool;

    /// The paths of its node in which it keeps data. They pin it to that node.
    fn host_paths(&self) -> Vec<String>;

    /// The paths of its node that it only reads, sorted. It runs only on nodes that have their files.
    fn read_only_paths(&self) -> Vec<String>;

    fn log_directory(&self) -> Option<LogDirectory>;

    /// Whether it runs only on a schedule or on demand.
    fn is_one_off_only(&self) -> bool;

    /// Whether the other members are its read replicas, if its deployment has said so. No hash covers this.
    fn fixed_primary(&self) -> Option<bool>;

    /// Whether it is restarted when the data of a dependency goes back.
    fn restarts_on_data_loss(&self) -> bool;

    /// For how long a pull satisfies its policy. Only the request for a deployment has this.
    fn pull_period(&self) -> Option<Duration>;

    /// The database cluster that it is a member of.
    fn ensemble(&self) -> Option<String> {
        self.policy().member_of.filter(|name| !name.is_empty())
    }
}

impl Decode for ContainerOptions {
    fn policy(&self) -> Policy {
        let stored = behaviour(self);
        Policy {
            member_of: stored.member_of,
            primary: stored.primary,
            update_delay_ms: stored.update_delay_ms,
            update_parallelism: stored.update_parallelism,
            schedule: stored.schedule,
            direct: stored.direct,
            drain: self.drain.clone(),
            pull_policy: self.pull_policy,
            runs_hooks: self.runs_hooks,
        }
    }

    fn setup(&self) -> Setup {
        let stored = behaviour(self);
        Setup {
            plain: stored.plain,
            optional: stored.optional,
            inherited: stored.inherited,
            cluster_socket: stored.cluster_socket,
            addresses: stored.addresses,
            recognized: stored.recognized,
            plain_directory: stored.plain_directory,
            on_demand: stored.on_demand,
        }
    }

    fn shared(&self) -> Shared {
        Shared::of(self).unwrap_or_default()
    }

    fn writes_outside(&self) -> bool {
        self.pinned || self.shared().writes
    }

    fn host_paths(&self) -> Vec<String> {
        if self.pinned { own_paths(self, true) } else { Vec::new() }
    }

    fn read_only_paths(&self) -> Vec<String> {
        BTreeSet::from_iter(own_paths(self, false)).into_iter().collect()
    }

    fn mirrors(&self) -> Mirrors {
        Mirrors::of(self)
    }

    fn log_directory(&self) -> Option<LogDirectory> {
        LogDirectory::of(self)
    }

    fn fixed_primary(&self) -> Option<bool> {
        self.label(FIXED_PRIMARY)?.parse().ok()
    }

    fn restarts_on_data_loss(&self) -> bool {
        self.label(RESTART_ON_DATA_LOSS).is_none()
    }

    fn pull_period(&self) -> Option<Duration> {
        self.label(PULL_PERIOD)?.parse().ok().map(Duration::from_secs)
    }

    fn is_one_off_only(&self) -> bool {
        self.job && (self.setup().on_demand || self.policy().schedule.is_some())
    }
}

/// An entry of a container's `Binds`.
pub(crate) struct Bind<'a> {
    pub(crate) source: &'a str,
    pub(crate) target: &'a str,
    pub(crate) is_writable: bool,
}

pub(crate) fn binds(options: &ContainerOptions) -> impl Iterator<Item = Bind<'_>> {
    let all = options.host_config.get("Binds").and_then(Value::as_array).into_iter().flatten();
    all.filter_map(|bind| {
        let mut parts = bind.as_str()?.split(':');
        Some(Bind {
            source: parts.next()?,
            target: parts.next()?,
            is_writable: parts.next()?.starts_with("rw"),
        })
    })
}

/// The sources of the binds that are neither the system's nor shared by all nodes.
fn own_paths(options: &ContainerOptions, is_writable: bool) -> Vec<String> {
    let is_own = |path: &&str| {
        path.starts_with('/')
            && !is_system_path(path)
            && !options.shared().paths.keys().any(|top| Path::new(path).starts_with(top))
    };
    let sources =
        binds(options).filter(|bind| bind.is_writable == is_writable).map(|bind| bind.source);
    sources.filter(is_own).map(str::to_owned).collect()
}

/// The host paths of several containers, sorted and each once.
pub fn host_paths_of<'a>(all: impl Iterator<Item = &'a ContainerOptions>) -> Vec<String> {
    all.flat_map(Decode::host_paths).collect::<BTreeSet<_>>().into_iter().collect()
}

/// One unreadable field does not take the others with it, so that a member stays a member.
fn behaviour(options: &ContainerOptions) -> Behaviour {
    let Some(text) = options.label(BEHAVIOUR) else { return Behaviour::default() };
    serde_json::from_str(text).unwrap_or_else(|_| {
        let mut fields: Map<String, Value> = serde_json::from_str(text).unwrap_or_default();
        fields.retain(|name, value| Behaviour::deserialize(json!({ name: value })).is_ok());
        let mut readable = Behaviour::deserialize(Value::Object(fields)).unwrap_or_default();
        // A job that has lost its schedule would run at once.
        readable.on_demand |= options.job;
        readable
    })
}

/// The problem with a service's labels, if there is one.
pub fn unreadable(service: &ServiceSpec) -> Option<Unreadable> {
    let options = service.options();
    let is_bad = |text| serde_json::from_str::<Behaviour>(text).is_err();
    let is_unreadable = options.label(BEHAVIOUR).is_some_and(is_bad)
        || (options.label(Mirrors::LABEL).is_some() && options.mirrors() == Mirrors::default())
        || (options.label(LogDirectory::LABEL).is_some_and(|text| text != LogDirectory::OFF)
            && options.log_directory().is_none())
        || Shared::of(options).is_none()
        || (options.label(BASELINE).is_some() && Baseline::stored(service).is_none());
    is_unreadable.then(|| Unreadable {
        subject: format!("a setting of service {}", service.name),
        effect: "it does not apply until the service is deployed again",
    })
}

/// The policy that a service was first deployed with.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Baseline {
    policy: Policy,
    stop_grace: Duration,
}

impl Baseline {
    fn current(service: &ServiceSpec) -> Self {
        Self { policy: service.options().policy(), stop_grace: service.stop_grace }
    }

    fn stored(service: &ServiceSpec) -> Option<Self> {
        serde_json::from_str(service.options().label(BASELINE)?).ok()
    }
}

/// The definition that a service's hashes cover. A change of policy leaves it as it is.
pub fn hashed(service: &ServiceSpec) -> Cow<'_, ServiceSpec> {
    let mut service = Cow::Borrowed(service);
    for label in [FIXED_PRIMARY, Rules::LABEL] {
        if service.options().label(label).is_some()
            && let Some(options) = service.to_mut().engine.options_mut()
        {
            options.set_label(label, None);
        }
    }
    let Some(Baseline { policy, stop_grace }) = Baseline::stored(&service) else {
        return service;
    };
    let mut first = ServiceSpec { stop_grace, ..service.into_owned() };
    if let Some(options) = first.engine.options_mut() {
        options.set_label(BASELINE, None);
        options.drain = policy.drain;
        options.pull_policy = policy.pull_policy;
        options.runs_hooks = policy.runs_hooks;
        options.change_behaviour(|stored| {
            stored.member_of = policy.member_of;
            stored.primary = policy.primary;
            stored.update_delay_ms = policy.update_delay_ms;
            stored.update_parallelism = policy.update_parallelism;
            stored.schedule = policy.schedule;
            stored.direct = policy.direct;
        });
    }
    Cow::Owned(first)
}

/// Applies the labels by which `flocker compose` creates a service without starting it, or recreates it.
/// Removes those that concern only one deployment.
pub(crate) fn apply_directives(new: &mut ServiceSpec, old: Option<&ServiceSpec>) {
    let Some(options) = new.engine.options_mut() else { return };
    new.stopped |= old.is_none() && options.label(NO_START).is_some();
    options.set_label(NO_START, None);
    options.set_label(PULL_PERIOD, None);
    if let Some(old) = old.filter(|_| options.label(RECREATED).is_none()) {
        options.set_label(RECREATED, old.options().label(RECREATED).map(str::to_owned));
    }
}

/// Keeps a service of an isolated copy isolated under another definition.
pub fn inherit_isolation(new: &mut ServiceSpec, old: Option<&ServiceSpec>) {
    let mark = old.and_then(|old| Mark::of(old.options()));
    if let Some((options, mark)) = new.engine.options_mut().zip(mark) {
        Mark::set(options, Some(&mark));
    }
}

/// Gives a definition the route rules of another. They belong to the routes, and not to a revision.
pub fn inherit_route_rules(new: &mut ServiceSpec, old: &ServiceSpec) {
    if let Some(options) = new.engine.options_mut() {
        options.set_label(Rules::LABEL, old.options().label(Rules::LABEL).map(str::to_owned));
    }
}

/// Gives a definition the baseline of the one that it replaces, or else none. The baseline outlasts
/// updates, so that taking one back does not restart the members that it has not reached.
pub fn inherit_baseline(new: &mut ServiceSpec, old: Option<&ServiceSpec>) {
    let current = Baseline::current(new);
    let label = old
        .map(|old| Baseline::stored(old).unwrap_or_else(|| Baseline::current(old)))
        .filter(|first| *first != current)
        // Whether there is a schedule decides whether the container runs at all.
        .filter(|first| first.policy.schedule.is_some() == current.policy.schedule.is_some())
        .and_then(|first| serde_json::to_string(&first).ok());
    if let Some(options) = new.engine.options_mut() {
        options.set_label(BASELINE, label);
    }
}

impl From<Unreadable> for ApiError {
    fn from(error: Unreadable) -> Self {
        Self::internal(error.to_string())
            .hint("if another node runs a newer release, upgrade this one")
    }
}
