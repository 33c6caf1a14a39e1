//! The `zfs` backend: volumes in a dataset of a ZFS pool, through the programs `zfs` and `zpool`.
//!
//! ```text
//!   zfs.rs ─ volume ─┬─ snapshot, incoming ─ partial, by_hand, outgoing, hold, key, retention, look, changes
//!     │              ├─ held    what ZFS has        (pure)
//!     └─ pool        ├─ record  what it can't know  (pure, a file)
//!         │          └─ name, stream, wants         (pure)
//!         └─ gather, program, state ─ library
//! ```
//!
//! Snapshots are atomic, so that no service is stopped for them. A stream is what `zfs send`
//! makes; it is the receiver's ZFS that checks it. A snapshot's size is what ZFS accounts for it.
//!
//! Works on OpenZFS and on the older user-space ZFS (`zfs-fuse`). What a pool can is asked, not
//! assumed: the older one has no `written`, so that each look for changes there takes a snapshot, and
//! keeps nothing of a stream that was cut.
//!
//! One process at a time owns the dataset, by a lock on the folder that is marked on it.

use std::collections::{BTreeSet, HashMap};
use std::fs;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::Waker;

use flocker_base::{Clock, Epoch, Head, VolumeId, WallTime};

use crate::backend::Backend;
use crate::backend::history::Destination;
use crate::error::{BackendError, Result};
use crate::file_tree::Tree;
use crate::hooks::{Quiesce, Still};
use crate::model::{Ancestor, BranchInfo, Destroy, Guid, Keep, SnapshotInfo, StreamHeader, Usage};
use crate::retention::Retention;
use crate::space::{PoolSpace, VolumeSpace};
use crate::watch::{Place, Watcher};

mod batch;
mod browse;
mod capabilities;
mod changes;
mod datasets;
mod history;
mod hold;
mod incoming;
mod inventory;
mod key;
#[cfg(feature = "libzfs")]
mod library;
mod local_changes;
mod name;
mod outgoing;
mod partial;
mod pool;
mod presence;
mod program;
mod record;
mod retention;
mod snapshot;
mod state;
mod stream;
mod volume;

use self::batch::Gather;
use self::capabilities::Wants;
use changes::Written;
use flocker_base::sync::locked;
use pool::{Abilities, Pool};
use program::Programs;
use record::Record;
use volume::{Volume, record_path};

/// What marks the dataset as ours: the folder that its volumes' records lie in.
const MARK: &str = "flocker:folder";
/// What is written to see whether the pool still takes anything: ZFS answers once that is on its disks.
const PROBE: &str = "flocker:probe=written";
/// The property that holds [`Backend::write_stamp`]'s line.
const STAMP: &str = "flocker:stamp";

/// Volumes in one dataset. See the module for what it can and cannot do.
#[derive(Debug)]
pub struct ZfsBackend {
    pool: Arc<Pool>,
    /// Opened volumes. An entry's lock is held while one is opened, made or destroyed.
    volumes: Mutex<HashMap<VolumeId, Arc<Volume>>>,
    watcher: Watcher,
    _lock: crate::fs::lock::Lock,
}

impl ZfsBackend {
    /// Opens the backend in the dataset `POOL/DATASET`, made if need be. Records and mount points
    /// lie in `folder`.
    ///
    /// # Errors
    /// [`BackendError::Io`]: a name that ZFS would not take, a pool that is not there, a dataset
    /// that belongs to another folder, or another process that uses this one.
    pub fn open(dataset: &str, folder: impl Into<PathBuf>, clock: Arc<dyn Clock>) -> Result<Self> {
        let folder = folder.into();
        let refuse = |why: String| {
            BackendError::io("use", dataset, io::Error::new(io::ErrorKind::InvalidInput, why))
        };
        name::check_dataset(dataset).map_err(|why| refuse(why.to_owned()))?;
        for part in ["records", "live", "looks"] {
            let part = folder.join(part);
            fs::create_dir_all(&part).map_err(|e| BackendError::io("create", &part, e))?;
        }
        let folder = folder.canonicalize().map_err(|e| BackendError::io("find", &folder, e))?;
        let plain = |text: &str| text.len() < 512 && !text.contains(|c: char| c.is_control());
        let Some(home) = folder.to_str().filter(|text| plain(text)) else {
            return Err(refuse(format!("ZFS cannot use a mount point in {}", folder.display())));
        };
        let lock = crate::fs::lock::lock(&folder)?;
        let programs = Programs::new(clock);
        let pool_name = dataset.split('/').next().unwrap_or(dataset);
        let abilities = Abilities::of(&programs, pool_name)?;
        let programs = if abilities.modern { programs } else { programs.one_mount_at_a_time() };
        claim(&programs, dataset, home)?;
        let gather = Gather::new(programs.clone(), abilities.modern);
        let dataset = dataset.to_owned();
        let pool = Arc::new(Pool {
            #[cfg(feature = "libzfs")]
            libzfs: library::Library::open(),
            programs,
            gather,
            dataset,
            folder,
            abilities,
        });
        pool.load_key()?;
        sweep(&pool)?;
        Ok(Self {
            pool,
            volumes: Mutex::new(HashMap::new()),
            watcher: Watcher::default(),
            _lock: lock,
        })
    }

