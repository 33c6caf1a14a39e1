//! `flocker completion` and `flocker man`, both generated from the arguments' definitions.

use std::path::Path;

use clap::CommandFactory as _;
use clap_complete::Shell;

pub(super) mod names;

use crate::args::Cli;
use crate::error;
use crate::output::{self, Ended};

pub(crate) fn completion(shell: Shell) -> Result<(), Ended> {
    // The generator offers hidden commands too.
    let all = Cli::command();
    let visible = all.get_subcommands().filter(|it| !it.is_hide_set()).cloned();
    let mut command = clap::Command::new("flocker")
        .version(env!("CARGO_PKG_VERSION"))
        .args(all.get_arguments())
        .subcommands(visible);
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut command, "flocker", &mut script);
    output::result(&names::extend(shell, &String::from_utf8_lossy(&script)))
}

/// Writes a manual page for each command.
pub(crate) fn man(directory: &Path) -> Result<(), Ended> {
    let written = std::fs::create_dir_all(directory)
        .and_then(|()| clap_mangen::generate_to(Cli::command(), directory));
    written.map_err(|it| {
        error::of_io(format!("cannot write to {}: {it}", directory.display()), &it).into()
    })
}
