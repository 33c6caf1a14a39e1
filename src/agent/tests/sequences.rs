//! Random edits of two projects' files and random commands, against a cluster in this process.
//!
//! [`Model`] says what Docker Compose would keep. After each step every mount must hold exactly the
//! files of its volume there, and a path that has lost its data must have been named in a warning.
//! `FLOCKER_PROJECT_SEEDS` sets the number of sequences, and `FLOCKER_PROJECT_SEED` the first.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use flocker_base::Name;
use flocker_base::sync::locked;
use flocker_cli::names::{Resolved, Scope, Spelled, resolve};
use rand::rngs::StdRng;
use rand::seq::IteratorRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use tokio::sync::mpsc;

use crate::agent::testing::name;
use crate::agent::wiring::testing::TestCluster;
use crate::api::{
    DownRequest, ErrorCode, Operations as _, ProjectOutcome, RollbackRequest, ServiceRequest,
    VolumeEdit, VolumeReply, VolumeRequest,
};

const PROJECTS: [&str; 2] = ["shop", "blog"];
const SERVICES: [&str; 3] = ["main_db", "web", "worker"];
const KEYS: [&str; 4] = ["data", "logs", "files", "old_data"];
const TARGETS: [&str; 3] = ["/a", "/b", "/c"];
const STEPS: usize = 12;

/// What a file mounts.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Source {
    Key(&'static str),
    Bind(String),
    Anonymous,
}

#[derive(Clone, Debug, Default)]
struct Service {
    tag: &'static str,
    mounts: BTreeMap<&'static str, Source>,
}

#[derive(Clone, Debug, Default)]
struct File {
    services: BTreeMap<&'static str, Service>,
    names: BTreeMap<&'static str, String>,
}

impl File {
    fn sources(&mut self) -> impl Iterator<Item = &mut Source> {
        self.services.values_mut().flat_map(|service| service.mounts.values_mut())
    }

    fn text(&self) -> String {
        let (mut text, mut keys) = ("services:\n".to_owned(), BTreeSet::new());
        for (name, Service { tag, mounts }) in &self.services {
            let mounts = mounts.iter().map(|(target, source)| match source {
                Source::Key(key) => {
                    keys.insert(*key);
                    format!("{key}:{target}")
                }
                Source::Bind(path) => format!("{path}:{target}"),
                Source::Anonymous => (*target).to_owned(),
            });
            let mounts: Vec<String> = mounts.collect();
            text += &format!(
                "  {name}: {{image: 'app:{tag}', expose: [1], volumes: {mounts:?}, deploy: \
                 {{update_config: {{monitor: 0s}}}}}}\n"
            );
        }
        let define = |key: &str| match self.names.get(key) {
            Some(name) => format!("{key}: {{name: {name}}}"),
            None => format!("{key}: "),
        };
        format!(
            "{text}volumes: {{{}}}\n",
            keys.into_iter().map(define).collect::<Vec<_>>().join(", ")
        )
    }

    /// Docker's name of a volume, or the path of a bind mount.
    fn identity(&self, project: &str, source: &Source) -> Option<String> {
        match source {
            Source::Key(key) => {
                Some(self.names.get(key).cloned().unwrap_or(format!("{project}_{key}")))
            }
            Source::Bind(path) => Some(path.clone()),
            Source::Anonymous => None,
        }
    }
}

/// The identity of the volume at each target.
type Mounts = BTreeMap<&'static str, String>;

/// One project under Docker Compose.
#[derive(Debug, Default)]
struct Model {
    file: File,
    /// The files in each volume.
    volumes: BTreeMap<String, BTreeSet<String>>,
    /// What each service mounts, or did before it was removed.
    mounts: BTreeMap<&'static str, Mounts>,
    running: BTreeSet<&'static str>,
}

