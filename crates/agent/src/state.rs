//! The state that the agent's tasks share, separate from the tasks that change it. Nothing here
//! runs a loop or depends on the context.

pub(crate) mod abstentions;
pub mod changes;
pub mod crashes;
pub mod docker_volumes;
pub(crate) mod elections;
pub mod events;
pub mod gate;
pub mod health;
pub(crate) mod layout_gate;
pub mod locks;
pub(crate) mod logs;
pub(crate) mod masters;
pub mod network;
pub(crate) mod oom;
pub mod operation_records;
pub mod operations;
pub mod pairs;
pub mod peers;
pub mod presence;
pub mod promoted;
pub mod quiesce;
pub mod readiness;
pub mod replacement;
pub(crate) mod resizing;
pub mod runs;
pub mod snapshot_names;
pub(crate) mod space;
pub mod stateless;
pub mod trials;
pub mod turns;
pub mod update_failures;
pub mod verification;
pub(crate) mod wakeups;
