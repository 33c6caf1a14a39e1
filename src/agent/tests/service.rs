//! The controller of services, on whole agents.

mod batches;
mod docker_stops;
mod gate;
mod images;
mod local_data;
mod mirrors;
mod monitor;
mod resizing;
mod saving;
mod singletons;
mod stateless_executor;
mod tasks;
mod trials;
mod turns;
mod updates;