impl Model {
    /// The mounts after a deployment of this file.
    fn planned(&self, project: &str, file: &File) -> BTreeMap<&'static str, Mounts> {
        let sources = file.services.values().flat_map(|service| service.mounts.values());
        let claimed: BTreeSet<String> =
            sources.filter_map(|source| file.identity(project, source)).collect();
        let of = |name: &str, service: &Service| {
            let of_image = (service.tag == "volume").then_some((&"/auto", &Source::Anonymous));
            let mounts = service.mounts.iter().chain(of_image).map(|(target, source)| {
                let before = self.mounts.get(name).and_then(|mounts| mounts.get(target));
                let inherited =
                    before.filter(|own| !claimed.contains(*own) && self.volumes.contains_key(*own));
                let identity = file.identity(project, source).or(inherited.cloned());
                (*target, identity.unwrap_or(format!("anonymous {name} {target}")))
            });
            mounts.collect()
        };
        file.services.iter().map(|(name, service)| (*name, of(name, service))).collect()
    }
}

/// How often each outcome was seen, in all sequences.
type Tally = std::sync::Mutex<BTreeMap<&'static str, u64>>;

struct Sequence<'a> {
    cluster: TestCluster,
    random: StdRng,
    models: [Model; 2],
    counter: u32,
    tally: &'a Tally,
    log: Log,
}

/// Prints the steps of a sequence that fails.
struct Log(u64, Vec<String>);

impl Drop for Log {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!(
                "{}\nreplay: FLOCKER_PROJECT_SEED={} FLOCKER_PROJECT_SEEDS=1",
                self.1.join("\n"),
                self.0
            );
        }
    }
}

