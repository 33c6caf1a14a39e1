//! What other tasks ask of the one that keeps the records of trials.

use std::collections::BTreeSet;
use std::sync::Mutex;

use flocker_base::ServiceId;
use tokio::sync::watch;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Request {
    /// The first client waits for this service.
    Admit(ServiceId),
    /// This update has failed, and is to be rolled back.
    Judge { service: ServiceId, update: u64, why: String },
}

#[derive(Debug, Default)]
pub struct Trials {
    /// Each stays until it has been dealt with.
    pub(crate) requests: watch::Sender<BTreeSet<Request>>,
    /// Held while a record is read, changed and stored.
    pub(crate) writing: Mutex<()>,
}

impl Trials {
    pub(crate) fn request(&self, request: Request) {
        self.requests.send_if_modified(|all| all.insert(request));
    }
}
