//! Recognizes the database servers that keep their port closed while they initialize. Pure.

use std::collections::BTreeMap;

use flocker_model::ContainerSpec;
use flocker_plan::servers::{has_plain_command, has_server_image, is_default_port};

/// Whether this runs such a server, and nothing in its definition moves or closes the port.
pub(super) fn opens_default_port(
    container: &ContainerSpec,
    command: &[String],
    variables: &BTreeMap<String, String>,
) -> bool {
    let changes_port = |word: &String| {
        let option = word.trim_start_matches('-').replace('_', "-");
        ["-p", "-P", "--port"].iter().any(|flag| word.starts_with(flag))
            || option.starts_with("port=")
            || ["skip-networking", "listen-addresses=", "shardsvr", "configsvr"]
                .contains(&option.as_str())
    };
    let sets_port = |(name, value): (&String, &String)| {
        (["PGPORT", "MYSQL_TCP_PORT"].contains(&name.as_str()) || name.ends_with("_PORT_NUMBER"))
            && value.parse::<u16>().is_ok_and(|port| !is_default_port(port))
    };
    has_server_image(container)
        && has_plain_command(container, command)
        && container.port.is_none_or(is_default_port)
        && !command.iter().any(changes_port)
        && !variables.iter().any(sets_port)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_and_servers_on_other_ports_are_not_expected_to_listen() {
        for (image, command, port, expected) in [
            ("mariadb:11", "", "", true),
            ("host.test:5000/mysql@sha256:00", "--max-connections=9", "", true),
            ("postgres", "postgres -c listen_addresses=*", "5432", true),
            ("postgres", "", "5433", false),
            ("postgres", "-p 5433", "", false),
            ("postgres", "sleep infinity", "", false),
            ("mariadb", "--skip_networking", "", false),
            ("postgres-backup-local", "", "", false),
        ] {
            let container = ContainerSpec { image: image.to_owned(), ..ContainerSpec::default() };
            let words: Vec<_> = command.split_whitespace().map(str::to_owned).collect();
            let variables = [("PGPORT".to_owned(), port.to_owned())].into();
            assert_eq!(
                opens_default_port(&container, &words, &variables),
                expected,
                "{image} {command}"
            );
        }
    }
}
