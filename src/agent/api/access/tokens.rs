//! Switches the HTTPS listener on and off, and creates, lists, changes and revokes API tokens.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use data_encoding::HEXLOWER;
use flocker_access::annotations::{API_LISTENER, API_PORT, TOKEN_GRANT, TOKEN_USE};
use flocker_access::grants::Grant;
use flocker_access::tokens::{Limits, MAX_GRANTS, MAX_TOKENS, Token, USE_INTERVAL};
use flocker_agent::context::capabilities::{Capability, lacks};
use flocker_agent::context::lookup::require_member;
use flocker_agent::context::{Context, barrier, edits};
use flocker_agent::secrets;
use flocker_agent::state::changes::Changes;
use flocker_api::access::{AccessRequest, AccessStatus, ListenerStatus, TokenRole};
use flocker_api::{ApiError, ErrorCode};
use flocker_base::sync::locked;
use flocker_base::{Name, StoreId};
use flocker_gossip::map::{Annotation, Edit, MapView};
use flocker_manifest::SecretValue;
use flocker_protocol::api_token::{TokenId, hash};

use crate::agent::api::AgentOperations;
use crate::agent::features::Features;
use crate::agent::state::tokens::{all, ids, read};

/// The time for the live nodes to open the port.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);

fn usage(text: impl Into<String>) -> ApiError {
    ApiError::new(ErrorCode::Usage, text)
}

/// The stored token that a text proves to have, unless that has expired.
pub(super) fn authenticate(cx: &Features, text: &str) -> Option<Token> {
    let token = read(cx, &cx.map_view(), &TokenId::of_token(text)?)?;
    // A removed node hears of no revocation.
    if hash(text) != token.hash || token.has_expired(cx.clock.wall()) || cx.removed.is_set() {
        return None;
    }
    note_use(cx, token.key());
    Some(token)
}

fn note_use(cx: &Features, key: String) {
    let (mut noted, now) = (locked(&cx.access.noted), cx.now());
    if noted.get(&key).is_some_and(|at| now.saturating_since(*at) < USE_INTERVAL) {
        return;
    }
    noted.retain(|_, at| now.saturating_since(*at) < USE_INTERVAL);
    noted.insert(key.clone(), now);
    drop(noted);
    if let Err(error) =
        cx.map.edit_annotated(&[], &[TOKEN_USE.set(&(key, cx.me), &cx.clock.wall())])
    {
        tracing::debug!(%error, "cannot note the use of a token");
    }
}

pub(crate) async fn handle(
    operations: &AgentOperations,
    request: AccessRequest,
) -> Result<AccessStatus, ApiError> {
    let (cx, fingerprint) = (&operations.cx, &operations.authority.0);
    let mut created = None;
    if request != AccessRequest::Show {
        require_member(cx)?;
        barrier::catch_up(cx).await;
        match request {
            AccessRequest::Enable { port } => enable(cx, port).await?,
            AccessRequest::Disable => disable(cx).await?,
            AccessRequest::CreateToken { name, role, projects, valid_for_ms, grants } => {
                let valid_for = valid_for_ms.map(Duration::from_millis);
                let limits = Limits::new(role, &projects, valid_for, cx.clock.wall())?;
                created = Some((create(cx, &name, limits, &grants, fingerprint)?, name));
            }
            AccessRequest::RevokeToken { name } => revoke(cx, &name)?,
            AccessRequest::Grant { name, grants } => {
                edits::store(cx, additions(&cx.map_view(), &find(cx, &name)?, &grants)?).await?;
            }
            AccessRequest::Ungrant { name, grants } => {
                edits::store(cx, removals(&cx.map_view(), &find(cx, &name)?, &grants)?).await?;
            }
            _ => return Err(usage("this agent does not know the request")),
        }
        // The caller's next command may go to any node.
        barrier::catch_up(cx).await;
    }
    let (view, now) = (cx.map_view(), cx.clock.wall());
    let mut status = AccessStatus::default();
    status.port = API_PORT.readable(&view, &());
    status.fingerprint = HEXLOWER.encode(fingerprint);
    status.listeners = listeners(cx, &view);
    status.tokens = all(cx, &view).iter().map(|token| token.status(&view, now)).collect();
    if let Some((text, name)) = created {
        status.tokens.retain(|token| token.name == name);
        status.tokens.iter_mut().for_each(|token| token.token = Some(text.clone()));
    }
    Ok(status)
}

async fn enable(cx: &Context, port: u16) -> Result<(), ApiError> {
    if port == 0 {
        return Err(usage("the port must be a number from 1 to 65535"));
    }
    cx.certificate.sealing_key().map_err(|why| {
        usage(format!("tokens cannot be stored: {why}"))
            .hint("start every node with the same --secrets-key FILE")
    })?;
    edits::store(cx, Vec::from_iter(API_PORT.update(&cx.map_view(), &(), &port))).await?;
    let has_tried = |node: StoreId| {
        lacks(cx, node, Capability::Access)
            || API_LISTENER.readable(&cx.map_view(), &node).is_some_and(|(own, _)| own == port)
    };
    let have_tried = || cx.live_peers().into_iter().chain([cx.me]).all(has_tried).then_some(());
    let mut changes = Changes::of(cx.map.watch());
    let _in_time = tokio::time::timeout(OPEN_TIMEOUT, changes.wait_for(have_tried)).await;
    Ok(())
}

