//! The two requests of `flocker compose run`. The first turns the Compose file into a definition that is never
//! stored, and the second runs it. Between them the client starts dependencies and sends files.

use std::collections::BTreeMap;
use std::path::Path;

use flocker_api::ProjectRequest;
use flocker_base::Name;
use flocker_manifest::SecretValue;
use flocker_model::ServiceSpec;
use flocker_model::exec::{Order, Overrides};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// Asks for the definition that a run would have.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Define {
    pub project: Name,
    /// Its name in the file.
    pub service: Name,
    /// The file and its directory, unless the service has just been deployed from it.
    pub file: Option<(ProjectRequest, String)>,
    /// Further volumes of the project, by key or name.
    pub volumes: Vec<(Name, Target)>,
}

#[derive(Serialize, Deserialize)]
pub struct Defined {
    pub spec: ServiceSpec,
    /// Where it has to run.
    pub node: Name,
    /// Whether that is the node that answers.
    pub is_here: bool,
    /// Begins the ids of its temporary mounts.
    pub id: String,
    pub warnings: Vec<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Start {
    pub spec: ServiceSpec,
    pub node: Name,
    pub process: Process,
    /// By id.
    pub temporary: Vec<(Name, Target)>,
}

/// What one run changes of its definition.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Process {
    /// An empty command is the service's, unless the entrypoint is replaced.
    pub order: Order,
    pub overrides: Overrides,
    pub entrypoint: Option<Vec<String>>,
    /// The container's name.
    pub name: Option<String>,
    /// The file's secrets by their targets. The service keeps the stored ones.
    pub secrets: BTreeMap<String, SecretValue>,
}

/// Where and how `-v` mounts something.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Target {
    pub path: String,
    pub read_only: bool,
    /// SELinux's `z` or `Z`.
    pub relabel: Option<char>,
}

impl Target {
    /// Removes what the service mounts at this path.
    pub fn clear(&self, spec: &mut ServiceSpec) {
        let is_other = |path: &str| Path::new(path) != Path::new(&self.path);
        if let Some(whole) = spec.volume.as_mut().filter(|whole| !is_other(&whole.path)) {
            whole.path.clear();
        }
        let Some(options) = spec.engine.options_mut() else { return };
        options.mounts.retain(|mount| is_other(&mount.target));
        if let Some(Value::Array(binds)) = options.host_config.get_mut("Binds") {
            binds.retain(|bind| {
                bind.as_str().and_then(|bind| bind.split(':').nth(1)).is_none_or(is_other)
            });
        }
        if let Some(Value::Object(mounts)) = options.host_config.get_mut("Tmpfs") {
            mounts.retain(|path, _| is_other(path));
        }
    }

    /// Mounts a path of the node, or else an anonymous volume that goes with the container.
    pub fn bind(&self, spec: &mut ServiceSpec, source: Option<&Path>) {
        self.clear(spec);
        let mode = if self.read_only { "ro" } else { "rw" };
        let relabel = self.relabel.map(|flag| format!(",{flag}")).unwrap_or_default();
        let bind =
            source.map(|source| format!("{}:{}:{mode}{relabel}", source.display(), self.path));
        append(spec, "Binds", bind.as_ref().unwrap_or(&self.path));
    }
}

/// Adds an item to a list of Docker's `HostConfig`.
pub fn append(spec: &mut ServiceSpec, field: &str, item: &str) {
    if let Some(options) = spec.engine.options_mut()
        && let Value::Array(items) =
            options.host_config.entry(field.to_owned()).or_insert(json!([]))
    {
        items.push(item.into());
    }
}
