//! Snapshots of the long help of every command. They depend on neither the terminal nor the
//! environment.

use clap::{Command, CommandFactory as _};

use crate::args::Cli;
use crate::compose;

const WIDTH: usize = 100;
const GLOBAL_HEADING: &str = "Global options:\n";

#[test]
fn the_help_of_flocker() {
    let mut root = Cli::command().term_width(WIDTH);
    root.build();
    let overview = page(&root);
    assert_output("help", &page(&crate::help::groups::apply(root.clone())));
    // A change to a global option is one diff. A command whose section differs shows it in full.
    let global = global_options(&overview);
    for command in subcommands(&root) {
        let text = pages(command).replace(global, "Global options: [as in 'flocker --help']");
        assert_output(&format!("help-{}", command.get_name()), &text);
    }
}

#[test]
fn the_help_of_flocker_compose() {
    // Only this parser prints the values of environment variables.
    let mut root = compose::command().term_width(WIDTH).mut_args(|arg| arg.hide_env_values(true));
    root.build();
    assert_output("compose-help", &pages(&root));
}

/// The help of a command and of all commands below it.
fn pages(command: &Command) -> String {
    let mut text = page(command);
    text.extend(subcommands(command).map(pages));
    text
}

fn page(command: &Command) -> String {
    let name = command.get_bin_name().unwrap_or(command.get_name());
    let help = command.clone().render_long_help().to_string();
    let lines: Vec<&str> = help.lines().map(str::trim_end).collect();
    format!("$ {name} --help\n{}\n\n", lines.join("\n"))
}

/// The subcommands, hidden ones included, without the one that clap adds.
fn subcommands(command: &Command) -> impl Iterator<Item = &Command> {
    command.get_subcommands().filter(|subcommand| subcommand.get_name() != "help")
}

/// The section of a page that lists the global options, with its heading.
fn global_options(page: &str) -> &str {
    let start = page.find(GLOBAL_HEADING).expect("the page lists the global options");
    let body = start + GLOBAL_HEADING.len();
    let lines = page[body..].split_inclusive('\n');
    let length: usize = lines.take_while(|line| line.starts_with([' ', '\n'])).map(str::len).sum();
    page[start..body + length].trim_end()
}

fn assert_output(name: &str, text: &str) {
    insta::with_settings!({prepend_module_to_snapshot => false, omit_expression => true}, {
        insta::assert_snapshot!(name, text);
    });
}
