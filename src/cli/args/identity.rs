//! The arguments of `flocker identity`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use crate::cli::help;

#[derive(Debug, Subcommand)]
pub(in crate::cli) enum Identity {
    /// Write a certificate signing request for an external certificate authority.
    #[command(long_about = help::IDENTITY_CSR, after_long_help = help::identity_csr())]
    Csr(IdentityCsr),
}

#[derive(Debug, Args)]
pub(in crate::cli) struct IdentityCsr {
    /// The node's state directory [default: as for `flocker up`].
    #[arg(long, env = "FLOCKER_STATE_DIR", hide_env_values = true, value_name = "DIR")]
    pub(in crate::cli) state_dir: Option<PathBuf>,
    /// The private key, created if missing [default: node.key in the state directory].
    #[arg(long, value_name = "FILE")]
    pub(in crate::cli) key: Option<PathBuf>,
    /// Where to write the request [default: the standard output].
    #[arg(long, value_name = "FILE")]
    pub(in crate::cli) out: Option<PathBuf>,
}