    fn opened(&self) -> MutexGuard<'_, HashMap<VolumeId, Arc<Volume>>> {
        locked(&self.volumes)
    }

    fn volume(&self, id: VolumeId) -> Result<Arc<Volume>> {
        let mut opened = self.opened();
        if let Some(volume) = opened.get(&id).filter(|volume| !volume.is_gone()) {
            return Ok(volume.clone());
        }
        let volume = Arc::new(Volume::open(self.pool.clone(), id)?);
        opened.insert(id, volume.clone());
        Ok(volume)
    }

    /// Makes the dataset of a volume, whole with what `fill` puts in it, or not at all.
    fn found(&self, volume: VolumeId, fill: impl FnOnce(&str) -> Result<()>) -> Result<()> {
        let _opened = self.opened();
        if self.exists(volume)? {
            return Err(BackendError::Exists(volume));
        }
        Record::empty(volume).save(&record_path(&self.pool, volume))?;
        let root = self.pool.root(volume);
        let fresh = format!("{root}{FRESH}");
        let zfs = |doing, args: &[&str]| self.pool.programs.zfs(doing, args).map(drop);
        let own = ["-o", "canmount=off", "-o", "mountpoint=none", "-o", "readonly=on"];
        zfs("create", &[&["create"], &own[..], &["-o", "atime=off", &fresh]].concat())?;
        let filled = fill(&fresh).and_then(|()| zfs("rename", &["rename", &fresh, &root]));
        if filled.is_err()
            && let Err(error) = zfs("destroy", &["destroy", "-r", &fresh])
        {
            tracing::warn!(
                %volume, %error, "a partially created volume remains until the next start"
            );
        }
        filled
    }
}

/// What is added to a volume's name until it is whole.
const FRESH: &str = ".new";

/// Makes the dataset if there is none, and marks it as this folder's.
fn claim(programs: &Programs, dataset: &str, folder: &str) -> Result<()> {
    match programs.zfs("inspect", &["get", "-Hp", "-o", "value", MARK, dataset]) {
        Ok(mark) if mark.trim_end_matches('\n') == folder => return Ok(()),
        Ok(mark) if mark.trim() == "-" => {}
        Ok(mark) => {
            let why = format!(
                "it contains the volumes of {}: specify another dataset, or destroy it if they are \
                 not needed",
                mark.trim()
            );
            return Err(BackendError::io("use", dataset, io::Error::other(why)));
        }
        Err(BackendError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
            let own = ["-o", "canmount=off", "-o", "mountpoint=none", dataset];
            programs.zfs("create", &[&["create"], &own[..]].concat())?;
        }
        Err(error) => return Err(error),
    }
    programs.zfs("mark", &["set", &format!("{MARK}={folder}"), dataset]).map(drop)
}

