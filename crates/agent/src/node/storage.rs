//! Opens the storage backend, which is chosen at the first start and then kept. A change of backend
//! that would leave volumes behind is refused.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, bail};
use flocker_api::{ApiError, ErrorCode};
use flocker_base::{Clock, Name, StoreId, durable};
use flocker_engine::orphans;
use flocker_protocol::config::UpOptions;
use flocker_protocol::config::storage::StorageChoice;
use flocker_replicate::btrfs::{Backing, POOL_MIN_BYTES, Pool, PoolError, is_btrfs};
use flocker_replicate::{
    Backend, BtrfsBackend, DirBackend, DualBackend, MissingBackend, ReplicatorConfig, ZfsBackend,
};

pub mod loss;

use self::loss::Site;
use super::disk_activity::BlockDevices;
use super::state_dir::engine_config;

const VERSION: u8 = 1;
const LIMIT: usize = 8192;

/// The volumes' place, opened.
#[derive(Debug)]
pub struct Storage {
    pub backend: Arc<dyn Backend>,
    /// Its kind, as peers are told: copies of a volume are kept on one kind.
    pub kind: Name,
    /// A folder of its disk.
    pub folder: PathBuf,
    /// What it is, for people.
    pub shown: String,
    /// The file system that this node mounted for it.
    pub pool: Option<Pool>,
    /// Where the pool belongs. `None` for substituted storage.
    pub site: Option<Site>,
    /// Where the pool should have been, if the node runs without it.
    pub missing: Option<PathBuf>,
}

/// How what is stored here is sent to others.
pub fn replication(options: &UpOptions) -> ReplicatorConfig {
    let bandwidth = options.bandwidth.clone();
    ReplicatorConfig { bandwidth, clock_unproven: true, ..ReplicatorConfig::default() }
}

/// What storage is opened with.
struct Opening<'a> {
    home: &'a Path,
    store: StoreId,
    options: &'a UpOptions,
    /// Whether this node had it before: then it has to be there.
    kept: bool,
    clock: &'a Arc<dyn Clock>,
}

impl Storage {
    /// Opens what the node has, or what was asked for if it has none.
    pub fn open(
        home: &Path,
        options: &UpOptions,
        store: StoreId,
        clock: &Arc<dyn Clock>,
        substitute: Option<&Arc<dyn Backend>>,
    ) -> Result<Self> {
        if let Some(backend) = substitute {
            return storage(Arc::clone(backend), home.to_owned(), backend.name().to_owned(), None);
        }
        let opening = |kept| Opening { home, store, options, kept, clock };
        let kept = read(home)?;
        let given = &options.storage;
        let (choice, storage) = match kept {
            Some(kept) if *given == StorageChoice::Auto || *given == kept => {
                return opening(true).reopen(&kept);
            }
            Some(kept) => {
                let Storage { backend, pool, .. } = opening(true).reopen(&kept)?;
                let held = backend.volumes()?.len();
                drop(backend);
                // The new storage may need the mount point.
                pool.filter(|_| held == 0).into_iter().for_each(Self::close);
                refuse_change(&kept, given, held)?;
                (given.clone(), opening(false).open(given)?)
            }
            None if *given == StorageChoice::Auto => opening(false).best()?,
            None => (given.clone(), opening(false).open(given)?),
        };
        durable::write(&home.join("storage"), VERSION, choice.to_string().as_bytes())?;
        Ok(Self { site: Some(opening(false).site(choice)), ..storage })
    }

    /// The block devices that hold the volumes. Those of a ZFS pool are unknown.
    pub fn devices(&self) -> BlockDevices {
        match self.kind.as_str() {
            "btrfs" | "dir" => BlockDevices::below(&self.folder),
            _ => BlockDevices::default(),
        }
    }

    /// Ends its use: the file system goes with this process, which may still have files of it open.
    pub fn close(pool: Pool) {
        let folder = pool.folder().to_owned();
        if pool.has_lost_file() {
            return tracing::warn!(folder = %folder.display(), "the pool has no file, so it stays mounted");
        }
        if let Err(error) = pool.detach() {
            tracing::info!(folder = %folder.display(), "the volumes stay mounted: {error}");
        }
    }
}

/// What the node had, if it was started before.
fn read(home: &Path) -> Result<Option<StorageChoice>> {
    let path = home.join("storage");
    if let Some((_, bytes)) = durable::read(&path, VERSION, LIMIT)? {
        let text = String::from_utf8_lossy(&bytes);
        let choice = text.parse().with_context(|| {
            format!(
                "{} specifies storage that this version does not support: upgrade flocker",
                path.display()
            )
        })?;
        return Ok(Some(choice));
    }
    // Before there was a choice there were plain folders.
    Ok(home.join("volumes").exists().then_some(StorageChoice::Dir))
}

