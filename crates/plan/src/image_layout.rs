//! What a plan needs to know about an image.

use serde::{Deserialize, Serialize};

/// The settings of an image that say where its containers keep data.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ImageLayout {
    pub volumes: Vec<String>,
    pub entrypoint: Vec<String>,
    pub command: Vec<String>,
    /// Each is `NAME=VALUE`.
    pub environment: Vec<String>,
    pub working_dir: String,
    /// Why `pull_policy: always` did not refresh the image.
    pub pull_error: Option<String>,
}
