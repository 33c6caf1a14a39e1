//! The settings of the proxy.

use std::net::IpAddr;

use flocker_protocol::config::UpOptions;
use flocker_proxy::{ForwardedPolicy, ProxyConfig};

/// How the proxy treats those who connect.
pub fn config(options: &UpOptions) -> ProxyConfig {
    let believed = options.forwarded_from.clone();
    let forwarded = match believed[..] {
        [] => ForwardedPolicy::Replace,
        _ => ForwardedPolicy::AppendFrom(believed),
    };
    let proxies = options.proxy_protocol_from.clone();
    let outer = options.public.or(options.advertise).map(|at| at.ip);
    let public_address = match outer {
        Some(IpAddr::V4(ip)) => Some(ip),
        // Who has IPv6 is never told an address.
        Some(IpAddr::V6(_)) | None => None,
    };
    let data_ports = options.ftp_ports.clone();
    ProxyConfig {
        max_connections_per_client: options.client_connections,
        max_body_bytes: options.max_body,
        response_timeout: options.response_timeout,
        forwarded,
        proxies,
        data_ports,
        public_address,
        ..ProxyConfig::default()
    }
}