async fn disable(cx: &Context) -> Result<(), ApiError> {
    let is_enabled = API_PORT.contains(&cx.map_view(), &());
    edits::store(cx, Vec::from_iter(is_enabled.then(|| API_PORT.remove(&())))).await
}

fn listeners(cx: &Context, view: &MapView) -> Vec<ListenerStatus> {
    let Some(port) = API_PORT.readable(view, &()) else { return Vec::new() };
    let url = |node: StoreId| {
        let address = cx.members.borrow().nodes.get(&node).map(|member| member.facts.control.ip());
        match (API_LISTENER.readable(view, &node).filter(|(own, _)| *own == port), address) {
            _ if node != cx.me && !cx.is_live(node) => Err("the node is not responding".to_owned()),
            _ if lacks(cx, node, Capability::Access) => {
                Err("its release is older than 0.5".to_owned())
            }
            (Some((_, Some(error))), _) => Err(error),
            (Some((_, None)), Some(address)) => {
                Ok(format!("https://{}", SocketAddr::new(address, port)))
            }
            _ => Err("it has not opened the port yet".to_owned()),
        }
    };
    let nodes = view.nodes().filter(|node| !node.removed);
    let mut all: Vec<_> =
        nodes.map(|node| ListenerStatus::new(node.name.clone(), url(node.store))).collect();
    all.sort_by(|a, b| a.node.cmp(&b.node));
    all
}

fn create(
    cx: &Context,
    name: &Name,
    limits: Limits,
    grants: &[String],
    fingerprint: &[u8; 32],
) -> Result<String, ApiError> {
    let view = cx.map_view();
    if ids(&view).any(|id| id.name == *name) {
        return Err(usage(format!("API token {name} already exists"))
            .hint("revoke it first, or choose another name"));
    }
    if ids(&view).count() >= MAX_TOKENS {
        return Err(usage(format!("a cluster has at most {MAX_TOKENS} API tokens"))
            .hint("revoke one first"));
    }
    let id = TokenId { kind: limits.kind(), name: name.clone() };
    let (secret, text) =
        id.secret().zip(id.token(&cx.random32(), Some(fingerprint))).ok_or_else(|| {
            usage(format!("a token's name has at most {} characters", TokenId::MAX_NAME))
        })?;
    let token = Token { name: name.clone(), hash: hash(&text), limits };
    let grants = additions(&view, &token, grants)?;
    let (stored, _) = secrets::set(cx, &view, &secret, &SecretValue::new(token.encode()))?;
    write(cx, stored.map(Edit::PutSecret).as_slice(), &grants)?;
    Ok(text)
}

fn write(cx: &Context, edits: &[Edit], annotations: &[Annotation]) -> Result<(), ApiError> {
    cx.map.edit_annotated(edits, annotations).map_err(|error| ApiError::internal(error.to_string()))
}

fn unknown(name: &Name) -> ApiError {
    ApiError::not_found(format!("there is no API token {name}"))
        .hint("'flocker api-token ls' lists them")
}

fn find(cx: &Context, name: &Name) -> Result<Token, ApiError> {
    all(cx, &cx.map_view())
        .into_iter()
        .find(|token| token.name == *name)
        .ok_or_else(|| unknown(name))
}

/// Two nodes may each have created a token of this name.
fn revoke(cx: &Context, name: &Name) -> Result<(), ApiError> {
    let view = cx.map_view();
    let named: Vec<TokenId> = ids(&view).filter(|id| id.name == *name).collect();
    if named.is_empty() {
        return Err(unknown(name));
    }
    let secrets: Vec<_> =
        named.iter().filter_map(TokenId::secret).map(Edit::DeleteSecret).collect();
    let tokens = named.iter().filter_map(|id| read(cx, &view, id));
    write(cx, &secrets, &tokens.flat_map(|token| token.removals(&view)).collect::<Vec<_>>())
}

fn parse(grants: &[String]) -> Result<BTreeSet<Grant>, ApiError> {
    grants.iter().map(|text| text.parse().map_err(|why: String| usage(why))).collect()
}

fn additions(
    view: &MapView,
    token: &Token,
    grants: &[String],
) -> Result<Vec<Annotation>, ApiError> {
    let added = parse(grants)?;
    if !added.is_empty() && token.limits.role != TokenRole::Deploy {
        return Err(usage(format!(
            "only deploy tokens have grants, and {} is not one",
            token.name
        )));
    }
    if BTreeSet::from_iter(token.grants(view)).union(&added).count() > MAX_GRANTS {
        return Err(usage(format!("a token has at most {MAX_GRANTS} grants")).hint("use a pattern"));
    }
    Ok(added.iter().map(|grant| TOKEN_GRANT.set(&(token.key(), grant.to_string()), &())).collect())
}

fn removals(view: &MapView, token: &Token, grants: &[String]) -> Result<Vec<Annotation>, ApiError> {
    let (removed, present) = (parse(grants)?, token.grants(view));
    if let Some(absent) = removed.iter().find(|grant| !present.contains(grant)) {
        return Err(ApiError::not_found(format!("token {} has no grant {absent}", token.name))
            .hint("'flocker api-token ls' lists its grants"));
    }
    Ok(removed.iter().map(|grant| TOKEN_GRANT.remove(&(token.key(), grant.to_string()))).collect())
}
