//! The reference of commands, from the `--help` of each.

use super::{NOTICE, markdown, require_current};

/// The description of an argument is indented so far, and its name less.
const DESCRIPTION_INDENT: &str = "          ";

#[test]
fn the_reference_of_commands_is_current() {
    let mut page = format!(
        "# Command reference\n\n{NOTICE}\n\nThis is the `--help` of every command. \
         [Commands](../COMMANDS.md) has what they have in common.\n"
    );
    describe("flocker", &mut page);
    require_current("COMMANDS.md", &page);
}

fn help(command: &str) -> String {
    let output = std::process::Command::new(env!("CARGO_BIN_EXE_flocker"))
        .args(command.split(' ').skip(1))
        .arg("--help")
        .env_clear()
        .env("COLUMNS", "100")
        .output()
        .expect("runs");
    assert!(output.status.success(), "{command}");
    String::from_utf8(output.stdout).expect("text")
}

/// Adds a command and its subcommands to the page.
fn describe(command: &str, page: &mut String) {
    let help = help(command);
    let (about, rest) = help.split_once("\nUsage: ").expect(command);
    let (usage, rest) = rest.split_once("\n\n").expect(command);
    let is_top = command == "flocker";
    let level = if command.matches(' ').count() < 2 { "##" } else { "###" };
    *page += &format!("\n{level} {command}\n\n```text\n{usage}\n```\n");
    for paragraph in about.split("\n\n") {
        *page += &if paragraph.contains("\n  ") || paragraph.starts_with("  ") {
            format!("\n```text\n{}\n```\n", paragraph.trim_end())
        } else {
            format!("\n{}\n", markdown(paragraph))
        };
    }
    let mut subcommands = Vec::new();
    let mut rows = Vec::new();
    let mut blocks = String::new();
    for (title, lines) in entries(rest.lines(), " ") {
        match title {
            "Commands:" => subcommands = subcommands_of(command, &lines),
            _ if is_top
                && lines
                    .first()
                    .is_some_and(|line| line.trim().starts_with(char::is_lowercase)) =>
            {
                subcommands.extend(subcommands_of(command, &lines));
            }
            "Examples:" => blocks += &examples(&lines),
            "Global options:" | "Exit codes:" if !is_top => {}
            _ if lines.first().is_some_and(|line| line.trim().starts_with(['-', '<', '['])) => {
                rows.extend(arguments(&lines));
            }
            _ if is_top => blocks += &format!("\n{title}\n\n```text\n{}\n```\n", lines.join("\n")),
            // The keys of a deployment file have their own page.
            _ => {}
        }
    }
    let link = |(name, summary): &(String, String)| {
        format!("| [`{name}`](#{}) | {summary} |\n", name.replace(' ', "-"))
    };
    for (heading, rows) in [("Command", subcommands.iter().map(link).collect()), ("Argument", rows)]
    {
        if !Vec::is_empty(&rows) {
            *page += &format!("\n| {heading} | Description |\n|---|---|\n{}", rows.concat());
        }
    }
    *page += &blocks;
    for (name, _) in subcommands {
        describe(&name, page);
    }
}

/// Each line that lacks the indentation, with the indented lines that follow it.
fn entries<'a>(lines: impl Iterator<Item = &'a str>, indent: &str) -> Vec<(&'a str, Vec<&'a str>)> {
    let mut all: Vec<(&str, Vec<&str>)> = Vec::new();
    for line in lines.filter(|line| !line.trim().is_empty()) {
        match all.last_mut() {
            Some((_, below)) if line.starts_with(indent) => below.push(line),
            _ => all.push((line.trim(), Vec::new())),
        }
    }
    all
}

fn subcommands_of(command: &str, lines: &[&str]) -> Vec<(String, String)> {
    let all = entries(lines.iter().copied(), "   ").into_iter().filter_map(|(line, more)| {
        let (name, summary) = line.split_once(' ').expect(line);
        let summary = markdown(&format!("{summary} {}", more.concat()));
        (name != "help").then(|| (format!("{command} {name}"), summary))
    });
    all.collect()
}

fn arguments(lines: &[&str]) -> Vec<String> {
    let all = entries(lines.iter().copied(), DESCRIPTION_INDENT).into_iter();
    let rows = all.filter(|(line, _)| !line.starts_with("-h, --help")).map(|(line, more)| {
        let (name, text) = line.split_once("  ").unwrap_or((line, ""));
        let text = markdown(&format!("{text} {}", more.concat()));
        format!("| `{}` | {text} |\n", name.replace('|', "\\|"))
    });
    rows.collect()
}

fn examples(lines: &[&str]) -> String {
    let lines = lines.iter().map(|line| match line.strip_prefix("    ") {
        Some(command) => format!("{command}\n"),
        None => format!("# {}\n", line.trim()),
    });
    format!("\n```sh\n{}```\n", lines.collect::<String>())
}
