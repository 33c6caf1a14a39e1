//! Finds the data directory of a known database, whose image may declare no `VOLUME` for it. Pure.

use std::path::Path;

use flocker_manifest::ServiceDraft;

use super::repository;
use crate::image_layout::ImageLayout;

type Words = &'static [&'static str];

struct Database {
    /// The last components of its images' repositories.
    images: Words,
    /// The names of its server.
    programs: Words,
    /// The options and variables that set its directory, in order of precedence.
    settings: Words,
    /// Its directory otherwise. Empty if it has none.
    default: &'static str,
}

const fn database(
    images: Words,
    programs: Words,
    settings: Words,
    default: &'static str,
) -> Database {
    Database { images, programs, settings, default }
}

const WORKING_DIR: &str = ".";

#[rustfmt::skip]
const DATABASES: &[Database] = &[
    database(&["bitnami/redis", "bitnamilegacy/redis"], &[], &["REDIS_DATA_DIR"], "/bitnami/redis/data"),
    database(&["bitnami/valkey", "bitnamilegacy/valkey"], &[], &["VALKEY_DATA_DIR"], "/bitnami/valkey/data"),
    database(&["redis-stack", "redis-stack-server"], &[], &["REDIS_DATA_DIR"], "/data"),
    database(&["redis", "valkey", "keydb"], &["redis-server", "valkey-server", "keydb-server", "redict-server", "dragonfly"], &["--dir"], WORKING_DIR),
    database(&["postgres", "postgis", "pgvector", "timescaledb"], &["postgres"], &["-D", "PGDATA"], ""),
    database(&["mysql", "mariadb"], &["mysqld", "mariadbd"], &["--datadir"], "/var/lib/mysql"),
    database(&["mongo"], &["mongod"], &["--dbpath"], "/data/db"),
    database(&["elasticsearch"], &[], &["path.data"], "/usr/share/elasticsearch/data"),
    database(&["opensearch"], &[], &["path.data"], "/usr/share/opensearch/data"),
    database(&["mssql/server"], &["sqlservr"], &[], "/var/opt/mssql"),
    database(&["qdrant"], &[], &["QDRANT__STORAGE__STORAGE_PATH"], "/qdrant/storage"),
    database(&["meilisearch"], &["meilisearch"], &["--db-path", "MEILI_DB_PATH"], "/meili_data"),
    database(&["typesense"], &["typesense-server"], &["--data-dir", "TYPESENSE_DATA_DIR"], ""),
    database(&["etcd"], &["etcd"], &["--data-dir", "ETCD_DATA_DIR"], ""),
    database(&["nats"], &["nats-server"], &["--store_dir", "-sd"], ""),
];

/// The words that may come before a program's name in a command.
const LAUNCHERS: Words = &["sh", "bash", "ash", "exec", "env", "tini", "dumb-init", "then", "else"];

/// Where a service keeps its data, if it runs a known database. A client in the same image has no such place.
pub(super) fn data_directory(draft: &ServiceDraft, layout: &ImageLayout) -> Option<String> {
    let container = draft.engine.container()?;
    let entrypoint = container.entrypoint.as_ref().unwrap_or(&layout.entrypoint);
    // The entry points of the official images put the server before options or a configuration file.
    let runs_default = container.entrypoint.is_none()
        && draft
            .command
            .first()
            .is_none_or(|first| first.starts_with('-') || first.ends_with(".conf"));
    let default = if runs_default { layout.command.join(" ") } else { String::new() };
    if entrypoint.is_empty() && layout.command.is_empty() && runs_default {
        return None;
    }
    let script = [entrypoint.join(" "), default, draft.command.join(" ")].join("\n");
    let programs: Vec<_> = script.split([';', '&', '|', '\n']).filter_map(program).collect();
    let repository = Path::new(repository(&container.image));
    let database = DATABASES.iter().find(|database| {
        database.programs.iter().any(|name| programs.contains(name))
            || (runs_default && database.images.iter().any(|name| repository.ends_with(name)))
    })?;
    let setting = |name: &&str| {
        if name.starts_with('-') {
            return option(&script, name);
        }
        let of_image = || {
            layout.environment.iter().find_map(|line| line.strip_prefix(*name)?.strip_prefix('='))
        };
        draft.environment.get(*name).map(String::as_str).or_else(of_image)
    };
    let directory = match database.settings.iter().find_map(setting).unwrap_or(database.default) {
        // Any other working directory may hold an application's code, which a volume would keep from updates.
        WORKING_DIR | "./" => {
            Some(container.working_dir.as_ref().unwrap_or(&layout.working_dir).as_str())
                .filter(|path| path.contains("data") || path.starts_with("/var/lib/"))?
        }
        // Bitnami's images keep their data elsewhere than the official ones.
        path if path == database.default
            && !path.starts_with("/bitnami")
            && script.contains("/opt/bitnami/") =>
        {
            return None;
        }
        path => path,
    };
    let is_lasting = directory.starts_with('/')
        && !directory.contains('$')
        && ["/tmp", "/run", "/dev"].iter().all(|root| !Path::new(directory).starts_with(root));
    is_lasting.then(|| directory.trim_end_matches('/').to_owned())
}

/// Whether some database in this image would keep its data there by default.
pub(super) fn is_usual_directory(path: &str, layout: &ImageLayout) -> bool {
    path == layout.working_dir || DATABASES.iter().any(|database| database.default == path)
}

/// The file name of the program that a simple shell command runs.
fn program(command: &str) -> Option<&str> {
    let words =
        command.split_whitespace().filter(|word| !word.starts_with('-') && !word.contains('='));
    let mut names = words.filter_map(|word| word.trim_matches(['"', '\'']).rsplit('/').next());
    names.find(|name| !LAUNCHERS.contains(name) && !name.contains("entrypoint"))
}

/// The last value of an option.
fn option<'a>(script: &'a str, name: &str) -> Option<&'a str> {
    let words: Vec<_> =
        script.split([' ', '\n', '=', ';', '"', '\'']).filter(|word| !word.is_empty()).collect();
    words.windows(2).rfind(|pair| pair[0] == name).map(|pair| pair[1])
}