impl Sequence<'_> {
    fn note(&mut self, outcome: &'static str, details: &dyn fmt::Debug) {
        *locked(self.tally).entry(outcome).or_default() += 1;
        self.log.1.push(format!("{outcome}: {details:?}"));
    }

    fn pick<T>(&mut self, all: impl IntoIterator<Item = T>) -> Option<T> {
        all.into_iter().choose(&mut self.random)
    }

    async fn resolve(&self, project: usize, spelled: Result<Spelled, String>) -> Resolved {
        let names = self.cluster.nodes[0].api.names().await.expect("names");
        let scope = Scope::Named(name(PROJECTS[project]));
        let found = resolve(&names, &scope, &spelled.expect("a name")).expect("resolves");
        assert_eq!(found.project, Some(name(PROJECTS[project])));
        found
    }

    async fn service(&self, project: usize, service: &str) -> Name {
        self.resolve(project, Spelled::service(service)).await.name().expect("a name")
    }

    /// Checks every mount against the model, and then lets each service write to each.
    async fn check_and_write(&mut self) {
        self.cluster.settle().await;
        for write in [false, true] {
            for (project, prefix) in PROJECTS.iter().enumerate() {
                for service in self.models[project].running.clone() {
                    let (name, mounts) =
                        (self.service(project, service).await, &self.models[project].mounts);
                    let mounts = mounts[service].clone();
                    assert!(
                        self.cluster.mounts(name.as_str()).keys().eq(mounts.keys()),
                        "{name}: {mounts:?}"
                    );
                    for (target, volume) in mounts {
                        let expected =
                            self.models[project].volumes.entry(volume.clone()).or_default();
                        if write {
                            self.counter += 1;
                            let file = format!("{prefix}-{}", self.counter);
                            self.cluster.touch(name.as_str(), target, &file);
                            expected.insert(file);
                        } else {
                            let found =
                                BTreeSet::from_iter(self.cluster.files(name.as_str(), target));
                            assert_eq!(found, *expected, "{name} at {target}, in {volume}");
                        }
                    }
                }
            }
        }
    }

    fn source(&mut self) -> Source {
        match self.random.random_range(0..7) {
            0 => Source::Anonymous,
            1 | 2 => Source::Bind(format!("./{}", self.pick(["data", "media"]).expect("a path"))),
            _ => Source::Key(self.pick(KEYS).expect("a key")),
        }
    }

    /// Changes a file. Returns the old and new path if a directory was renamed with its files.
    fn edit(&mut self, project: usize, file: &mut File) -> Option<(String, String)> {
        let (service, target) = (self.pick(SERVICES)?, self.pick(TARGETS)?);
        let (key, other, source) = (self.pick(KEYS)?, self.pick(KEYS)?, self.source());
        let (tag, project) = (self.pick(["1", "2", "volume"])?, PROJECTS[project]);
        let is_used =
            |file: &mut File, key| file.sources().any(|source| *source == Source::Key(key));
        match self.random.random_range(0..12) {
            0 => drop(file.services.get_mut(service)?.mounts.remove(target)),
            1 if file.services.len() > 1 => drop(file.services.remove(service)),
            2 => file.services.get_mut(service)?.tag = tag,
            3 | 4 => {
                let renamed = file.services.remove(service)?;
                file.services.insert(self.pick(SERVICES)?, renamed);
            }
            // A key is renamed, with or without the `name` that keeps its data.
            choice @ (5 | 6) if is_used(file, key) && !is_used(file, other) => {
                let kept = file.identity(project, &Source::Key(key)).filter(|_| choice == 5);
                file.names.remove(other);
                file.names.extend(kept.map(|name| (other, name)));
                file.sources()
                    .filter(|own| **own == Source::Key(key))
                    .for_each(|own| *own = Source::Key(other));
            }
            7 => match self.pick(["live", "test", ""])? {
                "" => drop(file.names.remove(key)),
                name => drop(file.names.insert(key, format!("{project}.{name}"))),
            },
            8 => {
                let old =
                    self.pick(file.sources().filter(|own| matches!(own, Source::Bind(_))))?.clone();
                let new = format!("./moved{}", self.counter);
                file.sources()
                    .filter(|own| **own == old)
                    .for_each(|own| *own = Source::Bind(new.clone()));
                return file.identity(project, &old).map(|old| (old, new));
            }
            _ => {
                let new = || Service { tag, ..Service::default() };
                file.services.entry(service).or_insert_with(new).mounts.insert(target, source);
            }
        }
        None
    }

    async fn deploy(&mut self, project: usize) {
        let mut file = self.models[project].file.clone();
        let mut moved = None;
        for _ in 0..self.random.random_range(1..4) {
            moved = moved.or_else(|| self.edit(project, &mut file));
        }
        while file.services.is_empty() {
            self.edit(project, &mut file);
        }
        let (text, remove_orphans) = (file.text(), self.random.random_bool(0.7));
        self.log
            .1
            .push(format!("--- {}, remove orphans: {remove_orphans}\n{text}", PROJECTS[project]));
        let before = self.records().await;
        let mut adopt = None;
        let reply = loop {
            let options = |request: &mut crate::api::ProjectRequest| {
                (request.remove_orphans, request.adopt) = (remove_orphans, adopt);
            };
            match self.cluster.try_up_as(PROJECTS[project], &text, options).await {
                Ok(reply) => break reply,
                Err(error) => {
                    assert!(
                        error.code == ErrorCode::BadManifest && !error.hint.is_empty(),
                        "{error:?}"
                    );
                    assert_eq!(self.records().await, before, "a refusal changes nothing");
                    let renames = moved.as_ref().is_some_and(|(old, new)| {
                        error.message.starts_with(&format!("{new} replaces {old},"))
                    });
                    if adopt.is_some() || !error.message.contains(" replaces ") {
                        return self.note("refused", &error);
                    }
                    let binds = file.sources().filter(|own| matches!(own, Source::Bind(_))).count();
                    adopt = Some(renames && binds == 1);
                }
            }
        };
        let ProjectOutcome::Deployed(reply) = reply.outcome else { panic!("{reply:?}") };
        if let Some((old, new)) = moved.filter(|_| adopt == Some(true)) {
            let model = &mut self.models[project];
            let files = model.volumes.remove(&old).unwrap_or_default();
            model.volumes.insert(new.clone(), files);
            model
                .mounts
                .values_mut()
                .flat_map(Mounts::values_mut)
                .filter(|own| **own == old)
                .for_each(|own| own.clone_from(&new));
            self.note("kept a renamed directory", &new);
        }
        self.note("deployed", &reply.warnings);
        let earlier = self.apply(project, file, remove_orphans, &reply.warnings);
        if self.random.random_bool(0.3) {
            self.roll_back(project, earlier).await;
        }
    }

    async fn records(&self) -> String {
        let node = &self.cluster.nodes[0];
        let services: Vec<_> = node.cx.map_view().services().map(|own| own.spec.clone()).collect();
        format!("{:?} {}", node.api.names().await, serde_json::json!(services))
    }

    /// Follows a deployment in the model. Returns the earlier mounts of the services whose targets changed.
    fn apply(
        &mut self,
        project: usize,
        file: File,
        remove_orphans: bool,
        warnings: &[String],
    ) -> BTreeMap<&'static str, Mounts> {
        let model = &mut self.models[project];
        let mut planned = model.planned(PROJECTS[project], &file);
        let (mut changed, mut left_behind) = (BTreeMap::new(), 0);
        for (service, old) in std::mem::take(&mut model.mounts) {
            let was_running = model.running.contains(service);
            if !(planned.contains_key(service) || was_running && remove_orphans) {
                planned.extend(was_running.then_some((service, old)));
                continue;
            }
            for (target, volume) in old
                .iter()
                .filter(|(_, own)| model.volumes.get(*own).is_some_and(|files| !files.is_empty()))
            {
                let named =
                    format!("service {}: the data at {target} is ", service.replace('_', "-"));
                let is_kept = planned.get(service).and_then(|new| new.get(target)) == Some(volume);
                assert_eq!(
                    warnings.iter().any(|warning| warning.starts_with(&named)),
                    !is_kept,
                    "{named}"
                );
                left_behind += usize::from(!is_kept);
            }
            if was_running && planned.get(service).is_some_and(|new| *new != old) {
                changed.insert(service, old);
            }
        }
        model.running = planned.keys().copied().collect();
        (model.mounts, model.file) = (planned, file);
        if left_behind > 0 {
            self.note("left data behind", &left_behind);
        }
        changed
    }

    /// Takes back the update of one of these services, after it has written.
    async fn roll_back(&mut self, project: usize, earlier: BTreeMap<&'static str, Mounts>) {
        let Some((service, mounts)) = self.pick(earlier) else { return };
        let volumes = self.models[project].volumes.clone();
        self.check_and_write().await;
        let data = self.random.random_bool(0.5);
        let request =
            RollbackRequest { service: self.service(project, service).await, to: None, data };
        let done = self.cluster.nodes[0].api.rollback(request, mpsc::channel(1).0).await;
        if let Err(error) = done {
            assert!(data && error.code == ErrorCode::Usage, "{error:?}");
            return self.note("rollback refused", &error);
        }
        let model = &mut self.models[project];
        for volume in mounts.values().filter(|_| data) {
            model.volumes.insert(volume.clone(), volumes.get(volume).cloned().unwrap_or_default());
        }
        model.mounts.insert(service, mounts);
        self.note(if data { "rolled back with data" } else { "rolled back" }, &service);
    }

    /// Snapshots a volume of the file, lets the services write, and returns to the snapshot.
    async fn restore(&mut self, project: usize) -> Option<()> {
        let model = &self.models[project];
        let mounted: BTreeSet<&String> =
            model.running.iter().flat_map(|own| model.mounts[own].values()).collect();
        let sources = model.file.services.values().flat_map(|service| service.mounts.values());
        let sources = sources.filter_map(|source| {
            Some((source.clone(), model.file.identity(PROJECTS[project], source)?))
        });
        let sources: Vec<_> = sources.filter(|(_, identity)| mounted.contains(identity)).collect();
        let (source, identity) = self.pick(sources)?;
        let written = if let Source::Key(key) = source { key } else { &identity };
        let found = self.resolve(project, Spelled::volume(written)).await;
        let (volume, api) =
            (found.name::<Name>().expect("a name"), self.cluster.nodes[0].api.clone());
        let taken = api
            .volume(VolumeRequest::Snapshot { volume: volume.clone() }, mpsc::channel(1).0)
            .await;
        let Ok(VolumeReply::Changed(taken)) = taken else { panic!("{taken:?}") };
        let (snapshot, files) =
            (taken.snapshot.expect("a snapshot"), self.models[project].volumes[&identity].clone());
        self.check_and_write().await;
        let (progress, dry_run) = (mpsc::channel(1).0, false);
        let done = match found.member.filter(|_| found.has_siblings) {
            Some(member) => {
                self.note("restored a member", &written);
                api.edit_volume(
                    VolumeEdit::RollBackMember { volume, member, snapshot, dry_run },
                    progress,
                )
                .await
                .map(drop)
            }
            None => {
                self.note("restored a volume", &written);
                api.volume(VolumeRequest::Rollback { volume, snapshot, dry_run }, progress)
                    .await
                    .map(drop)
            }
        };
        done.expect("rolls back");
        self.models[project].volumes.insert(identity, files);
        Some(())
    }

    async fn command(&mut self, project: usize) -> Option<()> {
        let service = self.pick(self.models[project].running.clone())?;
        let (cluster_name, api) =
            (self.service(project, service).await, self.cluster.nodes[0].api.clone());
        match self.random.random_range(0..7) {
            choice @ (0 | 1) => {
                let request = DownRequest {
                    project: name(PROJECTS[project]),
                    volumes: choice == 1,
                    purge: false,
                };
                let reply = api.down(request).await.expect("removes the project");
                let model = &mut self.models[project];
                model.running.clear();
                model.volumes.retain(|identity, _| choice == 0 || identity.starts_with("./"));
                self.note(if choice == 0 { "down" } else { "down with volumes" }, &reply);
            }
            2 => {
                api.remove_service(cluster_name).await.expect("removes the service");
                self.models[project].running.remove(service);
                self.note("removed a service", &service);
            }
            3 => {
                let request = ServiceRequest::Restart { service: cluster_name };
                api.service(request, mpsc::channel(1).0).await.expect("restarts");
                self.note("restarted", &service);
            }
            _ => self.restore(project).await?,
        }
        Some(())
    }
}

