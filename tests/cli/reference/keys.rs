//! The reference of `x-flocker` and its JSON Schema. Keys and descriptions are the loader's. The types and examples
//! here must cover exactly those keys, and the loader must accept each example and each listed word.

use flocker::manifest::keys::ALL;
use flocker::manifest::loader::{self, Options};
use serde_json::{Value, json};

use super::{NOTICE, markdown, require_current};
use Type::{
    Boolean, List, Nested, Number, OrFalse, Scalar, Text, TextOr, TextOrList, Texts, Words,
};

const COMPOSE_SCHEMA: &str =
    "https://raw.githubusercontent.com/compose-spec/compose-spec/master/schema/compose-spec.json";
const INTRODUCTION: &str = "\
Defaults are in brackets. Durations need a unit, as in `500ms`, `10s` or `1m30s`. \
[Compose's keys](COMPOSE-KEYS.md) have their own page.

For completion and checks in an editor that uses the YAML language server, copy \
[compose.schema.json](compose.schema.json) beside the Compose file, and begin that with this line:

```yaml
# yaml-language-server: $schema=./compose.schema.json
```

The schema refers to Compose's own, which the editor downloads. It checks names and types; \
`flocker deploy --check` also checks the values, and `--plan` checks the file against the cluster.";

enum Type {
    Text,
    Number,
    Boolean,
    /// A text, a number or a Boolean.
    Scalar,
    Words(&'static [&'static str]),
    TextOrList,
    List(&'static Type),
    /// Texts by the user's names.
    Texts,
    /// The mapping of this name.
    Nested(&'static str),
    /// A text, or such a mapping.
    TextOr(&'static str),
    /// This type, or `false`.
    OrFalse(&'static Type),
}

struct Mapping {
    name: &'static str,
    /// That of its group of keys.
    title: &'static str,
    /// A file with `%` in the place of its keys.
    file: &'static str,
    /// The type of each key, and an example that begins with it.
    keys: &'static [(Type, &'static str)],
}

const MAPPINGS: &[Mapping] = &[
    Mapping {
        name: "project",
        title: "x-flocker of a project",
        file: "services: {app: {image: app}}\nx-flocker: {%}",
        keys: &[
            (Words(&["together", "spread"]), "placement: spread"),
            (TextOrList, "shared-paths: [/mnt/media]"),
        ],
    },
    Mapping {
        name: "service",
        title: "x-flocker of a service",
        file: "services: {app: {image: app, volumes: ['data:/data'], secrets: [app], x-flocker: {%}}}\n\
            volumes: {data: {}}\nsecrets: {app: {external: true}}",
        keys: &[
            (Words(&["process"]), "engine: process"),
            (Text, "health: /healthz"),
            (Number, "instances: 3"),
            (List(&TextOr("route")), "routes: ['http://example.com']"),
            (Words(&["v1", "v2", "true", "false"]), "proxy-protocol: v2"),
            (Text, "certificate: tls, routes: ['https://example.com']"),
            (Scalar, "member-of: db"),
            (Boolean, "fixed-primary: true"),
            (Nested("primary"), "primary: {name: db, test: is-primary}"),
            (Text, "schedule: '30 2 * * *'"),
            (Boolean, "direct: true"),
            (Words(&["cluster", "node"]), "docker-socket: node"),
            (Boolean, "carry-sessions: false"),
            (Texts, "password-files: {app: /run/secrets/app}"),
            (Scalar, "drain-timeout: 2m"),
            (Boolean, "restart-on-data-loss: false"),
            (Text, "ssh-key: key, routes: ['ssh://anna@']"),
        ],
    },
    Mapping {
        name: "route",
        title: "An item of x-flocker.routes, as a mapping",
        file: "services: {app: {image: app, x-flocker: {routes: [{<<: {url: 'http://a.test/a'}, %}]}}}\n\
            secrets: {staff: {external: true}}",
        keys: &[
            (Text, "url: 'http://example.com/api'"),
            (Boolean, "strip-prefix: true"),
            (Text, "redirect: 'https://example.com'"),
            (Words(&["301", "302", "303", "307", "308"]), "redirect-status: 302, redirect: /new"),
            (Boolean, "keep-path: false, redirect: /new"),
            (OrFalse(&Text), "basic-auth: staff"),
            (OrFalse(&TextOrList), "allow: [203.0.113.0/24]"),
            (TextOrList, "trusted-proxies: [10.0.0.0/24]"),
            (TextOrList, "share-with: [blog]"),
            (OrFalse(&TextOr("forward-auth")), "forward-auth: authelia"),
        ],
    },
    Mapping {
        name: "forward-auth",
        title: "forward-auth of a route",
        file: "services: {app: {image: app, x-flocker: {routes: [{url: 'http://a.test', \
            forward-auth: {<<: {service: a}, %}}]}}}",
        keys: &[
            (Text, "service: authelia"),
            (Text, "path: /api/authz/forward-auth"),
            (TextOrList, "headers: [Remote-User]"),
        ],
    },
    Mapping {
        name: "primary",
        title: "x-flocker.primary of a service",
        file: "services: {app: {image: app, x-flocker: {primary: {<<: {name: a, test: a}, %}}}}",
        keys: &[(Text, "name: db"), (TextOrList, "test: is-primary"), (Boolean, "follow: false")],
    },
    Mapping {
        name: "placement",
        title: "x-flocker of deploy.placement",
        file: "services: {app: {image: app, deploy: {placement: {x-flocker: {%}}}}, \
            db: {image: db, volumes: [/data]}}",
        keys: &[
            (List(&Text), "prefer: [node.zone == a]"),
            (List(&Text), "near: [db]"),
            (List(&Text), "apart: [db]"),
            (Words(&["off", "advise", "auto"]), "rebalance: auto"),
        ],
    },
    Mapping {
        name: "volume",
        title: "x-flocker of a volume",
        file: "services: {setup: {image: app, volumes: ['data:/data']}}\n\
            volumes: {data: {x-flocker: {%}}}",
        keys: &[
            (Number, "replicas: 2"),
            (Number, "remote-replicas: 0"),
            (Text, "snapshot-every: 1s"),
            (Words(&["pool", "dir"]), "storage: dir"),
            (OrFalse(&Text), "log-directory: false"),
            (Text, "writer: setup"),
            (Text, "lag-limit: 5m"),
            (Words(&["auto", "in-region", "manual"]), "failover: manual"),
            (Scalar, "keep-all: 1h"),
            (Scalar, "keep-hourly: 2d"),
            (Scalar, "keep-daily: 90d"),
            (Scalar, "size: 20GiB"),
            (TextOrList, "before-snapshot: [sync]"),
            (TextOrList, "after-snapshot: [unlock]"),
            (Text, "hook-timeout: 30s"),
            (Words(&["skip", "snapshot"]), "hook-failure: snapshot"),
        ],
    },
];

impl Mapping {
    /// Each key of the loader with its description, type and example.
    fn described(&self) -> Vec<(&str, &str, &Type, &str)> {
        let mut groups = ALL.iter().flat_map(|known| known.groups());
        let group = groups.find(|group| group.title == self.title).expect(self.title);
        assert_eq!(group.keys.len(), self.keys.len(), "each key of {} needs a type", self.title);
        let all = group.keys.iter().map(|&(key, description)| {
            let start = format!("{key}: ");
            let typed = self.keys.iter().find(|(_, example)| example.starts_with(&start));
            let (kind, example) = typed.expect(key);
            (key, description, kind, *example)
        });
        all.collect()
    }

    fn error_of(&self, keys: &str) -> Option<String> {
        let mut text = format!("name: shop\n{}", self.file.replace('%', keys));
        if keys.starts_with("engine") {
            text = text.replace("image:", "command:");
        }
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("compose.yaml");
        flocker_base::durable::write_plain(&path, text.as_bytes(), 0o600).expect("writes");
        let options = Options { directory: directory.path().to_owned(), ..Options::default() };
        loader::load(&options).err().map(|error| format!("{keys}: {error:?}"))
    }
}

fn definition(name: &str) -> Value {
    json!({"$ref": format!("#/definitions/{name}")})
}

impl Type {
    fn schema(&self) -> Value {
        let or_variable = |plain: Value| json!({"anyOf": [plain, definition("variable")]});
        match self {
            Text => json!({"type": "string"}),
            Number => or_variable(json!({"type": ["integer", "string"], "pattern": "^[0-9]+$"})),
            Boolean => or_variable(json!({"enum": [true, false, "true", "false", "yes", "no"]})),
            Scalar => json!({"type": ["string", "number", "boolean"]}),
            Words(words) => {
                let typed = words.iter().filter_map(|word| word.parse::<Value>().ok());
                let all: Vec<Value> = words.iter().map(|word| json!(word)).chain(typed).collect();
                or_variable(json!({"enum": all}))
            }
            TextOrList => json!({"type": ["string", "array", "null"], "items": Scalar.schema()}),
            List(item) => json!({"type": "array", "items": item.schema()}),
            Texts => json!({"type": "object", "additionalProperties": Text.schema()}),
            TextOr(name) => json!({"anyOf": [Text.schema(), definition(name)]}),
            OrFalse(other) => json!({"anyOf": [other.schema(), {"const": false}]}),
            Nested(name) => json!({"allOf": [definition(name)]}),
        }
    }
}

#[test]
fn the_reference_of_keys_is_current() {
    let mut page = format!("# The keys of x-flocker\n\n{NOTICE}\n\n{INTRODUCTION}\n");
    for mapping in MAPPINGS {
        page += &format!("\n## {}\n\n| Key | Meaning | Example |\n|---|---|---|\n", mapping.title);
        for (key, description, _, example) in mapping.described() {
            page += &format!("| `{key}` | {} | `{example}` |\n", markdown(description));
        }
    }
    for group in ALL.iter().flat_map(|known| known.groups()) {
        assert!(!group.title.contains("x-flocker") || page.contains(group.title), "{group:?}");
    }
    require_current("X-FLOCKER.md", &page);
}

#[test]
fn the_schema_is_current() {
    let mut definitions = json!({"variable": {"type": "string", "pattern": "\\$"}});
    for mapping in MAPPINGS {
        let mut object = json!({"type": ["object", "null"], "additionalProperties": false});
        for (key, description, kind, _) in mapping.described() {
            object["properties"][key] = kind.schema();
            object["properties"][key]["description"] = json!(description);
        }
        definitions[mapping.name] = object;
    }
    let extended = |name| json!({"properties": {"x-flocker": definition(name)}});
    let mut service = extended("service");
    service["properties"]["deploy"]["properties"]["placement"] = extended("placement");
    let mut schema = json!({
        "$schema": "http://json-schema.org/draft-07/schema#",
        "title": "A Compose file with Flocker's extensions",
        "allOf": [{"$ref": COMPOSE_SCHEMA}],
        "definitions": definitions,
        "properties": {
            "services": {"additionalProperties": service},
            "volumes": {"additionalProperties": extended("volume")},
            "x-flocker": definition("project"),
        },
    });
    schema.sort_all_objects();
    require_current("compose.schema.json", &format!("{schema:#}\n"));
}

#[test]
fn the_loader_accepts_what_the_reference_offers() {
    let mut errors = Vec::new();
    for mapping in MAPPINGS {
        for (key, _, kind, example) in mapping.described() {
            errors.extend(mapping.error_of(example));
            if let Words(words) = kind {
                let rest = example.find(", ").map_or("", |at| &example[at..]);
                let load = |word| mapping.error_of(&format!("{key}: {word}{rest}"));
                errors.extend(words.iter().filter_map(load));
            }
        }
    }
    assert!(errors.is_empty(), "{errors:#?}");
}
