//! The arguments of `flocker https`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use crate::cli::help;

#[derive(Debug, Subcommand)]
pub(in crate::cli) enum Https {
    /// Obtain and renew a certificate for every public name that has an http:// route.
    #[command(long_about = help::HTTPS_ENABLE, after_long_help = help::https_enable())]
    Enable(Enable),
    /// Show the settings, and when each certificate expires.
    #[command(after_long_help = help::https_status())]
    Status,
    /// Stop serving and renewing these certificates.
    #[command(after_long_help = help::https_disable())]
    Disable {
        /// Do not prompt for confirmation.
        #[arg(short, long)]
        yes: bool,
    },
}

#[derive(Debug, Args)]
pub(in crate::cli) struct Enable {
    /// Agree to the terms of service of the certificate authority.
    #[arg(long, required = true)]
    agree_tos: bool,
    /// Contact email address for the certificate authority.
    #[arg(long, value_name = "ADDRESS")]
    pub(in crate::cli) email: Option<String>,
    /// The authority's ACME directory.
    #[arg(
        long,
        value_name = "URL",
        default_value = "https://acme-v02.api.letsencrypt.org/directory"
    )]
    pub(in crate::cli) directory: String,
    /// Verify the directory's own certificate against the roots in this PEM file, not the system's.
    #[arg(long, value_name = "FILE", requires = "directory")]
    pub(in crate::cli) roots: Option<PathBuf>,
    /// Keep serving HTTP instead of redirecting to HTTPS.
    #[arg(long)]
    pub(in crate::cli) no_redirect: bool,
}
