//! The list of commands in `flocker --help`, grouped by what the user wants to do.

use std::fmt::Write as _;

/// The everyday commands come first. Each visible command is in one group.
const GROUPS: [(&str, &[&str]); 8] = [
    (
        "Run an application",
        &["deploy", "status", "ps", "logs", "exec", "restart", "stop", "start", "down", "ui"],
    ),
    (
        "Work with an application",
        &["ls", "run", "cp", "sync", "pull", "top", "stats", "jobs", "secret", "isolation"],
    ),
    ("Protect data and go back", &["history", "rollback", "backup", "snapshot", "volume"]),
    ("Let clients in", &["https", "route", "dns", "address", "maintenance", "network"]),
    (
        "Manage the servers",
        &[
            "node",
            "move",
            "rebalance",
            "upgrade",
            "doctor",
            "notify",
            "events",
            "up",
            "token",
            "config",
        ],
    ),
    ("Give access", &["context", "api", "api-token", "audit", "identity"]),
    ("Recover from a failure", &["recover", "repair", "conflict", "quarantine", "pending"]),
    ("Other commands", &["compose", "service", "demo", "completion", "version"]),
];

/// Replaces the program's flat list of commands with the groups.
pub(crate) fn apply(program: clap::Command) -> clap::Command {
    let (heading, literal) =
        (*program.get_styles().get_header(), *program.get_styles().get_literal());
    let width =
        GROUPS.iter().flat_map(|(_, names)| *names).map(|name| name.len()).max().unwrap_or(0);
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (title, names) in GROUPS {
        let _ = writeln!(template, "\n{heading}{title}:{heading:#}");
        for name in names {
            let about = program.find_subcommand(name).and_then(clap::Command::get_about);
            let about = about.map(ToString::to_string).unwrap_or_default();
            let _ = writeln!(template, "  {literal}{name:<width$}{literal:#}  {about}");
        }
    }
    let _ = write!(template, "\n{heading}Options:{heading:#}\n{{options}}{{after-help}}");
    program.help_template(template)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn each_visible_command_is_in_one_group_of_at_most_sixteen() {
        let program = crate::args::Cli::command();
        let visible = program.get_subcommands().filter(|command| !command.is_hide_set());
        let mut visible: Vec<&str> = visible.map(clap::Command::get_name).collect();
        let mut grouped = GROUPS.map(|(_, names)| names).concat();
        visible.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, visible);
        assert!(GROUPS.iter().all(|(_, names)| names.len() <= 16));
    }
}
