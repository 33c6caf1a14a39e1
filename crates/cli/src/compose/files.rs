//! The services that the Compose files define, by their names as written.

use std::collections::BTreeMap;

use flocker_api::ApiError;
use flocker_base::Name;
use flocker_manifest::loader::{self, Canonical, LoadError, Options};
use serde_json::Value;

use super::usage;
use crate::error;
use crate::names::normalize;
use crate::output::{self, Ended};
use crate::render::values::clean;

pub(super) struct Files(pub(super) Canonical);

impl Files {
    pub(super) fn load(options: &Options, reads_env_files: bool) -> Result<Self, Ended> {
        loader::canonical(options, reads_env_files).map(Self).map_err(refusal)
    }

    pub(super) fn service(&self, name: &str) -> &Value {
        &self.0.document["services"][name]
    }

    /// The services of all profiles.
    pub(super) fn all(&self) -> Vec<String> {
        keys(&self.0.document["services"])
    }

    /// The named services, or else those of the active profiles.
    pub(super) fn select(&self, named: &[String]) -> Result<Vec<String>, ApiError> {
        if let Some(unknown) = named.iter().find(|name| self.service(name).is_null()) {
            return Err(no_such_service(unknown));
        }
        let is_active = |name: &String| {
            let own = items(&self.service(name)["profiles"]);
            let is_own = |active: &String| active == "*" || own.iter().any(|one| one == active);
            own.is_empty() || self.0.profiles.iter().any(is_own)
        };
        let mut all = self.all();
        all.retain(|name| if named.is_empty() { is_active(name) } else { named.contains(name) });
        Ok(all)
    }

    pub(super) fn image(&self, service: &str) -> String {
        let separator = if is_on(&self.0.variables, "COMPOSE_COMPATIBILITY") { '_' } else { '-' };
        let built =
            || format!("{}{separator}{}", text(&self.0.document["name"]), service.to_lowercase());
        self.service(service)["image"].as_str().map_or_else(built, str::to_owned)
    }
}

/// Fails if one of these services is in a network with `enable_ipv6`.
pub(super) fn refuse_ipv6(document: &Value, services: &[String]) -> Result<(), ApiError> {
    let mut used = services.iter().flat_map(|name| keys(&document["services"][name]["networks"]));
    used.find(|name| document["networks"][name]["enable_ipv6"] == true).map_or(Ok(()), |name| {
        let text = format!("network {name} has enable_ipv6, but services reach each other over IPv4 only");
        Err(usage(text).hint(
            "set it to false, or deploy once with 'flocker deploy', which ignores it; published ports \
             accept IPv6 anyway",
        ))
    })
}

pub(super) fn keys(mapping: &Value) -> Vec<String> {
    mapping.as_object().into_iter().flatten().map(|(key, _)| key.clone()).collect()
}

pub(super) fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub(super) fn normalized(written: &[String]) -> Result<Vec<Name>, ApiError> {
    written.iter().map(|name| normalize(name).map_err(usage)).collect()
}

pub(super) fn is_on(variables: &BTreeMap<String, String>, name: &str) -> bool {
    variables
        .get(name)
        .is_some_and(|value| matches!(&*value.to_lowercase(), "1" | "t" | "true" | "y"))
}

pub(super) fn no_such_service(name: &str) -> ApiError {
    ApiError::not_found(format!("no such service: {name}"))
}

pub(super) fn refusal(error: LoadError) -> Ended {
    match error {
        LoadError::File(error) => error::of_manifest(&error).into(),
        LoadError::Invalid(diagnostics) => {
            diagnostics.iter().for_each(|one| output::note(&clean(&one.to_string())));
            Ended::Code(1)
        }
    }
}