fn refuse_change(kept: &StorageChoice, given: &StorageChoice, held: usize) -> Result<()> {
    if held == 0 {
        return Ok(());
    }
    let what = format!(
        "this node stores {held} volume(s) on {kept}, which cannot be converted to {given}"
    );
    let hint = "omit --storage; or add a node with the other storage, move the services there, and \
         remove this one";
    Err(ApiError::new(ErrorCode::Usage, what).hint(hint).into())
}

impl Opening<'_> {
    fn site(&self, choice: StorageChoice) -> Site {
        Site { home: self.home.to_owned(), choice, store: self.store }
    }

    /// Opens the storage that the node had. If its pool is gone, the node gets a new one on request, or runs without.
    fn reopen(&self, choice: &StorageChoice) -> Result<Storage> {
        let site = self.site(choice.clone());
        if site.is_requested()
            && let Some(pool) = site.pool_without_file()
        {
            // Whatever has taken the file's place is not known to be a pool of this node.
            let (file, aside) =
                (site.file(), format!("replaced-{}", self.clock.wall().as_millis()));
            if file.exists() {
                std::fs::rename(&file, file.with_extension(aside))
                    .with_context(|| format!("cannot move {} away", file.display()))?;
            }
            pool.detach()?;
        }
        let missing = site.missing().filter(|_| site.pool_without_file().is_none());
        let storage = match missing {
            None => self.open(choice)?,
            Some(place) if site.is_requested() => {
                Opening { kept: false, ..*self }.open(choice).or_else(|error| {
                    tracing::error!("cannot create a new pool: {error:#}");
                    self.without_pool(choice, place)
                })?
            }
            Some(place) => self.without_pool(choice, place)?,
        };
        site.mark(false);
        Ok(Storage { site: Some(site), ..storage })
    }

    fn without_pool(&self, choice: &StorageChoice, place: PathBuf) -> Result<Storage> {
        let name = if matches!(choice, StorageChoice::Zfs(_)) { "zfs" } else { "btrfs" };
        let pool = Arc::new(MissingBackend::new(name, place.clone()));
        let plain = Arc::new(DirBackend::open(self.home.join("plain"))?);
        let shown = format!("{}, which is missing", place.display());
        let storage =
            storage(Arc::new(DualBackend::new(pool, plain)?), self.home.to_owned(), shown, None)?;
        Ok(Storage { missing: Some(place), ..storage })
    }

    /// The best that this machine has.
    fn best(&self) -> Result<(StorageChoice, Storage)> {
        if rustix::process::geteuid().is_root() {
            let choice = if is_btrfs(self.home) {
                StorageChoice::Btrfs(self.home.join("btrfs"))
            } else {
                StorageChoice::Pool
            };
            match self.open(&choice) {
                Ok(storage) => return Ok((choice, storage)),
                Err(error) => tracing::info!("storing volumes in plain directories: {error:#}"),
            }
        }
        Ok((StorageChoice::Dir, self.open(&StorageChoice::Dir)?))
    }

    /// Opens the pool, and the plain directories that volumes can choose instead.
    fn open(&self, choice: &StorageChoice) -> Result<Storage> {
        if matches!(choice, StorageChoice::Auto | StorageChoice::Dir) {
            return self.open_pool(choice);
        }
        let plain = Arc::new(DirBackend::open(self.home.join("plain"))?);
        let storage = self.open_pool(choice)?;
        Ok(Storage { backend: Arc::new(DualBackend::new(storage.backend, plain)?), ..storage })
    }

    fn open_pool(&self, choice: &StorageChoice) -> Result<Storage> {
        match choice {
            StorageChoice::Auto | StorageChoice::Dir => {
                let folder = self.home.join("volumes");
                let backend = Arc::new(DirBackend::open(&folder)?);
                let shown = format!("plain directories in {}", folder.display());
                storage(backend, folder, shown, None)
            }
            StorageChoice::Btrfs(folder) => {
                let backend = self.btrfs(folder)?;
                storage(backend, folder.clone(), format!("btrfs in {}", folder.display()), None)
            }
            StorageChoice::Zfs(dataset) => {
                let folder = self.home.join("zfs");
                let backend = ZfsBackend::open(dataset, &folder, Arc::clone(self.clock))?;
                storage(Arc::new(backend), folder, format!("ZFS in {dataset}"), None)
            }
            StorageChoice::Device(device) => {
                let (label, at) = (self.site(choice.clone()).label(), self.home.join("pool"));
                let pool = self.mount(|| Pool::open_device(device, &label, !self.kept, &at))?;
                let folder = pool.folder().join("flocker");
                match self.btrfs(&folder) {
                    Ok(backend) => {
                        let shown = format!("btrfs on {}", device.display());
                        storage(backend, folder, shown, Some(pool))
                    }
                    Err(error) => {
                        Storage::close(pool);
                        Err(error)
                    }
                }
            }
            StorageChoice::Pool => {
                let is_new = !self.kept && !self.file().exists();
                let pool = self.pool()?;
                let folder = pool.folder().join("flocker");
                let backend = match self.check_reservation(&pool).and_then(|()| self.btrfs(&folder))
                {
                    Ok(backend) => backend,
                    Err(error) => {
                        Storage::close(pool);
                        if is_new {
                            let _what_it_was_made_for = std::fs::remove_file(self.file());
                        }
                        return Err(error);
                    }
                };
                let shown = format!("btrfs in {}", self.file().display());
                storage(backend, folder, shown, Some(pool))
            }
        }
    }

    fn file(&self) -> PathBuf {
        self.site(StorageChoice::Pool).file()
    }

    fn pool(&self) -> Result<Pool> {
        let file = self.file();
        if let Some(pool) = self.site(StorageChoice::Pool).pool_without_file().filter(|_| self.kept)
        {
            return Ok(pool);
        }
        let exists = file.exists();
        let bytes = match self.options.pool_bytes {
            Some(bytes) => bytes,
            None if exists => 0,
            // The other half is for all else on that disk.
            None => room(self.home)? / 2,
        };
        if !exists && bytes < POOL_MIN_BYTES {
            bail!("not enough free space for a pool in {}", self.home.display());
        }
        self.mount(|| Pool::open_with_limit(&file, bytes, &self.home.join("pool")))
    }

    /// A pool that has failed cannot be mounted while services of a crashed agent still use it.
    fn mount(&self, open: impl Fn() -> Result<Pool, PoolError>) -> Result<Pool> {
        let opened = open();
        if self.kept && matches!(opened, Err(PoolError::Refused { action: "mount", .. })) {
            let engine = engine_config(self.home)?;
            if orphans::kill_below(&engine, &self.home.join("pool")).is_ok_and(|count| count > 0) {
                tracing::warn!("killed the services that used the failed pool");
                return Ok(open()?);
            }
        }
        Ok(opened?)
    }

    /// `auto` chooses no pool that cannot reserve its space.
    fn check_reservation(&self, pool: &Pool) -> Result<()> {
        if self.kept || self.options.storage != StorageChoice::Auto {
            return Ok(());
        }
        let Some(mut reservation) = pool.reservation()? else { return Ok(()) };
        reservation.adjust(self.clock.boot())?;
        if reservation.backing() == Backing::Unsupported {
            bail!("the file system of {} cannot reserve space for a pool", self.home.display());
        }
        Ok(())
    }

    /// Opens the folder if it is this node's, or nobody's yet.
    fn btrfs(&self, folder: &Path) -> Result<Arc<BtrfsBackend>> {
        let mark = folder.join("owner");
        let owner = durable::read(&mark, VERSION, LIMIT)?.map(|(_, bytes)| bytes);
        match &owner {
            Some(owner) if owner == self.store.as_bytes() => {}
            Some(_) => bail!(
                "{} contains volumes of another node: give each node its own directory",
                folder.display()
            ),
            None if self.kept => bail!("{} has none of this node's volumes", folder.display()),
            None => {}
        }
        let backend = Arc::new(BtrfsBackend::open_with_logs(folder, self.home.join("wal"))?);
        if owner.is_none() {
            durable::write(&mark, VERSION, self.store.as_bytes())?;
        }
        Ok(backend)
    }
}

fn storage(
    backend: Arc<dyn Backend>,
    folder: PathBuf,
    shown: String,
    pool: Option<Pool>,
) -> Result<Storage> {
    let kind = Name::new(backend.name())?;
    Ok(Storage { backend, kind, folder, shown, pool, site: None, missing: None })
}

/// What is free on the folder's disk, in bytes.
fn room(folder: &Path) -> Result<u64> {
    let disk = rustix::fs::statvfs(folder).context("cannot determine the free space")?;
    Ok(disk.f_bavail.saturating_mul(disk.f_frsize))
}
