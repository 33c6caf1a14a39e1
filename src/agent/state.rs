//! The state that the agent's tasks share, separate from the tasks that change it. Nothing here
//! runs a loop or depends on the context.

pub(crate) mod docker_volumes;
pub(crate) mod health;
pub(crate) mod ingress;
pub(crate) mod mounts;
pub(crate) mod stateless;
pub(crate) mod verification;
