//! Every command that changes something.
//!
//! In a template, a word in capitals stands for a random choice: see [`Target::word`]. One that begins with `-p`
//! concerns a project.

use flocker::api::{Liveness, Status, VolumeState};
use serde_json::Value;

use super::Command;
use crate::checks::promises::Promise;
use crate::cluster::{self, query};
use crate::machine::Machine;
use crate::machine::startup::{Bug, Conversion};
use crate::projects::{COPY, PAIR, PRIMARY, Release, SHOP, Service, servers};
use crate::random::{chance, pick, try_pick, within};

pub(crate) const ADD_NODE: &str = "add node";
const BROKEN_RELEASE: &str = "broken release";
const FAILED_MIGRATION: &str = "failed migration";
const FAILED_JOB: &str = "failed job";
const CRASHING_RELEASE: &str = "crashing release";
const SLOW_MIGRATION: &str = "slow migration";
pub(crate) const FROM_REPLICA: &str = "replace from replica";
pub(crate) const RETURN_TO_POINT: &str = "return to a point";
pub(crate) const STOPPED_RESTORE: &str = "stopped restore";
const MAX_MACHINES: usize = 4;

pub(crate) struct Operation {
    pub(crate) name: &'static str,
    pub(super) template: &'static str,
    /// The operations and faults that give it something to do.
    pub(crate) prerequisites: &'static [&'static str],
    promise: fn(&Target) -> Option<Promise>,
}

const fn operation(name: &'static str, template: &'static str) -> Operation {
    Operation { name, template, prerequisites: &[], promise: |_| None }
}

/// These stop, start or move containers.
#[rustfmt::skip]
pub(crate) const DISRUPTIVE: &[Operation] = &[
    operation("deploy", "deploy"),
    operation("deploy and wait", "deploy --wait"),
    operation(BROKEN_RELEASE, "deploy --wait"),
    operation("storage change", "deploy --wait"),
    operation("grow", "deploy --wait").after(&["deploy and wait"]),
    operation("project clone", "deploy --clone-from shop --allow-network --allow-schedules"),
    operation("isolated clone", "deploy --clone-from shop"),
    operation("down", "-p down").after(&["deploy"]).promises(|it| Some(Promise::Stopped(it.service))),
    operation("down with volumes", "-p down --volumes --yes").after(&["deploy"]),
    operation("purge", "-p down --purge --yes").after(&["deploy"]).promises(|it| Some(Promise::Stopped(it.service))),
    operation("stop", "-p stop").promises(|it| Some(Promise::Stopped(it.service))),
    operation("start", "-p start").after(&["stop"]),
    operation("restart", "-p restart").promises(|it| Some(Promise::Restarted(it.service))),
    operation("run", "-p run --rm -T --no-deps WRITER job task").promises(|_| Some(Promise::Ran)),
    operation("compose run", "-p compose -f FILE run --rm -T --no-deps WRITER job task").promises(|_| Some(Promise::Ran)),
    operation("compose stop", "-p compose stop -t 5").promises(|it| Some(Promise::Stopped(it.service))),
    operation("compose start", "-p compose start").after(&["compose stop"]),
    operation("compose restart", "-p compose restart"),
    operation("compose down", "-p compose down WEB").after(&["deploy"]),
    operation("service stop", "-p service stop SERVICE").promises(|it| Some(Promise::Stopped(it.service))),
    operation("service start", "-p service start SERVICE").after(&["service stop"]),
    operation("service restart", "-p service restart SERVICE").promises(|it| Some(Promise::Restarted(it.service))),
    operation("service rm", "-p service rm SERVICE --yes").after(&["deploy"]),
    operation("scale", "-p service scale WEB COUNT"),
    operation("rollback", "-p rollback SERVICE --yes").after(&["deploy"]),
    operation("rollback with data", "-p rollback WRITER --data --yes").after(&["deploy"]),
    operation("move", "-p move WRITER --to NODE").promises(|it| Some(Promise::On(it.writer, it.node.index))),
    operation("forced move", "-p move WRITER --to NODE --force"),
    operation("rebalance", "rebalance"),
    operation("drain", "node drain NODE").promises(|it| Some(Promise::Drained(it.node.index))),
    operation("drain for removal", "node drain OTHER --for-removal"),
    operation("partial drain", "node drain NODE --partial"),
    operation("undrain", "node undrain NODE").after(&["drain"]),
    operation(ADD_NODE, "token create --quiet"),
    operation("snapshot rollback", "-p snapshot rollback VOLUME SNAPSHOT --yes").promises(|it| Some(Promise::Restarted(it.writer))),
    operation("import", "-p volume import VOLUME --from files --restart").promises(|it| Some(Promise::Imported(it.writer))),
    operation("branch drop", "volume branch drop BRANCH --yes").after(&["snapshot rollback"]),
    operation("volume restore", "-p backup restore VOLUME --replace").promises(|it| Some(Promise::Restored(it.writer))),
    operation("project restore", "-p backup restore --replace").after(&["backup"]).promises(|it| Some(Promise::ProjectRestored(it.writer))),
    operation(STOPPED_RESTORE, "-p backup restore --replace --no-start").promises(|it| Some(Promise::Stopped(it.service))),
    operation("project rollback", "-p rollback --all --yes").after(&["deploy"]),
    operation("project data rollback", "-p rollback --all --data --yes").after(&["deploy"]).promises(|it| Some(Promise::ProjectRestored(it.writer))),
    operation(RETURN_TO_POINT, "-p rollback --all --point POINT --data --yes").after(&["restore point"]).promises(|it| Some(Promise::ProjectRestored(it.writer))),
    operation(SLOW_MIGRATION, "deploy --wait"),
    operation(FAILED_MIGRATION, "deploy --wait"),
    operation(CRASHING_RELEASE, "deploy --wait"),
    operation(FAILED_JOB, "deploy --wait"),
];

