//! What runs services apart from the volume controller: stateless services, images, deployed
//! files, secret files, the record of each service's progress, updates, and the guard's deadlines.

pub mod bundles;
pub(crate) mod database_log;
pub mod deadlines;
pub mod docker_stops;
pub mod gate;
pub mod images;
pub mod local_data;
pub mod logins;
mod mirrors;
pub mod monitor;
pub mod pairs;
pub mod progress;
pub mod resizing;
pub mod saving;
pub mod secrets;
pub mod startup;
pub mod stateless;
pub mod stats;
pub mod tasks;
pub mod turns;
pub mod updates;
pub mod work;

use std::sync::Arc;

use flocker_tasks::supervisor::Supervisor;

use crate::context::Context;

/// Starts the tasks of this layer, apart from the guard's.
pub fn spawn(supervisor: &Supervisor, cx: &Arc<Context>) {
    for spawn in [
        images::spawn,
        bundles::spawn,
        docker_stops::spawn,
        mirrors::spawn,
        progress::spawn,
        saving::spawn,
        stateless::controller::spawn,
        turns::spawn,
        updates::spawn,
    ] {
        spawn(supervisor, cx);
    }
}
