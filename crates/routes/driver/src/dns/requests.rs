//! Adds and removes the names whose records follow health. A name is stored only after its first update.

use flocker_agent::context::barrier;
use flocker_agent::context::lookup::require_member;
use flocker_agent::node::program::{Credentials, check_command};
use flocker_api::dns::{DnsName, DnsRequest, DnsStatus};
use flocker_api::{ApiError, ErrorCode};
use flocker_base::sync::locked;
use flocker_gossip::map::Annotation;
use flocker_routes_core::dns::{ADDRESS_LABEL, Damper, host_name, writer};

use crate::annotations::{DNS_NAME, DNS_OUTCOME};
use crate::context::RouteContext;
use crate::dns::provider::{Change, Provider};
use crate::dns::{NO_ADDRESS, nodes, obstacle, provider, record, seal, write};

const MAX_NAMES: usize = 32;
const MAX_TTL_SECONDS: u32 = 86_400;

pub async fn handle(cx: &RouteContext, request: DnsRequest) -> Result<DnsStatus, ApiError> {
    require_member(cx)?;
    let edits = match request {
        DnsRequest::List => Vec::new(),
        DnsRequest::Add { name, command, credentials, ttl_seconds, private } => {
            let name = checked(&name)?;
            let credentials = credentials.map(|file| Credentials::parse(file.bytes()));
            let credentials = credentials.transpose().map_err(usage)?;
            barrier::catch_up(cx).await;
            let stored = provider(cx, &name).unwrap_or_default();
            let change = Change { command, credentials, ttl_seconds, allows_private: private };
            add(cx, name, &change.onto(stored)).await?
        }
        DnsRequest::Remove { name } => {
            let name = checked(&name)?;
            if !DNS_NAME.contains(&cx.map_view(), &name) {
                let error = ApiError::not_found(format!("{name} is not a managed name"));
                return Err(error.hint("list them: flocker dns ls"));
            }
            vec![DNS_NAME.remove(&name), DNS_OUTCOME.remove(&name)]
        }
    };
    if !edits.is_empty() {
        cx.map
            .edit_annotated(&[], &edits)
            .map_err(|error| ApiError::internal(error.to_string()))?;
    }
    let (view, nodes) = (cx.map_view(), nodes(cx));
    let status = |name: String| {
        let last = DNS_OUTCOME.readable(&view, &name);
        DnsName {
            name,
            writer: writer(&nodes, last.as_ref()).cloned(),
            error: obstacle(&nodes, last.as_ref()),
            addresses: last.map(|last| last.addresses).unwrap_or_default(),
        }
    };
    let account = locked(&cx.ingress.acme).account();
    let challenge_provider = account.and_then(|own| Some(own.dns.as_ref()?.provider.clone()));
    Ok(DnsStatus { names: DNS_NAME.keys(&view).map(status).collect(), challenge_provider })
}

fn usage(text: String) -> ApiError {
    ApiError::new(ErrorCode::Usage, text)
}

fn checked(name: &str) -> Result<String, ApiError> {
    host_name(name).ok_or_else(|| {
        usage("that is not a host name".to_owned()).hint("give one such as shop.example.com")
    })
}

async fn add(
    cx: &RouteContext,
    name: String,
    provider: &Provider,
) -> Result<Vec<Annotation>, ApiError> {
    provider.command.as_deref().map_or(Ok(()), check_command).map_err(usage)?;
    if !(1..=MAX_TTL_SECONDS).contains(&provider.ttl_seconds) {
        return Err(usage(format!("the time to live must be 1 to {MAX_TTL_SECONDS} seconds")));
    }
    if DNS_NAME.keys(&cx.map_view()).filter(|other| *other != name).count() >= MAX_NAMES {
        return Err(usage(format!("a cluster manages at most {MAX_NAMES} names"))
            .hint("point the others to one of them with CNAME records"));
    }
    let addresses = Damper::default().addresses(&nodes(cx), provider.allows_private);
    if addresses.is_empty() {
        return Err(usage(NO_ADDRESS.to_owned()).hint(format!(
            "run 'flocker node label NODE {ADDRESS_LABEL}=IP' for each node, or add --private"
        )));
    }
    let sealed = seal(cx, provider).map_err(|error| ApiError::internal(error.to_string()))?;
    write(cx, provider.calls(&name, &addresses).map_err(usage)?).await.map_err(|why| {
        ApiError::internal(format!("node {} cannot update {name}: {why}", cx.name))
            .hint("these settings were not stored")
    })?;
    Ok(vec![DNS_NAME.set(&name, &sealed), record(cx, &name, addresses, None)])
}