/// Removes what an interrupted creation, copy of history or look into a snapshot left.
fn sweep(pool: &Pool) -> Result<()> {
    let args = ["list", "-H", "-r", "-t", "filesystem", "-o", "name", &pool.dataset];
    for name in pool.programs.zfs("list", &args)?.lines() {
        let Some(rest) = name.strip_prefix(&format!("{}/", pool.dataset)) else { continue };
        let (volume, part) = rest.split_once('/').unwrap_or((rest, ""));
        let half = volume.strip_suffix(FRESH).is_some_and(is_volume) && part.is_empty();
        let look = is_volume(volume) && part.starts_with(browse::PREFIX);
        let history = is_volume(volume) && part == history::HISTORY;
        if half || look || history {
            match pool.programs.zfs_when_free("destroy", &["destroy", "-r", name]) {
                // Somebody is in it still. It holds nothing of its own, and is in no volume's way.
                Err(error) if look => {
                    browse::avoid(part);
                    tracing::warn!(
                        dataset = name, %error, "a temporary clone remains until the next start"
                    );
                }
                gone => drop(gone?),
            }
        }
    }
    Ok(())
}

fn is_volume(name: &str) -> bool {
    name.parse::<VolumeId>().is_ok_and(|volume| volume.to_string() == name)
}

