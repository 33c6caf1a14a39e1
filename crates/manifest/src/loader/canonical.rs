//! The merged files in Compose's canonical form: long syntax, defaults and typed values. It validates little, so
//! that a project can be listed and stopped although it could not be deployed.

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};

use serde_json::{Map, Value, json};

use super::diagnostics::Log;
use super::files::Files;
use super::normalize::{self, BIND_OPTIONS, BIND_PATH, BIND_RELATIVE, DEFAULT_CONTEXT};
use super::section::Section;
use super::{LoadError, Options, container, environment, ports, settings};
use crate::yaml::{self, Node};

const BOOLEANS: &str = "attach attachable create_host_path disable enable_ipv4 enable_ipv6 external init internal \
    no_cache nocopy oom_kill_disable privileged pull read_only required restart stdin_open tty";
const NUMBERS: &str = "count cpu_count cpu_period cpu_quota cpu_shares cpus hard max_attempts oom_score_adj \
    parallelism pids pids_limit priority replicas retries scale soft";
const SIZES: &str = "mem_limit mem_reservation memory memswap_limit shm_size";
/// The mappings whose keys are the user's, and whose values are text.
const FREE_FORM: &str = "annotations args driver_opts environment labels options sysctls";

/// A project as its files define it.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Canonical {
    /// The merged document, with the services of all profiles.
    pub document: Value,
    /// The variables of the shell and of the environment files.
    pub variables: BTreeMap<String, String>,
    /// The active profiles.
    pub profiles: Vec<String>,
    /// The Compose files.
    pub files: Vec<PathBuf>,
}

/// Merges a project's files. With `reads_env_files`, each `env_file` becomes part of its `environment`.
///
/// # Errors
/// [`LoadError`].
pub fn canonical(options: &Options, reads_env_files: bool) -> Result<Canonical, LoadError> {
    let mut log = Log::default();
    let mut files = Files::new(&options.directory, &mut log);
    let Some((trees, directory)) = super::parse_all(options, &mut files)? else {
        return Err(LoadError::Invalid(log.finish()));
    };
    let mut variables = files.variables(&options.env_files, &directory, &options.environment)?;
    let (name, _) = super::project_name(options, &variables, &trees, &directory);
    variables.insert("COMPOSE_PROJECT_NAME".to_owned(), name.clone());
    variables.remove(super::PROJECT_DIRECTORY);
    let Some(tree) = files.combine(trees, &directory, &variables) else {
        return Err(LoadError::Invalid(log.finish()));
    };
    let mut document = object(typed(&tree, "", false));
    let mut services = Map::new();
    for entry in tree.get("services").map_or(&[][..], Node::entries) {
        let mut own = service(&entry.value);
        if reads_env_files && own.remove("env_file").is_some() {
            let path = format!("services.{}", crate::read::shown(&entry.key));
            let mut section = Section::open(entry.value.clone(), &path, files.log);
            let read = environment::read(&mut section, true, &variables, &mut files);
            let written = own.remove("environment").unwrap_or_default();
            own.insert("environment".to_owned(), over(json!(read), written));
        }
        services.insert(entry.key.clone(), own.into());
    }
    document.remove("version");
    let mut document = over(document.into(), json!({"name": name, "services": services}));
    document["networks"] = over(json!({"default": {}}), document["networks"].take());
    for section in ["networks", "volumes", "secrets", "configs"] {
        for (key, own) in document[section].as_object_mut().into_iter().flatten() {
            let name = if own["external"] == true { key.clone() } else { format!("{name}_{key}") };
            *own = over(json!({"name": name}), own.take());
        }
    }
    if log.errors() > 0 {
        return Err(LoadError::Invalid(log.finish()));
    }
    let files = super::compose_files(options)?.into_iter();
    let files = files.map(|file| normalize::clean(&options.directory.join(file))).collect();
    Ok(Canonical { document, profiles: super::profiles(options, &variables), variables, files })
}

fn object(value: Value) -> Map<String, Value> {
    if let Value::Object(fields) = value { fields } else { Map::new() }
}

fn over(defaults: Value, written: Value) -> Value {
    Value::Object(object(defaults).into_iter().chain(object(written)).collect())
}

