//! The items of internal crates that releases have promised, under the paths that they had then.

/// Chooses the master, replicas and voters of a new volume.
pub mod allocate {
    pub use flocker_placement::allocate::{Allocation, Candidate, allocate};
}

/// Plans a deployment.
pub mod deploy {
    pub use flocker_plan::deploy::{Existing, Plan, plan};

    /// Plans the deployment of a Compose project.
    pub mod project {
        pub use flocker_plan::deploy::project::{
            ImageVolumes, Mesh, Resolved, check_unlinked, check_version, is_same_command, resolve,
            unit,
        };

        /// Plans a project that is a clone of another.
        pub mod cloning {
            pub use flocker_plan::deploy::project::cloning::{Cloning, prepare};
        }

        /// Compares a project's networks and published ports.
        pub mod endpoints {
            pub use flocker_plan::deploy::project::endpoints::{network_changes, port_changes};
        }
    }
}

/// Decides the next change to a volume's replicas or voters.
pub mod mending {
    pub use flocker_placement::repair::{Due, Kept, Mend, Mesh, Node, Presence, Repair};
}

/// Decides the next step for one volume.
pub mod reconcile {
    pub use flocker_agent::volume::reconcile::{
        CampaignReason, Distance, KillReason, Lease, LocalCopy, ObservedState, Released,
        RunningInstance, Step, Tries, VolumeWorld, foreseen, next_step, takeover_rank,
    };
}

/// Repairs the map in a state directory.
pub mod repair {
    pub use flocker_agent::node::map_repair::map;
    pub use flocker_protocol::map_repair::MapRepaired;
}

/// What agents ask of one another over the control port.
pub mod rpc {
    pub use flocker_agent::rpc::{
        BalanceReport, BalanceRequest, BranchHolding, BranchInventory, CopyReport, Finding,
        Headroom, Holding, InstanceReport, Inventory, Look, Order, ReplicaReport, Reply, Report,
        Request, RpcError, Running, RunningReport, Runs, ServiceReport, SnapshotCommand, Standing,
        StatelessReport, TakeoverReport, Utilization, VerifyRequest, Word, decode, encode,
    };
}

/// Builds the status document.
pub mod status {
    pub use flocker_agent::diagnosis::status::{Sources, build};
}

/// Freezes a service for a snapshot.
pub mod stillness {
    pub use flocker_agent::state::quiesce::{Freezer, Renewal, Snapshotting};
}

/// Decides whether a node can take a volume over.
pub mod takeover {
    pub use flocker_placement::takeover::{
        Contender, Freshness, MissingImage, NodeCondition, Obstacle, Occasion, VolumeCondition,
        can_take_over, policy_allows,
    };
}

/// Chooses a volume's voters.
pub mod voting {
    pub use flocker_placement::voters::choose_voters;
}
