//! The invariants, and the observations that they are checked against.
//!
//! [`disk_state`], [`evidence`] and [`process_watch`] observe. The other modules are checkers: each
//! takes observations and fails on a violation.

pub mod disk_state;
pub mod epochs;
pub mod evidence;
pub mod intact;
pub mod one_instance;
pub mod process_watch;
pub mod writes;
