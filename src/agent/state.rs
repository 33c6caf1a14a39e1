//! The state that the agent's tasks share, separate from the tasks that change it. Nothing here
//! runs a loop or depends on the context.

pub(crate) mod abstentions;
pub(crate) mod backups;
pub(crate) mod balance;
pub(crate) mod docker_volumes;
pub(crate) mod elections;
pub(crate) mod ensembles;
pub(crate) mod events;
pub(crate) mod groups;
pub(crate) mod health;
pub(crate) mod images;
pub(crate) mod ingress;
pub(crate) mod instance;
pub(crate) mod layout_gate;
pub(crate) mod lifecycle;
pub(crate) mod local_data;
pub(crate) mod locks;
pub(crate) mod masters;
pub(crate) mod mounts;
pub(crate) mod network;
pub(crate) mod oom;
pub(crate) mod operations;
pub(crate) mod peers;
pub(crate) mod projects;
pub(crate) mod promoted;
pub mod quiesce;
pub(crate) mod readiness;
pub(crate) mod saved_secrets;
pub(crate) mod snapshot_names;
pub(crate) mod space;
pub(crate) mod stateless;
pub(crate) mod turns;
pub(crate) mod updates;
pub(crate) mod verification;
pub(crate) mod wakeups;
