//! The result of `flocker repair map`.

use std::path::PathBuf;

use flocker_api::Schema;
use serde::{Deserialize, Serialize};

/// What a repair did.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MapRepaired {
    /// The map's file.
    pub file: PathBuf,
    /// Records that are still there.
    pub kept: u64,
    /// What was damaged and is gone, by name.
    pub dropped: Vec<String>,
    /// How many records are gone that could not be named; the largest number if nobody knows.
    pub unnamed: Option<u64>,
    /// Where the damaged file is now, if records were copied out of it.
    pub old_file: Option<PathBuf>,
}

impl Schema for MapRepaired {
    const SCHEMA: &'static str = "flocker.map-repaired/1";
}
