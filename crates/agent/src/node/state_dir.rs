//! Opens the state directory: the store, the identity and the node's name. It creates or joins a
//! cluster if there is no identity yet, and never replaces one.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use flocker_api::{ApiError, ErrorCode};
use flocker_base::{Clock, ClusterId, Name, durable};
use flocker_engine::process::ProcessConfig;
use flocker_gossip::identity::{Authority, NodeIdentity, Outside};
use flocker_gossip::join::{JoinString, KnownNode, Newcomer, Seed, Takes, join_as};
use flocker_gossip::store::{StateDb, StoreError};
use flocker_protocol::config::UpOptions;
use rand::Rng as _;
use rand::rngs::StdRng;
use serde::{Deserialize, Serialize};

use super::address::Advertised;
use super::erasure::FormerCluster;
use super::{external_ca, seeds};

const SETTINGS_VERSION: u8 = 1;
const MAX_SETTINGS: usize = 4096;
const DEFAULT_REGION: &str = "default";

/// A node's folder, opened.
#[derive(Debug)]
pub struct StateDir {
    pub folder: PathBuf,
    pub db: StateDb,
    pub identity: NodeIdentity,
    pub name: Name,
    pub region: Name,
    /// Nodes that the join told of.
    pub known: Vec<KnownNode>,
    /// Where others are sought that are at no address in the book.
    pub seeds: Vec<Seed>,
    /// Whether this start made the cluster.
    pub founded: bool,
    /// Set if the node was removed and has erased its keys. Its identity is then a stand-in.
    pub former: Option<FormerCluster>,
}

/// What a node keeps of its command line.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Settings {
    name: Name,
    region: Name,
}

impl StateDir {
    /// Opens the folder; makes or joins a cluster if it has none.
    pub async fn open(options: &UpOptions, clock: &dyn Clock, random: &mut StdRng) -> Result<Self> {
        let folder = options.state_dir.clone();
        make_private(&folder)?;
        let mut bytes = [0; 10];
        random.fill_bytes(&mut bytes);
        let db = StateDb::open(&folder.join("state.redb"), clock.wall(), bytes).map_err(
            |e| match e {
                StoreError::InUse { .. } => {
                    let error = ApiError::new(ErrorCode::AlreadyRunning, e.to_string());
                    anyhow::Error::from(error.hint("only one agent can use a state directory"))
                }
                e => e.into(),
            },
        )?;
        let kept = read_settings(&folder)?;
        let mut settings = settle(options, kept.as_ref())?;
        if let Some(former) = FormerCluster::load(&folder)? {
            check_token(options, former.cluster, former.authority)?;
            return Ok(Self {
                identity: former.stand_in(db.store_id(), clock.wall())?,
                folder,
                db,
                name: settings.name,
                region: settings.region,
                known: Vec::new(),
                seeds: Vec::new(),
                founded: false,
                former: Some(former),
            });
        }
        let read = |files| external_ca::read(files, db.store_id(), clock.wall());
        let given = options.outside.as_ref().map(read).transpose()?;
        let found = external_ca::find(&folder, given.as_ref(), db.store_id())?;
        let fresh = found.is_none();
        if let Some(identity) = &found {
            check_token(options, identity.cluster(), identity.authority().fingerprint())?;
        }
        let (identity, known) = match found {
            Some(identity) => (identity, Vec::new()),
            None => Self::admit(options, &db, &mut settings, given, clock, random).await?,
        };
        if identity.store() != db.store_id() {
            bail!(
                "the identity in {} belongs to store {}, but the state there belongs to store \
                 {}: they come from different nodes. Restore the matching files, or move both \
                 away to start as a new node",
                folder.display(),
                identity.store().short(),
                db.store_id().short()
            );
        }
        if fresh {
            // The settings first: an identity without them would be a node without a name.
            write_settings(&folder, &settings)?;
            identity.save(&folder)?;
        }
        // Also one that ended while the node was off: it is made here, with the key of the authority
        // that this folder holds, and no peer is asked.
        let identity = if identity.needs_renewal(clock.wall())? {
            let renewed = identity.renewed(clock.wall())?;
            renewed.save(&folder)?;
            renewed
        } else {
            identity
        };
        let founded = fresh && options.join.is_none();
        let seeds = seeds::of(&folder, options)?;
        Ok(Self {
            folder,
            db,
            identity,
            name: settings.name,
            region: settings.region,
            known,
            seeds,
            founded,
            former: None,
        })
    }