fn typed(node: &Node, key: &str, is_text: bool) -> Value {
    let is_in = |keys: &str| !is_text && keys.split(' ').any(|known| known == key);
    match &node.value {
        yaml::Value::Null => Value::Null,
        yaml::Value::Scalar(text) => {
            let value = if is_in(BOOLEANS) {
                text.to_ascii_lowercase().parse().ok().map(Value::Bool)
            } else if is_in(NUMBERS) {
                text.parse().ok().map(Value::Number)
            } else if is_in(SIZES) {
                settings::bytes(node, "").ok().map(|bytes| bytes.to_string().into())
            } else {
                let is_path = is_in("context file") || key == BIND_PATH || key == DEFAULT_CONTEXT;
                let clean = || normalize::clean(Path::new(text)).display().to_string().into();
                (is_path && text.starts_with('/')).then(clean)
            };
            value.unwrap_or_else(|| text.as_str().into())
        }
        yaml::Value::List(items) => items.iter().map(|item| typed(item, "", is_text)).collect(),
        yaml::Value::Map(entries) => {
            let field = |entry: &yaml::Entry| {
                let kind = if key == "ulimits" { "soft" } else { &entry.key };
                (entry.key.clone(), typed(&entry.value, kind, is_in(FREE_FORM)))
            };
            Value::Object(entries.iter().map(field).collect())
        }
    }
}

fn service(node: &Node) -> Map<String, Value> {
    let mut fields = Map::new();
    for yaml::Entry { key, value: node, .. } in node.entries() {
        let mut value = typed(node, key, false);
        let items = node.items().iter();
        value = match key.as_str() {
            _ if value.is_null() => continue,
            "command" | "entrypoint" => {
                container::words_or_none(node, "").map_or(value, Value::from)
            }
            "ports" => distinct_ports(items.flat_map(ports::canonical)),
            "volumes" => items.map(mount).collect(),
            "secrets" | "configs" => items.map(|item| reference(item, key)).collect(),
            "depends_on" => {
                for (_, own) in value.as_object_mut().into_iter().flatten() {
                    *own =
                        over(json!({"condition": "service_started", "required": true}), own.take());
                }
                value
            }
            "healthcheck" if value["test"].is_string() => {
                value["test"] = json!(["CMD-SHELL", value["test"]]);
                value
            }
            "build" => {
                let mut own = object(value);
                let mut defaults = json!({"context": own.remove(DEFAULT_CONTEXT)});
                if !own.contains_key("dockerfile_inline") {
                    defaults["dockerfile"] = "Dockerfile".into();
                }
                over(defaults, own.into())
            }
            _ => value,
        };
        fields.insert(key.clone(), value);
    }
    if !fields.contains_key("network_mode") {
        fields.entry("networks").or_insert_with(|| json!({"default": null}));
    }
    fields
}

/// As in Compose, a port takes the place of an earlier one with the same address, numbers and protocol.
fn distinct_ports(ports: impl Iterator<Item = Value>) -> Value {
    let (mut distinct, mut places) = (Vec::new(), HashMap::new());
    for port in ports {
        let address = port["host_ip"].as_str().unwrap_or("0.0.0.0");
        let key =
            format!("{address} {} {} {}", port["published"], port["target"], port["protocol"]);
        match *places.entry(key).or_insert(distinct.len()) {
            place if place < distinct.len() => distinct[place] = port,
            _ => distinct.push(port),
        }
    }
    distinct.into()
}

fn reference(item: &Node, section: &str) -> Value {
    match item.as_str() {
        Some(name) if section == "secrets" => {
            json!({"source": name, "target": format!("/run/secrets/{name}")})
        }
        Some(name) => json!({"source": name}),
        None => typed(item, "", false),
    }
}