async fn run(seed: u64, tally: &Tally) {
    let mut cluster =
        TestCluster::with_containers(if seed.is_multiple_of(8) { 2 } else { 1 }).await;
    cluster.declare_image_volumes();
    let (random, log) = (StdRng::seed_from_u64(seed), Log(seed, Vec::new()));
    let mut sequence =
        Sequence { cluster, random, models: Default::default(), counter: 0, tally, log };
    for _ in 0..STEPS {
        let project = sequence.random.random_range(0..PROJECTS.len());
        if sequence.random.random_bool(0.7) || sequence.command(project).await.is_none() {
            sequence.deploy(project).await;
        }
        sequence.check_and_write().await;
    }
}

#[test]
fn random_edits_and_commands_neither_lose_nor_mix_data() {
    let setting =
        |name, default| std::env::var(name).map_or(default, |text| text.parse().expect(name));
    let (first, count): (u64, u64) =
        (setting("FLOCKER_PROJECT_SEED", 0), setting("FLOCKER_PROJECT_SEEDS", 24));
    let tally = Tally::default();
    for seed in first..first + count {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.expect("a runtime").block_on(Box::pin(run(seed, &tally)));
    }
    let tally = locked(&tally);
    eprintln!("{count} sequences: {tally:?}");
    let expected =
        ["refused", "left data behind", "rolled back", "restored a member", "down with volumes"];
    assert!(count < 24 || expected.iter().all(|outcome| tally.contains_key(outcome)), "{tally:?}");
}

#[tokio::test]
async fn a_project_that_adopts_still_finds_the_volume_of_its_removed_service() {
    Box::pin(run(1735, &Tally::default())).await;
}
