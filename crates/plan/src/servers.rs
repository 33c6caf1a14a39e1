//! The database servers that Flocker knows, and how to recognise them. Pure.
//!
//! Redis and SQLite have no log that could be split off. Redis renames each rewritten file into its log's directory,
//! which fails between file systems. SQLite creates and deletes its log beside the database.

use flocker_manifest::log_directory::LogDirectory;
use flocker_model::ContainerSpec;

use crate::image_layout::ImageLayout;
use crate::model::Decode as _;

type Words = &'static [&'static str];

struct Server {
    /// The last components of its images' repositories.
    images: Words,
    program: &'static str,
    port: u16,
    log: Option<Log>,
}

/// A log that is split off by default. Paths are relative to the data directory.
#[derive(Debug)]
pub struct Log {
    /// A directory, or a single file.
    pub path: &'static str,
    /// The data directory has both of these. The first changes whenever the server runs.
    pub files: [&'static str; 2],
    /// Any of these shows a backup, or a replica whose directory a tool may replace.
    pub copy_markers: Words,
}

const SERVERS: &[Server] = &[
    Server {
        images: &["postgres", "postgresql", "postgis", "pgvector", "timescaledb"],
        program: "postgres",
        port: 5432,
        log: Some(Log {
            path: "pg_wal",
            files: ["global/pg_control", "PG_VERSION"],
            copy_markers: &[
                "backup_label",
                "recovery.signal",
                "standby.signal",
                "patroni.dynamic.json",
                "postgresql.base.conf",
                "postgresql-auto-failover.conf",
            ],
        }),
    },
    Server {
        images: &["mariadb"],
        program: "mariadbd",
        port: 3306,
        log: Some(Log {
            path: "ib_logfile0",
            files: ["ibdata1", "aria_log_control"],
            copy_markers: &["grastate.dat", "mariadb_backup_checkpoints", "xtrabackup_checkpoints"],
        }),
    },
    Server {
        images: &["mysql", "mysql-server", "percona", "percona-server"],
        program: "mysqld",
        port: 3306,
        log: Some(Log {
            path: "#innodb_redo",
            files: ["ibdata1", "mysql.ibd"],
            copy_markers: &["grastate.dat", "xtrabackup_checkpoints"],
        }),
    },
    // It writes files of 100 MB out of order, so each snapshot would compare one whole while the server is frozen.
    Server { images: &["mongo", "mongodb"], program: "mongod", port: 27017, log: None },
];

/// The entry point of the official images, and of those that are built on them.
const OFFICIAL_ENTRYPOINT: &str = "docker-entrypoint.sh";

pub fn is_default_port(port: u16) -> bool {
    SERVERS.iter().any(|known| known.port == port)
}

fn is_program(word: &str) -> bool {
    SERVERS.iter().any(|known| known.program == word)
}

pub fn logs() -> impl Iterator<Item = &'static Log> {
    SERVERS.iter().filter_map(|known| known.log.as_ref())
}

impl Server {
    fn has_image_of(&self, container: &ContainerSpec) -> bool {
        let name =
            container.image.rsplit('/').next().and_then(|last| last.split([':', '@']).next());
        name.is_some_and(|name| self.images.contains(&name))
    }
}

/// Whether its image has the name of such a server. Each writes a transaction to disk before it acknowledges that.
pub fn has_server_image(container: &ContainerSpec) -> bool {
    SERVERS.iter().any(|known| known.has_image_of(container))
}

/// Whether a definition leaves the start to its image, apart from naming the server or giving options.
pub fn has_plain_command(container: &ContainerSpec, command: &[String]) -> bool {
    container.entrypoint.is_none()
        && command.first().is_none_or(|word| word.starts_with('-') || is_program(word))
}

/// Whether a container runs nothing but a server with a [`Log`]. It has then initialised when its port opens.
pub fn runs_plainly(
    container: &ContainerSpec,
    command: &[String],
    image: Option<&ImageLayout>,
) -> bool {
    let official =
        image.filter(|it| it.entrypoint.iter().all(|word| word.ends_with(OFFICIAL_ENTRYPOINT)));
    let named = command.first().filter(|word| !word.starts_with('-'));
    let program = official.and_then(|image| named.or(image.command.first()));
    let is_run = |known: &Server| {
        known.has_image_of(container) || program.is_some_and(|word| word == known.program)
    };
    has_plain_command(container, command)
        && SERVERS.iter().any(|known| known.log.is_some() && is_run(known))
}

/// Whether a definition allows the restart that splits off the log of a new database. A member needs its turn for one.
pub fn may_restart_when_new(container: &ContainerSpec, command: &[String]) -> bool {
    let options = &container.options;
    has_plain_command(container, command)
        && !options.job
        && options.ensemble().is_none()
        && options.label(LogDirectory::LABEL).is_none()
        && options.setup().plain_directory != Some(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_runs_plainly_by_its_images_name_or_defaults() {
        let words = |text: &str| Vec::from_iter(text.split_whitespace().map(str::to_owned));
        for (name, command, defaults, expected) in [
            ("postgis/postgis:17", "-c fsync=on", ["", ""], true),
            ("bitnami/postgresql", "", ["/opt/entrypoint.sh", "/opt/run.sh"], true),
            ("postgres", "sh -c seed", [OFFICIAL_ENTRYPOINT, "postgres"], false),
            ("shop-db", "", [OFFICIAL_ENTRYPOINT, "postgres"], true),
            ("shop-db", "--port=1", ["/bin/docker-entrypoint.sh", "mariadbd"], true),
            ("shop-db", "mysqld", ["", ""], true),
            ("mongo", "", [OFFICIAL_ENTRYPOINT, "mongod"], false),
            ("shop-db", "", ["/seed.sh", "postgres"], false),
            ("shop-web", "", [OFFICIAL_ENTRYPOINT, "node"], false),
        ] {
            let container = ContainerSpec { image: name.to_owned(), ..ContainerSpec::default() };
            let [entrypoint, default] = defaults.map(words);
            let image = ImageLayout { entrypoint, command: default, ..ImageLayout::default() };
            let found = runs_plainly(&container, &words(command), Some(&image));
            assert_eq!(found, expected, "{name} {command} {defaults:?}");
        }
    }
}
