//! Erases what an engine keeps of services' definitions once none runs. Their logs and their own files stay.

use std::fs;

use super::Inner;
use crate::docker::gc::Collector;

/// See [`crate::Engine::erase`].
pub(super) async fn erase(inner: &Inner) -> Result<(), String> {
    if !inner.slots().is_empty() {
        return Err("a service is still running".to_owned());
    }
    inner.secrets.keep_only(|_| false);
    let records = inner.config.records();
    let failed = |error| format!("cannot empty {}: {error}", records.display());
    for entry in fs::read_dir(&records).map_err(failed)? {
        entry.and_then(|entry| fs::remove_file(entry.path())).map_err(failed)?;
    }
    match Collector::new(&inner.config, inner.cgroups.clone()) {
        Some(collector) => collector.erase().await,
        None => Ok(()),
    }
}
