//! Deployments, releases and restore points, on whole agents.

mod behind_jobs;
mod dependants;
mod isolation;
mod node_checks;
mod previews;
mod project_clones;
mod project_images;
mod projects;
mod release;
mod restore_point_pause;
mod restore_points;
mod revisions;
mod run_definition;
mod services;
mod slow_starts;
mod spec_diff;
mod stability;
mod standalone;
mod ways_back;