/// These are for nodes that are down.
#[rustfmt::skip]
pub(crate) const EMERGENCY: &[Operation] = &[
    operation("promote", "volume promote STRANDED --yes"),
    operation("promote on empty paths", "volume promote STRANDED --allow-empty --yes"),
    operation("forced promote", "volume promote STRANDED --force --gone DOWN --yes"),
    operation("replace", "-p service replace MEMBER REPLACEMENT --yes"),
    operation(FROM_REPLICA, "-p service replace PRIMARY --from-replica --yes"),
    operation("node rm", "node rm DOWN --yes").after(&["drain for removal"]),
    operation("forced node rm", "node rm DOWN --force --yes"),
    operation("recover", "recover --gone ALL_DOWN --with-members --yes"),
];

/// These leave the containers alone.
#[rustfmt::skip]
pub(crate) const QUIET: &[Operation] = &[
    operation("exec", "-p exec -T SERVICE true"),
    operation("pull", "-p pull -f FILE --ignore-pull-failures"),
    operation("cordon", "node cordon NODE"),
    operation("label", "node label NODE rack=a"),
    operation("rebalance mode", "rebalance --mode off"),
    operation("snapshot", "-p snapshot create VOLUME"),
    operation("restore point", "-p snapshot create --all --name NEW_NAME"),
    operation("restore point rm", "-p snapshot rm --all POINT --yes").after(&["restore point"]),
    operation("lift isolation", "isolation --all --lift schedules").after(&["isolated clone"]),
    operation("snapshot name", "-p snapshot name VOLUME SNAPSHOT NEW_NAME"),
    operation("snapshot rm", "-p snapshot rm VOLUME SNAPSHOT --yes").after(&["snapshot"]),
    operation("file restore", "-p snapshot restore VOLUME SNAPSHOT WRITER --to NEW_NAME"),
    operation("volume create", "volume create spare"),
    operation("volume clone", "-p volume clone VOLUME spare"),
    operation("volume rm", "volume rm spare --yes").after(&["volume create"]),
    operation("volume undelete", "volume undelete spare").after(&["volume clone", "volume rm"]),
    operation("volume set", "-p volume set VOLUME --replicas COUNT"),
    operation("volume resize", "-p volume resize VOLUME 2G"),
    operation("volume scrub", "-p volume scrub VOLUME"),
    operation("export", "-p volume export VOLUME --to NEW_NAME"),
    operation("backup", "-p backup create"),
    operation("backup enable", "backup enable /backups"),
    operation("backup disable", "backup disable"),
    operation("backup set", "-p backup set VOLUME --off"),
    operation("backup prune", "-p backup prune"),
    operation("backup rm", "-p backup rm VOLUME --yes").after(&["backup set"]),
    operation("route add", "-p route add http://shop.test WEB --replace"),
    operation("route rm", "route rm http://shop.test").after(&["route add"]),
    operation("network trust", "network trust 10.0.0.0/8"),
    operation("network untrust", "network untrust 10.0.0.0/8").after(&["network trust"]),
    operation("maintenance on", "-p maintenance on --message later").after(&["route add"]),
    operation("maintenance off", "-p maintenance off").after(&["route add", "maintenance on"]),
    operation("dns add", "dns add shop.test --command set-records"),
    operation("dns rm", "dns rm shop.test").after(&["dns add"]),
    operation("address add", crate::checks::floating::ADD),
    operation("address rm", "address rm 192.0.2.100").after(&["address add"]),
    operation("secret set", "secret set key --file files/imported"),
    operation("secret emptying", "secret set key --empty").after(&["secret set"]),
    operation("secret rm", "secret rm key").after(&["secret set"]),
    operation("token revoke", "token revoke TOKEN"),
    operation("api-token create", "api-token create ci"),
    operation("deploy token", "api-token create pipeline --role deploy --projects shop"),
    operation("api-token grant", "api-token grant pipeline port=25").after(&["deploy token"]),
    operation("api-token ungrant", "api-token ungrant pipeline port=25").after(&["deploy token", "api-token grant"]),
    operation("api-token revoke", "api-token revoke ci").after(&["api-token create"]),
];