impl Backend for ZfsBackend {
    fn name(&self) -> &'static str {
        "zfs"
    }

    fn volumes(&self) -> Result<Vec<VolumeId>> {
        let datasets = self.pool.inventory()?;
        let names = datasets.iter().filter_map(|name| name.rsplit('/').next());
        let mut volumes: Vec<VolumeId> =
            names.filter(|name| is_volume(name)).filter_map(|name| name.parse().ok()).collect();
        volumes.sort_unstable();
        Ok(volumes)
    }

    fn create(&self, volume: VolumeId) -> Result<()> {
        self.found(volume, |_dataset| Ok(()))
    }

    fn exists(&self, volume: VolumeId) -> Result<bool> {
        let root = self.pool.root(volume);
        if self.pool.surely_has(&root) {
            return Ok(true);
        }
        let asked = ["list", "-H", "-o", "name", &root];
        match self.pool.programs.zfs("inspect", &asked) {
            Ok(_) => Ok(true),
            Err(BackendError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
                // A pool that is gone is no word about its volumes.
                let pool = ["list", "-H", "-o", "name", &self.pool.dataset];
                self.pool.programs.zfs("inspect", &pool).map(|_| false)
            }
            Err(error) => Err(error),
        }
    }

    fn snapshot(
        &self,
        volume: VolumeId,
        epoch: Epoch,
        now: WallTime,
        guid: Guid,
        quiesce: &dyn Quiesce,
    ) -> Result<Option<SnapshotInfo>> {
        self.volume(volume)?.snapshot(epoch, now, guid, quiesce, None)
    }

    fn snapshot_after(&self, volume: VolumeId, after: Head, keep: &Keep) -> Result<SnapshotInfo> {
        let taken =
            self.volume(volume)?.snapshot(keep.epoch, keep.now, keep.guid, &Still, Some(after))?;
        taken.ok_or(BackendError::NotWritable(volume))
    }

    fn changed(&self, volumes: &[VolumeId]) -> Result<BTreeSet<VolumeId>> {
        if !self.pool.abilities.modern || volumes.is_empty() {
            return Ok(volumes.iter().copied().collect());
        }
        // One that cannot be told of says itself what is wrong.
        let written_to = |id: &VolumeId| self.volume(*id).and_then(|it| it.written_to()).ok()?;
        let datasets: Vec<String> = volumes.iter().filter_map(written_to).collect();
        let written = Written::ask(&self.pool, &datasets)?;
        let may_have = |id: &&VolumeId| {
            let changed = self.volume(**id).and_then(|volume| volume.may_have_changed(&written));
            changed.unwrap_or(true)
        };
        Ok(volumes.iter().filter(may_have).copied().collect())
    }

    fn watch(&self, volume: VolumeId, waker: Waker) -> Result<()> {
        let live = self.live(volume)?.map(Place::Tree);
        self.watcher.watch(volume, live.as_slice(), waker)
    }

    fn list(&self, volume: VolumeId) -> Result<Vec<SnapshotInfo>> {
        Ok(self.volume(volume)?.now()?.line())
    }

    fn lineage(&self, volume: VolumeId) -> Result<Vec<Ancestor>> {
        let now = self.volume(volume)?.now()?;
        Ok(now.record.lineage(&now.line()))
    }

    fn plan(&self, volume: VolumeId, base: Option<Guid>, to: Guid) -> Result<StreamHeader> {
        self.volume(volume)?.plan(base, to)
    }

    fn send(&self, header: &StreamHeader, offset: u64, out: &mut dyn Write) -> Result<()> {
        let raw = self.pool.abilities.takes_raw;
        let volume = self.volume(header.snapshot.volume)?;
        volume.send(header, offset, &Wants { raw, token: None }, out)
    }

    fn send_rest(
        &self,
        header: &StreamHeader,
        offset: u64,
        token: &[u8],
        out: &mut dyn Write,
    ) -> Result<()> {
        let volume = self.volume(header.snapshot.volume)?;
        let wants = Wants::read(token);
        if let Some(token) = wants.token.as_ref().filter(|_| offset > 0)
            && volume.send_rest(header, token, out)?
        {
            return Ok(());
        }
        volume.send(header, 0, &wants, out)
    }

    fn partial(&self, volume: VolumeId) -> Result<Option<StreamHeader>> {
        self.volume(volume)?.partial()
    }

    fn received(&self, header: &StreamHeader) -> Result<u64> {
        match self.volume(header.snapshot.volume).and_then(|volume| volume.part_of(header)) {
            Ok(part) => Ok(part.map_or(0, |part| part.bytes)),
            Err(BackendError::NoVolume(_)) => Ok(0),
            Err(error) => Err(error),
        }
    }

    fn resume_token(&self, header: &StreamHeader) -> Result<Vec<u8>> {
        match self.volume(header.snapshot.volume).and_then(|volume| volume.wants(header)) {
            Ok(wants) => Ok(wants.write()),
            Err(BackendError::NoVolume(_)) => {
                Ok(Wants { raw: self.pool.abilities.takes_raw, token: None }.write())
            }
            Err(error) => Err(error),
        }
    }

    fn receive(
        &self,
        header: &StreamHeader,
        offset: u64,
        input: &mut dyn Read,
    ) -> Result<SnapshotInfo> {
        incoming::check_header(header)?;
        let id = header.snapshot.volume;
        match self.volume(id) {
            Err(BackendError::NoVolume(_)) => match self.create(id) {
                Ok(()) | Err(BackendError::Exists(_)) => self.volume(id)?,
                Err(error) => return Err(error),
            },
            other => other?,
        }
        .receive(header, offset, input)
    }

    fn plan_history(&self, volume: VolumeId, bases: &[Guid], to: Guid) -> Result<StreamHeader> {
        self.volume(volume)?.plan_history(bases, to)
    }

    fn receive_history(
        &self,
        header: &StreamHeader,
        to: &Destination,
        input: &mut dyn Read,
    ) -> Result<()> {
        incoming::check_header(header)?;
        self.volume(header.snapshot.volume)?.receive_history(header, to, input)
    }

    fn sends_backwards(&self) -> bool {
        false
    }

    fn will_build_on(&self, volume: VolumeId, snapshot: Guid) {
        if let Ok(volume) = self.volume(volume) {
            volume.hold(&mut volume.work(), &snapshot);
        }
    }

    fn settle(&self, volume: VolumeId) -> Result<()> {
        // A standing volume is mounted nowhere: its newest snapshot is its content.
        let volume = self.volume(volume)?;
        if let Some(newest) = volume.now()?.newest() {
            volume.hold(&mut volume.work(), &newest.guid);
        }
        Ok(())
    }

    fn promote(&self, volume: VolumeId) -> Result<PathBuf> {
        self.volume(volume)?.promote()
    }

    fn live(&self, volume: VolumeId) -> Result<Option<PathBuf>> {
        self.volume(volume)?.live()
    }

    fn demote(&self, volume: VolumeId, keep: &Keep) -> Result<Option<BranchInfo>> {
        self.volume(volume)?.demote(keep)
    }

    fn branch(&self, volume: VolumeId, keep: &Keep) -> Result<Option<BranchInfo>> {
        self.volume(volume)?.branch(keep)
    }

    fn branches(&self, volume: VolumeId) -> Result<Vec<BranchInfo>> {
        let now = self.volume(volume)?.now()?;
        Ok(now.record.branches(&now.held))
    }

    fn drop_branch(&self, volume: VolumeId, name: &str) -> Result<()> {
        self.volume(volume)?.drop_branch(name)
    }

    fn rollback(
        &self,
        volume: VolumeId,
        to: Guid,
        guid: Guid,
        keep: &Keep,
    ) -> Result<SnapshotInfo> {
        self.volume(volume)?.rollback(to, guid, keep)
    }

    fn clone_volume(
        &self,
        from: VolumeId,
        snapshot: Guid,
        to: VolumeId,
        now: WallTime,
        guid: Guid,
    ) -> Result<SnapshotInfo> {
        let source = self.volume(from)?;
        let mut work = source.work();
        let (number, kept) = source.look(&mut work)?.anywhere(&snapshot)?;
        let origin = source.full_name(number, &kept);
        let info = SnapshotInfo {
            volume: to,
            head: Head::new(Epoch::ZERO, 1),
            guid,
            parent: None,
            taken_at: now,
            ..kept
        };
        self.found(to, |fresh| {
            let dataset = format!("{fresh}/0");
            let first = format!("{dataset}@{}", name::of_snapshot(&info));
            self.pool
                .programs
                .zfs("clone", &["clone", "-o", "canmount=noauto", &origin, &dataset])?;
            self.pool.programs.zfs("snapshot", &["snapshot", &first]).map(drop)
        })?;
        Ok(info)
    }

    fn export(&self, volume: VolumeId, snapshot: Guid, into: &Path) -> Result<()> {
        let look = self.volume(volume)?.look_into(&snapshot)?;
        fs::create_dir(into).map_err(|e| BackendError::io("create", into, e))?;
        let from = look.path().join(".");
        let args = ["-a".as_ref(), "--".as_ref(), from.as_os_str(), into.as_os_str()];
        self.pool.programs.other("cp", "copy", &args)
    }

    fn open(&self, volume: VolumeId, snapshot: Guid) -> Result<Box<dyn Tree>> {
        Ok(Box::new(self.volume(volume)?.look_into(&snapshot)?.into_tree()?))
    }

    fn prune(&self, volume: VolumeId, retention: &Retention) -> Result<usize> {
        self.volume(volume)?.prune(retention)
    }

    fn destroy(&self, id: VolumeId, mode: &Destroy) -> Result<()> {
        let volume = self.volume(id)?;
        volume.destroy(mode)?;
        let mut opened = self.opened();
        opened.remove(&id);
        // Its clones took over what they rest on.
        opened.values().for_each(|volume| volume.forget());
        Ok(())
    }

    fn usage(&self, volume: VolumeId) -> Result<Usage> {
        self.volume(volume)?.usage()
    }

    fn volume_space(&self, volume: VolumeId) -> Result<VolumeSpace> {
        self.volume(volume)?.space()
    }

    fn pool_space(&self) -> Result<Option<PoolSpace>> {
        self.pool.space().map(Some)
    }

    fn reclaim(&self) -> Result<()> {
        self.pool.reclaim()
    }

    fn limit(&self, volume: VolumeId, bytes: Option<u64>) -> Result<()> {
        self.volume(volume)?.limit(bytes)
    }

    fn write_stamp(&self, stamp: &str) -> Result<()> {
        let property = format!("{STAMP}={stamp}");
        self.pool.programs.zfs("write to", &["set", &property, &self.pool.dataset]).map(drop)
    }

    fn read_stamp(&self, _volume: VolumeId) -> Result<String> {
        let arguments = ["get", "-H", "-o", "value", STAMP, &self.pool.dataset];
        let value = self.pool.programs.zfs("inspect", &arguments)?;
        Ok(value.trim().trim_start_matches('-').to_owned())
    }

    fn probe(&self) -> Result<()> {
        self.pool.programs.zfs("write to", &["set", PROBE, &self.pool.dataset]).map(drop)
    }

    fn check_presence(&self, volume: VolumeId) -> Result<Option<Head>> {
        self.volume(volume)?.check_presence()
    }

    fn invalidate(&self, volume: VolumeId) {
        if let Some(volume) = self.opened().get(&volume) {
            volume.forget();
        }
    }

    fn reset_lost_live(&self, volume: VolumeId, _keep: &Keep) -> Result<()> {
        self.volume(volume)?.reset_lost_live()
    }

    fn set_aside(&self, volume: VolumeId, keep: &Keep) -> Result<()> {
        let mut opened = self.opened();
        opened.remove(&volume);
        self.pool.set_aside(volume, keep)
    }

    fn trouble(&self) -> Result<Option<String>> {
        Ok(self.pool.trouble()?.or(self.pool.remains()?))
    }
}
