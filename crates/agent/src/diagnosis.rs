//! Collects the reports of the nodes, and finds what is wrong with nodes, volumes and services. `examination` is
//! the entry point, `reports` asks the nodes, and `status` decides.

pub mod ensembles;
pub mod examination;
mod host_paths;
pub mod image_copies;
pub mod legacy;
pub mod lifecycle;
pub mod log_directories;
mod lost_copies;
pub mod mirrors;
pub mod operation_records;
pub(crate) mod pairs;
pub mod planned;
pub mod primaries;
pub mod recovery;
pub mod removal;
pub mod reports;
pub mod routes;
pub mod shared_storage;
pub mod status;
pub mod undeclared;