pub(crate) fn all() -> impl Iterator<Item = &'static Operation> {
    [DISRUPTIVE, EMERGENCY, QUIET].into_iter().flatten()
}

pub(crate) fn is_quiet(name: &str) -> bool {
    QUIET.iter().any(|operation| operation.name == name)
}

/// What is wrong with the release of an operation that must not succeed.
pub(crate) fn bug_of(name: &str) -> Option<Bug> {
    match name {
        BROKEN_RELEASE => Some(Bug::Exits),
        FAILED_MIGRATION => Some(Bug::FailsHalfWay),
        CRASHING_RELEASE => Some(Bug::Crashes),
        FAILED_JOB => Some(Bug::JobFails),
        _ => None,
    }
}

/// What a command is aimed at.
pub(crate) struct Target {
    via: &'static Machine,
    node: &'static Machine,
    service: Service,
    /// A service with a volume.
    writer: Service,
}

impl Target {
    pub(crate) fn choose(project: &'static str) -> Self {
        Self {
            via: pick(cluster::machines()),
            node: pick(cluster::machines()),
            service: pick(servers(project)),
            writer: pick(servers(project).filter(|service| service.volume().is_some())),
        }
    }

    /// The value of a template's word; `None` if there is nothing to aim at.
    async fn word(&self, word: &str, outage: &Outage) -> Option<String> {
        let project = self.service.project;
        Some(match word {
            "SERVICE" => self.service.name.to_owned(),
            "WRITER" => self.writer.name.to_owned(),
            "WEB" => (project == SHOP).then_some("web")?.to_owned(),
            "VOLUME" => self.writer.volume()?.to_owned(),
            "NODE" => self.node.name.clone(),
            "OTHER" => pick(&cluster::machines()[1..]).name.clone(),
            "COUNT" => within(1..=2).to_string(),
            "NEW_NAME" => format!("new{}", within(0..10_000)),
            "FILE" => Release::next(project).write(),
            "SNAPSHOT" => {
                let list =
                    query(self.via, &format!("-p {project} snapshot ls {}", self.writer.volume()?))
                        .await;
                try_pick(list["snapshots"].as_array()?)
                    .map(|snapshot| &snapshot["id"])
                    .and_then(Value::as_str)?
                    .to_owned()
            }
            "POINT" => {
                let history = query(self.via, &format!("-p {project} history")).await;
                try_pick(history["restore_points"].as_array()?)?["name"].as_str()?.to_owned()
            }
            "BRANCH" => {
                let volumes = self.via.client().status().await.ok()?.volumes;
                let volume = try_pick(volumes.iter().filter(|volume| !volume.branches.is_empty()))?;
                format!("{} {}", volume.name, pick(&volume.branches).name)
            }
            "TOKEN" => {
                query(self.via, "token ls --all").await["tokens"][0]["id"].as_str()?.to_owned()
            }
            "REPLACEMENT" => pick(["--empty", "--from-snapshot"]).to_owned(),
            "PRIMARY" => (project == PAIR).then_some(PRIMARY.name)?.to_owned(),
            "MEMBER" => (self.writer.is_member() && !outage.down.is_empty())
                .then_some(self.writer.name)?
                .to_owned(),
            "STRANDED" => try_pick(&outage.stranded)?.clone(),
            "DOWN" => try_pick(&outage.down)?.clone(),
            "ALL_DOWN" => Some(outage.down.join(",")).filter(|all| !all.is_empty())?,
            other => other.to_owned(),
        })
    }
}

