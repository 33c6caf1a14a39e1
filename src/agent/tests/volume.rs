//! The controller of volumes, on whole agents.

mod controller;
mod controller_selection;
mod eligibility;
mod executor;
mod log_directory;
mod losses;
mod one_off;
mod pending_edits_starts;
