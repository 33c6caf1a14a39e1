//! What deployments fetch before they are planned: images, and the state of shared storage and host paths.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex};

use flocker_base::{BootTime, StoreId};
use flocker_model::shared::Probe;
use flocker_placement::host_paths::Survey;
use flocker_plan::image_layout::ImageLayout;
use futures_util::future::{BoxFuture, Shared};
use tokio::sync::Semaphore;

/// Images that are fetched at the same time.
pub(crate) const MAX_FETCHES: usize = 4;

/// An image's layout, or why the image is not available.
pub(crate) type Inspected = Result<ImageLayout, String>;
pub(crate) type Fetch = Shared<BoxFuture<'static, Inspected>>;

/// The fetches that outlast a request, each with the time when it was last asked for. The client repeats its
/// request until all have ended.
pub struct Fetches {
    /// By the fingerprint of the request: the outcome also depends on its login, policy and platform.
    pub all: Mutex<HashMap<u64, (BootTime, Fetch)>>,
    pub turns: Arc<Semaphore>,
    /// The nodes that failed each probe when a deployment last asked.
    pub(crate) lacking_storage: Mutex<BTreeMap<Probe, Vec<StoreId>>>,
    /// What the nodes had in each host path when a deployment last asked.
    pub(crate) host_paths: Mutex<Survey>,
}

impl Default for Fetches {
    fn default() -> Self {
        Self {
            all: Mutex::default(),
            turns: Arc::new(Semaphore::new(MAX_FETCHES)),
            lacking_storage: Mutex::default(),
            host_paths: Mutex::default(),
        }
    }
}
