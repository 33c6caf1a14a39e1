//! Merges a service's Docker settings into the request that creates its container. Pure.

use bollard::models::{ContainerCreateBody, HostConfig};
use flocker_model::ContainerOptions;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

/// Applies the settings. Each replaces the engine's default, with two exceptions: the engine's labels win,
/// and its host names are kept unless the service defines the same name.
pub(super) fn merge(
    mut body: ContainerCreateBody,
    options: &ContainerOptions,
) -> Result<ContainerCreateBody, String> {
    options.check().map_err(|error| error.to_string())?;
    let mut host = body.host_config.take().unwrap_or_default();
    let (labels, hosts) = (body.labels.take(), host.extra_hosts.take());
    if options.host_config.get("UTSMode").is_some_and(|mode| mode == "host") {
        // Docker refuses a host name for a container that shares the node's.
        body.hostname = None;
    }
    for (name, value) in &options.config {
        body = with_field(&body, name, value)?;
    }
    for (name, value) in &options.host_config {
        host = with_field::<HostConfig>(&host, name, value)?;
    }
    body.labels.get_or_insert_default().extend(labels.unwrap_or_default());
    for entry in hosts.unwrap_or_default() {
        let all = host.extra_hosts.get_or_insert_default();
        if !all.iter().any(|other| host_name(other) == host_name(&entry)) {
            all.push(entry);
        }
    }
    body.host_config = Some(host);
    Ok(body)
}

/// The name in `name:address` or `name=address`.
fn host_name(entry: &str) -> &str {
    entry.split([':', '=']).next().unwrap_or(entry)
}

/// A copy with one field replaced. Fields are set one at a time so that an error can name its field.
fn with_field<T>(target: &T, name: &str, value: &Value) -> Result<T, String>
where
    T: Serialize + DeserializeOwned,
{
    let invalid = |error: serde_json::Error| {
        crate::withheld::log_to_stderr(
            &format!("the Docker setting '{name}' is invalid"),
            error.to_string(),
        )
    };
    let mut fields = serde_json::to_value(target).map_err(invalid)?;
    if let Some(fields) = fields.as_object_mut().filter(|_| !value.is_null()) {
        fields.insert(name.to_owned(), value.clone());
    }
    let changed: T = serde_json::from_value(fields).map_err(invalid)?;
    let kept = serde_json::to_value(&changed).map_err(invalid)?;
    match dropped_key(&json!({name: value}), &kept) {
        Some(key) => Err(format!("the Docker setting '{name}' has the unknown field '{key}'")),
        None => Ok(changed),
    }
}

/// A key of `given` that is missing from `kept`: bollard's types skip unknown fields in silence.
fn dropped_key<'a>(given: &'a Value, kept: &Value) -> Option<&'a str> {
    match given {
        Value::Object(fields) => {
            let mut set = fields.iter().filter(|(_, value)| !value.is_null());
            set.find_map(|(key, value)| match kept.get(key) {
                Some(kept) => dropped_key(value, kept),
                None => Some(key.as_str()),
            })
        }
        Value::Array(items) => {
            items.iter().zip(kept.as_array()?).find_map(|(item, kept)| dropped_key(item, kept))
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn defaults() -> Value {
        json!({
            "Hostname": "db",
            "Labels": {"org.flocker.guard": "ours"},
            "Healthcheck": {"Test": ["NONE"]},
            "HostConfig": {
                "CgroupParent": "/fenced",
                "RestartPolicy": {"Name": "no"},
                "Mounts": [{"Type": "bind", "Source": "/volume", "Target": "/data"}],
                "ExtraHosts": ["web:198.18.0.1", "cache:198.18.0.2"],
                "LogConfig": {"Type": "local", "Config": {"max-size": "4m"}},
            },
        })
    }

    fn merged(options: Value) -> Result<Value, String> {
        let body = serde_json::from_value(defaults()).expect("a body");
        let body = merge(body, &serde_json::from_value(options).expect("options"))?;
        Ok(serde_json::to_value(body).expect("JSON"))
    }

    /// This keeps an earlier release from running an isolated copy without its restrictions.
    #[test]
    fn the_mark_of_an_isolated_copy_is_refused() {
        let options = json!({"host_config": {"Isolation": {"requires-flocker-0.4": {}}}});
        assert!(merged(options).unwrap_err().contains("'Isolation' is invalid"));
    }

    #[test]
    fn without_settings_nothing_changes() {
        assert_eq!(merged(json!({})), Ok(defaults()));
    }

    #[test]
    fn settings_replace_defaults_but_not_the_engines_labels() {
        let options = json!({
            "config": {"Hostname": "tides", "Labels": {"team": "coast", "org.flocker.guard": "x"}},
            "host_config": {
                "ShmSize": 1024,
                "ExtraHosts": ["cache=10.0.0.1"],
                "LogConfig": {"Type": "journald", "Config": null},
            },
        });
        let mut expected = defaults();
        expected["Hostname"] = json!("tides");
        expected["Labels"]["team"] = json!("coast");
        expected["HostConfig"]["ShmSize"] = json!(1024);
        expected["HostConfig"]["ExtraHosts"] = json!(["cache=10.0.0.1", "web:198.18.0.1"]);
        expected["HostConfig"]["LogConfig"] = json!({"Type": "journald"});
        assert_eq!(merged(options), Ok(expected));
    }

    #[test]
    fn a_bad_setting_is_named() {
        for (fields, expected) in [
            (json!({"CgroupParent": "/"}), "'CgroupParent' is not supported"),
            (json!({"ShmSize": "big"}), "'ShmSize' is invalid"),
            (json!({"Ulimits": [{"Sotf": 1}]}), "'Ulimits' has the unknown field 'Sotf'"),
        ] {
            let error = merged(json!({"host_config": fields})).expect_err("refused");
            assert!(error.contains(expected), "{error}");
        }
    }
}
