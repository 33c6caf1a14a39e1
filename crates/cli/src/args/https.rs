//! The arguments of `flocker https`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use crate::help;
use crate::names::Spelled;

#[derive(Debug, Subcommand)]
pub(crate) enum Https {
    /// Serve names over HTTPS, with certificates that are renewed automatically.
    #[command(long_about = help::HTTPS_ENABLE, after_long_help = help::https_enable())]
    Enable(Box<Enable>),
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
pub(crate) struct Enable {
    /// The host names to serve, such as shop.example.com.
    #[arg(value_name = "NAME")]
    pub(crate) names: Vec<String>,
    /// The service that the names lead to [default: the one that publishes port 80].
    #[arg(long, value_name = "SERVICE", value_parser = Spelled::service, requires = "names")]
    pub(crate) service: Option<Spelled>,
    /// Agree to the terms of service of the certificate authority without being asked.
    #[arg(long)]
    pub(crate) agree_tos: bool,
    /// Contact email address for the certificate authority; '' removes it.
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) email: Option<String>,
    /// The authority's ACME directory; initially, or with '', that of Let's Encrypt.
    #[arg(long, value_name = "URL")]
    pub(crate) directory: Option<String>,
    /// Verify the directory's own certificate against the roots in this PEM file, not the system's.
    #[arg(long, value_name = "FILE", requires = "directory")]
    pub(crate) roots: Option<PathBuf>,
    /// Keep serving HTTP instead of redirecting to HTTPS.
    #[arg(long)]
    pub(crate) no_redirect: bool,
    /// Redirect HTTP to HTTPS again.
    #[arg(long, conflicts_with = "no_redirect")]
    pub(crate) redirect: bool,
    /// Validate names through DNS, with this provider of lego's; 'off' returns to HTTP.
    #[arg(long, value_name = "PROVIDER")]
    pub(crate) dns: Option<String>,
    /// A file of NAME=VALUE lines with the provider's variables.
    #[arg(long, value_name = "FILE", requires = "dns")]
    pub(crate) credentials: Option<PathBuf>,
    /// Use DNS only for the names in this domain. May be repeated; '' stands for all names.
    #[arg(long, value_name = "DOMAIN", requires = "dns")]
    pub(crate) dns_domain: Vec<String>,
    /// A resolver that sees the public zone. May be repeated; initially, or with '', the node's.
    #[arg(long, value_name = "HOST[:PORT]", requires = "dns")]
    pub(crate) dns_resolver: Vec<String>,
    /// The key id of an external account binding.
    #[arg(long, value_name = "ID", requires = "eab_key_file")]
    pub(crate) eab_key_id: Option<String>,
    /// A file with the binding's HMAC key, in Base64.
    #[arg(long, value_name = "FILE", requires = "eab_key_id")]
    pub(crate) eab_key_file: Option<PathBuf>,
}
