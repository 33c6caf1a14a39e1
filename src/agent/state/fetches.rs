//! The image fetches of deployments.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use flocker_base::BootTime;
use futures_util::future::{BoxFuture, Shared};
use tokio::sync::Semaphore;

use crate::agent::rpc::ImageLayout;

/// Images that are fetched at the same time.
pub(crate) const MAX_FETCHES: usize = 4;

/// An image's layout, or why the image is not available.
pub(crate) type Inspected = Result<ImageLayout, String>;
pub(crate) type Fetch = Shared<BoxFuture<'static, Inspected>>;

/// The fetches that outlast a request, each with the time when it was last asked for. The client repeats its
/// request until all have ended.
pub(crate) struct Fetches {
    pub(crate) all: Mutex<HashMap<String, (BootTime, Fetch)>>,
    pub(crate) turns: Arc<Semaphore>,
}

impl Default for Fetches {
    fn default() -> Self {
        Self { all: Mutex::default(), turns: Arc::new(Semaphore::new(MAX_FETCHES)) }
    }
}
