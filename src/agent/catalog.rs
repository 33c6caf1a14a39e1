//! Read-only access to snapshots anywhere in the mesh: which exist, which one a name refers to, and
//! what they contain.

pub(crate) mod browse;
pub(crate) mod grouped;
pub(crate) mod inventory;
pub(crate) mod selector;