fn mount(item: &Node) -> Value {
    let mut fields = object(typed(item, "", false));
    if let Some(text) = item.as_str() {
        let (source, rest) = text.split_once(':').unwrap_or(("", text));
        let (target, options) = rest.split_once(':').unwrap_or((rest, ""));
        let kind = if source.starts_with('/') { "bind" } else { "volume" };
        fields = object(json!({"type": kind, "target": target, BIND_OPTIONS: options}));
        fields.extend((!source.is_empty()).then(|| ("source".to_owned(), source.into())));
    }
    if let Some(path) = fields.remove(BIND_PATH) {
        let written = fields.insert("source".to_owned(), path);
        fields.extend(written.map(|written| (BIND_RELATIVE.to_owned(), written)));
    }
    let (options, mut mount) = (fields.remove(BIND_OPTIONS), Value::Object(fields));
    let Some(Value::String(options)) = options else { return mount };
    let mut details = json!({});
    for option in options.split(',') {
        match option {
            "ro" => mount["read_only"] = true.into(),
            "nocopy" => details["nocopy"] = true.into(),
            "z" | "Z" if mount["type"] == "bind" => details["selinux"] = option.into(),
            "shared" | "rshared" | "slave" | "rslave" | "private" | "rprivate" => {
                details["propagation"] = option.into();
            }
            _ => {}
        }
    }
    let kind = if mount["type"] == "bind" { "bind" } else { "volume" };
    mount[kind] = details;
    mount
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_canonical_form_deploys_the_same_volumes() {
        let directory = tempfile::tempdir().unwrap();
        let options = Options { directory: directory.path().into(), ..Options::default() };
        let load = |text: &str| {
            let path = directory.path().join("compose.yaml");
            flocker_base::durable::write_plain(&path, text.as_bytes(), 0o600).unwrap();
            crate::loader::load(&options).unwrap().0
        };
        let written = load(
            "name: a\nservices: {db: {image: a, volumes: ['./data:/a', 'b:/b']}}\nvolumes: {b: }",
        );
        assert_eq!(load(&canonical(&options, true).unwrap().document.to_string()), written);
    }

    #[test]
    fn a_port_that_two_files_give_is_listed_once() {
        let directory = tempfile::tempdir().unwrap();
        let long = "{target: 443, published: 8443, protocol: tcp}";
        let ports =
            [("a.yaml", format!("{long}, '80:80'")), ("b.yaml", format!("{long}, '8443:443/udp'"))];
        let files = ports.map(|(name, ports)| {
            let path = directory.path().join(name);
            let text = format!("name: a\nservices: {{web: {{image: a, ports: [{ports}]}}}}");
            flocker_base::durable::write_plain(&path, text.as_bytes(), 0o600).unwrap();
            path
        });
        let options = Options { files: files.into(), ..Options::default() };
        let document = canonical(&options, true).unwrap().document;
        let ports = document["services"]["web"]["ports"].as_array().unwrap().iter();
        let listed = Vec::from_iter(
            ports.map(|it| format!("{}/{}", it["target"], it["protocol"].as_str().unwrap())),
        );
        assert_eq!(listed, ["443/tcp", "80/tcp", "443/udp"]);
    }

    #[test]
    fn short_forms_become_long_and_paths_follow_the_project_directory() {
        let file = "services: {web: {image: a, init: true, command: a 'b c', environment: [init=true], \
                    ports: ['80:81'], volumes: ['./a:/a:ro', 'data:/d']}}\nvolumes: {data: }";
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("compose.yaml");
        flocker_base::durable::write_plain(&path, file.as_bytes(), 0o600).unwrap();
        let mut options = Options { files: vec![path], ..Options::default() };
        options.set_project_directory("/srv/my_app");
        let document = canonical(&options, true).unwrap().document;
        assert_eq!(document["volumes"], json!({"data": {"name": "my_app_data"}}));
        let expected = json!({
            "image": "a", "init": true, "command": ["a", "b c"], "environment": {"init": "true"},
            "networks": {"default": null},
            "ports": [{"mode": "ingress", "target": 81, "published": "80", "protocol": "tcp"}],
            "volumes": [
                {"type": "bind", "source": "/srv/my_app/a", "target": "/a", "read_only": true, "bind": {},
                 "x-flocker-relative": "./a"},
                {"type": "volume", "source": "data", "target": "/d", "volume": {}},
            ],
        });
        assert_eq!(document["services"]["web"], expected);
    }
}
