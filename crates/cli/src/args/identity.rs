//! The arguments of `flocker identity`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use crate::help;

#[derive(Debug, Subcommand)]
pub(crate) enum Identity {
    /// Write a certificate signing request for an external certificate authority.
    #[command(long_about = help::IDENTITY_CSR, after_long_help = help::identity_csr())]
    Csr(IdentityCsr),
}

#[derive(Debug, Args)]
pub(crate) struct IdentityCsr {
    /// The node's state directory [default: as for `flocker up`].
    #[arg(long, env = "FLOCKER_STATE_DIR", hide_env_values = true, value_name = "DIR")]
    pub(crate) state_dir: Option<PathBuf>,
    /// The private key, created if missing [default: node.key in the state directory].
    #[arg(long, value_name = "FILE")]
    pub(crate) key: Option<PathBuf>,
    /// Where to write the request [default: the standard output].
    #[arg(long, value_name = "FILE")]
    pub(crate) out: Option<PathBuf>,
}
