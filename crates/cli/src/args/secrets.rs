//! The arguments of `flocker secret`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use crate::help;
use crate::names::Spelled;

#[derive(Debug, Subcommand)]
pub(crate) enum Secret {
    /// Set a secret from a file, standard input or a prompt.
    #[command(long_about = help::SECRET_SET, after_long_help = help::secret_set())]
    Set(Set),
    /// List secrets and the services that use them, without their values.
    #[command(visible_alias = "list", long_about = help::SECRET_LS, after_long_help = help::secret_ls())]
    Ls,
    /// Remove a secret that no service uses.
    #[command(visible_alias = "remove", long_about = help::SECRET_RM, after_long_help = help::secret_rm())]
    Rm(Rm),
}

#[derive(Debug, Args)]
pub(crate) struct Set {
    /// The secret's name: 1 to 64 letters, digits, '.', '_' and '-'.
    #[arg(value_name = "NAME", value_parser = Spelled::secret)]
    pub(crate) name: Spelled,
    /// Read the value from this file, byte for byte; `-` is standard input.
    #[arg(long, value_name = "FILE", default_value = "-")]
    pub(crate) file: PathBuf,
    /// Store the empty value. An empty input is refused, because it is usually a mistake.
    #[arg(long, conflicts_with = "file")]
    pub(crate) empty: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Rm {
    /// The secret.
    #[arg(value_name = "NAME", value_parser = Spelled::secret)]
    pub(crate) name: Spelled,
}