/// What status says of the nodes that are down.
#[derive(Default)]
struct Outage {
    down: Vec<String>,
    /// The volumes without a working master.
    stranded: Vec<String>,
}

impl Outage {
    fn of(status: &Status) -> Self {
        let suspected = status.nodes.iter().filter(|node| node.liveness == Liveness::Suspected);
        let down: Vec<_> = suspected.map(|node| node.name.to_string()).collect();
        let stranded = status.volumes.iter().filter(|volume| volume.state != VolumeState::Active);
        Self { stranded: stranded.map(|volume| volume.name.to_string()).collect(), down }
    }
}

impl Operation {
    const fn after(self, prerequisites: &'static [&'static str]) -> Self {
        Self { prerequisites, ..self }
    }

    pub(crate) fn is_for_emergency(&self) -> bool {
        EMERGENCY.iter().any(|other| other.name == self.name)
    }

    const fn promises(self, promise: fn(&Target) -> Option<Promise>) -> Self {
        Self { promise, ..self }
    }

    pub(crate) fn has_dry_run(&self) -> bool {
        crate::checks::plans::has_dry_run(self.template.trim_start_matches("-p "))
    }

    pub(crate) fn uses_backups(&self) -> bool {
        self.template.contains("backup ")
    }

    pub(crate) async fn command(&self, target: &Target) -> Option<Command> {
        if self.name == FAILED_JOB && target.service.project != SHOP {
            return None;
        }
        if let Some(options) = self.template.strip_prefix("deploy") {
            return Some(Command {
                name: self.name,
                ..Command::deploy(target.via, &self.release(target), options)
            });
        }
        if self.name == ADD_NODE && cluster::machines().len() >= MAX_MACHINES {
            return None;
        }
        let mut via = target.via;
        let mut outage = Outage::default();
        if self.is_for_emergency() {
            via = cluster::first();
            outage = Outage::of(&via.client().status().await.ok()?);
        }
        let project = if self.template.starts_with("-p ") { target.service.project } else { "" };
        let mut words = Vec::new();
        for word in self.template.trim_start_matches("-p ").split(' ') {
            words.push(target.word(word, &outage).await?);
        }
        let command = Command::new(via, project, &words.join(" "));
        Some(Command { name: self.name, promise: (self.promise)(target), ..command })
    }

    fn release(&self, target: &Target) -> Release {
        let release = Release { bug: bug_of(self.name), ..Release::next(target.service.project) };
        match self.name {
            SLOW_MIGRATION => {
                // Members convert one after the other.
                let conversion = Conversion::choose(release.number, release.project == SHOP);
                Release { conversion: Some(conversion), ..release }
            }
            "grow" => Release { is_grown: true, ..release },
            "storage change" => {
                Release { storage: Some(if chance(0.6) { "dir" } else { "pool" }), ..release }
            }
            "project clone" | "isolated clone" => Release { project: COPY, ..release },
            _ => release,
        }
    }
}
