//! Starts and stops real agents: a [`mesh`] on [`loopback`] addresses, or a [`fleet`] of machines in
//! network namespaces with a Docker daemon each.

pub mod binary;
pub mod clock_skew;
pub mod fleet;
pub mod log;
pub mod loopback;
pub mod machine;
pub mod mesh;
pub mod netns;
pub mod node;
pub mod processes;
pub mod programs;
