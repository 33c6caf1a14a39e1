//! The families of annotations that the controllers use: the key of each, its encoding, and what happens if a
//! value cannot be read. A feature declares its own in the same way. Keys and encodings are stored, and never change.

use std::collections::BTreeMap;

use flocker_base::{Epoch, Name, ServiceId, StoreId, VolumeId};
use flocker_model::{BundleId, SecretName};
use flocker_network::Range;
use flocker_placement::host_paths::read_only;
use flocker_plan::deploy::project::history::History;
pub use flocker_plan::model::Unreadable;
use flocker_protocol::backup::Policy;
use flocker_replicate::Guid;
use flocker_routes_core::sites::StoredRule;

mod family;

use crate::history::{Deletion, Report};
use crate::images::ImageReport;
use crate::lifecycle::schedule;
use crate::lost_copies::LostCopy;
use crate::rewinds::Rewind;
use crate::singletons::{Claim, Proposal};
use crate::trials::Trial;
use crate::{mirrors, startup};
pub use family::{Codec, Family, remove_about};

/// Declares families of annotations, and a function `unreadable` that lists their damaged values.
#[macro_export]
macro_rules! annotations {
    ($($(#[$doc:meta])* $name:ident: $prefix:literal $key:ty => $value:ty, $codec:ident, $effect:expr;)*) => {
        $($(#[$doc])* pub const $name: $crate::annotations::Family<$key, $value> =
            $crate::annotations::Family::new($prefix, $crate::annotations::Codec::$codec, $effect);)*

        /// The annotations of these families that cannot be decoded.
        pub fn unreadable(view: &flocker_gossip::map::MapView) -> Vec<$crate::annotations::Unreadable> {
            let mut found = Vec::new();
            $(found.extend($name.unreadable(view));)*
            found
        }
    };
}

/// The effect of a damaged value that nothing depends on.
pub const IGNORED: &str = "it is ignored";

annotations! {
    ARCHITECTURE: "architecture/" StoreId => String, TEXT, IGNORED;
    IMAGE: "image/" (ServiceId, StoreId) => ImageReport, TEXT, "that node's image does not count";
    BACKUP_POLICY: "backup/policy/" VolumeId => Policy, JSON, "all backups of the volume are kept";
    /// A restore creates this volume outside the pool, before any service can ask for that.
    BACKUP_OUTSIDE_POOL: "backup/outside-pool/" VolumeId => (), JSON, IGNORED;
    /// Set while a restore creates a volume, or changes it together with other things: `None` at first,
    /// and the id of the backup once that is in the volume.
    BACKUP_RESTORE: "backup/restore/" VolumeId => Option<String>, JSON,
        "the volume starts no service until its restore is repeated";
    /// The log of the database that the master has recognised, and why that stays in the pool, if it does.
    DEFAULT_LOG: "default-log/" VolumeId => (String, Option<String>), JSON, IGNORED;
    /// A snapshot or a branch that a user has deleted, by its id.
    DELETED_HISTORY: "deleted-history/" (VolumeId, String) => Deletion, JSON,
        "a node that missed the deletion may bring it back";
    /// The revision whose container was stopped through Docker on that node.
    DOCKER_STOP: "docker-stop/" (ServiceId, StoreId) => u64, TEXT, "the service starts again";
    /// Present once `flocker sync` has carried a file from or to this member.
    EXCHANGED: "exchanged/" (VolumeId, Name) => (), JSON, "deployments still do not send its path";
    /// Deployed files that were not applied to a member, and some of those that its services have changed too.
    FILES_KEPT: "files-kept/" (VolumeId, Name) => (BundleId, Vec<String>), JSON, IGNORED;
    /// Each source has its own key, so that the order of two handovers does not depend on clocks.
    HANDOVER: "handover/" (VolumeId, StoreId) => (Epoch, StoreId), POSTCARD,
        "an interrupted move of the member is not resumed";
    /// A revision, and the sealed value that it keeps while its update waits.
    HELD_SECRET: "held-secret/" (ServiceId, SecretName) => (u64, Vec<u8>), POSTCARD,
        "the service reads the secret's present value";
    /// Present once a node's only copies are known: `true` if it reports them itself, `false` if a drain has found none.
    HISTORY_KNOWN: "history-known/" StoreId => bool, TEXT, "removing that node may need --force";
    /// What that node has of the volume's history and some replica lacks, and why it gets no more.
    HISTORY_REPORT: "history-report/" (VolumeId, StoreId) => Report, JSON,
        "removing that node needs --force until it has replaced the record";
    /// What the node has in each host path that the service reads.
    HOST_FILES: "host-files/" (ServiceId, StoreId) => BTreeMap<String, read_only::Report>, JSON, IGNORED;
    /// The round of generations in which a node has last set out to replace the volume's member.
    REPLACEMENT_ROUND: "replacement-round/" (VolumeId, StoreId) => u16, TEXT, IGNORED;
    /// The id of the node on which a replaced member must start without data.
    START_EMPTY: "start-empty/" ServiceId => [u8; 16], BYTES, "the member keeps its data, and does not start until it is removed and deployed again";
    /// The id of the copy that is free of a restriction, by its project and that restriction.
    ISOLATION_LIFTED: "isolation/lifted/" (String, String) => String, TEXT, "the restriction stays";
    /// The directory with a container's notable data.
    LOCAL_DATA: "local-data/" (ServiceId, StoreId) => String, TEXT, IGNORED;
    /// All places with a container's files, separated by NUL.
    LOCAL_FILES: "local-files/" (ServiceId, StoreId) => String, TEXT, IGNORED;
    LOST_COPY: "lost-copy/" (VolumeId, StoreId) => LostCopy, JSON, "the volume may need 'flocker volume promote'";
    MIRROR: "mirror/" mirrors::Key => mirrors::Published, JSON, "the volume's master replaces it";
    /// The cluster's range, if that is not the default.
    NETWORK_RANGE: "network/range" () => Range, TEXT,
        "each node keeps its range until 'flocker network range' sets one";
    /// A range of nodes' addresses, between which traffic need not be encrypted.
    NETWORK_TRUST: "network/trust/" String => (), JSON, "the range is not trusted";
    /// The number of that node's pending stop, and the sum of [`STARTS`] when it was asked for.
    PENDING_STOP: "pending-stop/" (ServiceId, StoreId) => (u64, u64), JSON,
        "a start does not cancel the stop";
    /// Whether a read replica has accepted writes since its last start.
    PROMOTED_REPLICA: "promoted-replica/" ServiceId => bool, TEXT, IGNORED;
    PROJECT: "project/" Name => History, JSON,
        "the project cannot be deployed, because its volumes could be mistaken";
    /// When an image with a periodic pull policy was last pulled and for which node, by a hash of its name.
    PULLED: "pulled/" String => (flocker_base::WallTime, StoreId), JSON, "the next deployment pulls the image";
    REWIND: "rewind/" VolumeId => Rewind, JSON, "the services that depend on the volume are not restarted";
    /// Whether a route came from a file, or else from a command, by URL. Routes of release 0.5 have none.
    ROUTE_FROM_FILE: "route-from-file/" String => bool, TEXT, "the project's release says where the route came from";
    /// The rule of a URL, which outlives its route.
    ROUTE_RULE: "route-rule/" String => StoredRule, JSON, "its path is restricted only while it has its route";
    SCHEDULE: "schedule/" (ServiceId, StoreId) => schedule::History, JSON,
        "the job does not run until it is removed and deployed again";
    /// A sealed value, by the number of the last revision that had it.
    SECRET: "secret/" (ServiceId, (u32, SecretName)) => Vec<u8>, BYTES, IGNORED;
    /// How often an operator has set or removed a project's secret.
    SECRET_GENERATION: "secret-generation/" SecretName => u64, TEXT, IGNORED;
    /// What the node lacks of the service's shared storage. Empty if it has all.
    SHARED_STORAGE: "shared-storage/" (ServiceId, StoreId) => String, JSON, IGNORED;
    /// The last epoch that the node has won of a singleton's lease.
    SINGLETON: "singleton/" (ServiceId, StoreId) => Claim, JSON, "that node replaces it";
    /// Present once the node has run a release that gives singletons a lease. Gossip forgets the release of a lost node.
    SINGLETON_FENCING: "singleton-fencing/" StoreId => (), JSON, IGNORED;
    SINGLETON_PROPOSAL: "singleton-proposal/" (ServiceId, StoreId) => Proposal, JSON, IGNORED;
    SNAPSHOT: "snapshot/" (VolumeId, String) => Guid, BYTES, "the name keeps no snapshot";
    STARTUP: "startup/" ServiceId => startup::Startup, JSON, "it is learnt again";
    /// The paths that release 0.5 has stored of clients' requests. They are only ever removed.
    STARTUP_REQUESTS: "startup-requests/" ServiceId => Vec<u8>, BYTES, IGNORED;
    /// The identity of the Docker daemon that a project was taken over from.
    TAKEN_OVER: "taken-over/" Name => String, TEXT, "Docker Compose's return is not reported";
    /// How often that node was asked to start the service.
    STARTS: "starts/" (ServiceId, StoreId) => u64, TEXT, IGNORED;
    /// A run that no command has stopped, by its node, revision and number: its instance, and later its exit code.
    TASK_RUN: "task-run/" (ServiceId, (StoreId, (u64, u16))) => (ServiceId, Option<i32>), JSON,
        "the task may run once more";
    /// Present while the project's single instances share a node.
    TOGETHER: "together/" Name => (), JSON, "the project stays together";
    /// Each master has its own key, so that the order of two records does not depend on clocks.
    TRIAL: "trial/" (ServiceId, (VolumeId, StoreId)) => Trial, JSON, "the data of a failed update does not go back by itself";
    /// The revision whose check failed at its start, in little-endian order.
    UNHEALTHY: "unhealthy/" ServiceId => [u8; 8], BYTES, IGNORED;
}