    async fn admit(
        options: &UpOptions,
        db: &StateDb,
        settings: &mut Settings,
        given: Option<Outside>,
        clock: &dyn Clock,
        random: &mut StdRng,
    ) -> Result<(NodeIdentity, Vec<KnownNode>)> {
        let Some(text) = &options.join else {
            let mut bytes = [0; 10];
            random.fill_bytes(&mut bytes);
            let cluster = ClusterId::new(clock.wall(), bytes);
            if let Some(given) = given {
                return Ok((NodeIdentity::outside(cluster, db.store_id(), given), Vec::new()));
            }
            let authority = Authority::generate(cluster, clock.wall())?;
            let identity = NodeIdentity::found(cluster, db.store_id(), authority, clock.wall())?;
            return Ok((identity, Vec::new()));
        };
        let mut to: JoinString = text.parse()?;
        for seed in &options.seeds {
            to.seeds.push(seed.parse()?);
        }
        let advertised = Advertised::of(options);
        let newcomer = Newcomer {
            store: db.store_id(),
            name: settings.name.clone(),
            region: settings.region.clone(),
            control: advertised.control,
            data: advertised.data,
            takes: Takes { name: options.name.is_none(), region: options.region.is_none() },
            witness: options.witness,
        };
        let joined = join_as(&to, &newcomer, given.as_ref()).await?;
        // The token's presets count where nobody chose.
        *settings = Settings { name: joined.name, region: joined.region };
        Ok((joined.identity, joined.known))
    }
}

/// Refuses a join token that is not for the cluster with this CA.
fn check_token(options: &UpOptions, cluster: ClusterId, authority: [u8; 32]) -> Result<()> {
    let Some(text) = &options.join else { return Ok(()) };
    let to: JoinString = text.parse()?;
    if to.token.ca != authority {
        bail!(
            "this node belongs to cluster {}, but the token is for another cluster: omit \
             --join, or use another --state-dir for a new node",
            cluster.short()
        );
    }
    Ok(())
}

fn settle(options: &UpOptions, kept: Option<&Settings>) -> Result<Settings> {
    let Some(kept) = kept else {
        let region = match &options.region {
            Some(region) => region.clone(),
            None => Name::new(DEFAULT_REGION)?,
        };
        let name = options.name.clone().unwrap_or_else(|| options.default_name.clone());
        return Ok(Settings { name, region });
    };
    for (what, given, kept) in [
        ("name", options.name.as_ref(), &kept.name),
        ("region", options.region.as_ref(), &kept.region),
    ] {
        if let Some(given) = given.filter(|g| *g != kept) {
            bail!(
                "this node's {what} is {kept}, not {given}: omit --{what}, or use another \
                 --state-dir for another node"
            );
        }
    }
    Ok(kept.clone())
}

/// The engine's and the guard's places in a state directory.
pub(crate) fn engine_config(folder: &Path) -> Result<ProcessConfig> {
    let exe = std::env::current_exe().context("cannot determine the path of this executable")?;
    Ok(ProcessConfig::new(folder.join("engine"), exe, folder.join("guard")))
}

fn settings_file(folder: &Path) -> PathBuf {
    folder.join("node")
}

fn read_settings(folder: &Path) -> Result<Option<Settings>> {
    let path = settings_file(folder);
    let Some((_, bytes)) = durable::read(&path, SETTINGS_VERSION, MAX_SETTINGS)? else {
        return Ok(None);
    };
    let settings = serde_json::from_slice(&bytes).with_context(|| {
        format!("{} is not a valid node settings file: move it away", path.display())
    })?;
    Ok(Some(settings))
}

fn write_settings(folder: &Path, settings: &Settings) -> Result<()> {
    let bytes = serde_json::to_vec(settings).context("cannot write the node's settings")?;
    Ok(durable::write(&settings_file(folder), SETTINGS_VERSION, &bytes)?)
}

fn make_private(folder: &Path) -> Result<()> {
    std::fs::create_dir_all(folder)
        .with_context(|| format!("cannot create the state directory {}", folder.display()))?;
    let mode = std::fs::Permissions::from_mode(0o700);
    std::fs::set_permissions(folder, mode)
        .with_context(|| format!("cannot make {} private", folder.display()))
}
