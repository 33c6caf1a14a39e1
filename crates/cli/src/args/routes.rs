//! The arguments of `flocker route`.

use clap::{Args, Subcommand};
use flocker_base::ProxyProtocol;

use crate::help;
use crate::names::Spelled;

#[derive(Debug, Subcommand)]
pub(crate) enum Route {
    /// Add a route to a service.
    #[command(long_about = help::ROUTE_ADD, after_long_help = help::route_add())]
    Add(Add),
    /// List routes and their services.
    #[command(visible_alias = "list", long_about = help::ROUTE_LS, after_long_help = help::route_ls())]
    Ls,
    /// Remove a route. The service keeps running.
    #[command(visible_alias = "remove", long_about = help::ROUTE_RM, after_long_help = help::route_rm())]
    Rm(Rm),
}

#[derive(Debug, Args)]
pub(crate) struct Add {
    /// The route, as in a deployment file, such as `http://shop.example.com` or `postgres://anna@`.
    #[arg(value_name = "ROUTE")]
    pub(crate) route: String,
    /// The target service.
    #[arg(value_name = "SERVICE", value_parser = Spelled::service)]
    pub(crate) service: Spelled,
    /// The secret with the certificate, chain and key used to terminate TLS; for an ssh route, the
    /// secret with the host key.
    #[arg(long, visible_alias = "ssh-key", value_name = "SECRET", value_parser = Spelled::secret)]
    pub(crate) certificate: Option<Spelled>,
    /// Send the client's address to the service with this PROXY protocol version: v1 or v2.
    #[arg(long, value_name = "VERSION", num_args = 0..=1, require_equals = true, default_missing_value = "v2")]
    pub(crate) proxy_protocol: Option<ProxyProtocol>,
    /// Reassign the route if it belongs to another service.
    #[arg(long)]
    pub(crate) replace: bool,
    /// Remove the route's certificate and PROXY protocol, unless they are given.
    #[arg(long)]
    pub(crate) reset: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Rm {
    /// The route, as `flocker route ls` shows it.
    #[arg(value_name = "ROUTE")]
    pub(crate) route: String,
}
