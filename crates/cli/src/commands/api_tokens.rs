//! `flocker api-token`.

use std::cmp::Reverse;

use flocker_api::access::{AccessRequest, ApiTokenStatus, TokenRole};
use flocker_api::{ApiError, ErrorCode, Schema, SecretReply, SecretRequest};
use flocker_base::clock::millis;
use flocker_manifest::SecretValue;
use flocker_protocol::api_token::{Kind, TokenId, hash};
use rand::TryRng as _;
use rand::rngs::SysRng;
use serde::Serialize;

use super::api::{ask, too_old};
use super::{CHANGING, Context, MAY_GO_ON, unless_interrupted};
use crate::args::access::{ApiToken, Grants, Role, TokenCreate};
use crate::output::{self, Ended};

/// The tokens that were created, listed, changed or revoked.
#[derive(Serialize)]
struct Tokens {
    tokens: Vec<ApiTokenStatus>,
}

impl Schema for Tokens {
    const SCHEMA: &'static str = "flocker.api-tokens/1";
}

pub(crate) async fn run(context: &Context, command: ApiToken) -> Result<(), Ended> {
    let mut tokens = match ask(context, &AccessRequest::Show).await? {
        Some(status) => apply(context, &command, status.tokens).await?,
        None => unless_interrupted(apply_as_secrets(context, &command), MAY_GO_ON).await?,
    };
    tokens.sort_by_key(|token| Reverse(token.role));
    if context.json() {
        return output::document(Tokens { tokens });
    }
    let width = tokens.iter().map(|token| token.name.as_str().len()).max().unwrap_or(0);
    let line = |status: &ApiTokenStatus| match (&status.token, &command) {
        (Some(token), _) => format!("{token}\n"),
        _ if context.quiet() => format!("{}\n", status.name),
        (_, ApiToken::Revoke { .. }) => format!("revoked {}\n", status.name),
        _ => crate::render::access::token(status, width),
    };
    output::result(&tokens.iter().map(line).collect::<String>())
}

fn role(args: &TokenCreate) -> TokenRole {
    match args.role {
        _ if args.admin => TokenRole::Admin,
        Some(Role::Admin) => TokenRole::Admin,
        Some(Role::Deploy) => TokenRole::Deploy,
        Some(Role::Read) | None => TokenRole::Read,
    }
}

async fn apply(
    context: &Context,
    command: &ApiToken,
    before: Vec<ApiTokenStatus>,
) -> Result<Vec<ApiTokenStatus>, ApiError> {
    let (name, request) = match command {
        ApiToken::Ls => return Ok(before),
        ApiToken::Create(args) => {
            let request = AccessRequest::CreateToken {
                name: args.name.clone(),
                role: role(args),
                projects: args.projects.clone(),
                valid_for_ms: args.expires.map(millis),
                grants: args.grant.clone(),
            };
            (&args.name, request)
        }
        ApiToken::Grant(Grants { name, grants }) => {
            (name, AccessRequest::Grant { name: name.clone(), grants: grants.clone() })
        }
        ApiToken::Ungrant(Grants { name, grants }) => {
            (name, AccessRequest::Ungrant { name: name.clone(), grants: grants.clone() })
        }
        ApiToken::Revoke { name } => (name, AccessRequest::RevokeToken { name: name.clone() }),
    };
    let after = ask(context, &request).await?.ok_or_else(too_old)?.tokens;
    let mut shown = if matches!(command, ApiToken::Revoke { .. }) { before } else { after };
    shown.retain(|token| token.name == *name);
    Ok(shown)
}

/// For an agent before release 0.5, which knows tokens only as secrets, and none with limits.
async fn apply_as_secrets(
    context: &Context,
    command: &ApiToken,
) -> Result<Vec<ApiTokenStatus>, ApiError> {
    let (client, usage) =
        (context.client(CHANGING), |text: String| ApiError::new(ErrorCode::Usage, text));
    let SecretReply::Secrets(list) = client.secret(&SecretRequest::List).await? else {
        return Err(ApiError::internal("the agent did not list its secrets"));
    };
    let mut all: Vec<_> =
        list.secrets.iter().filter_map(|it| TokenId::of_secret(it.name.as_str())).collect();
    let status = |id: TokenId| match id.kind {
        Kind::Read => ApiTokenStatus::new(id.name, TokenRole::Read),
        Kind::Admin => ApiTokenStatus::new(id.name, TokenRole::Admin),
        Kind::Limited => ApiTokenStatus::new(id.name, TokenRole::Deploy),
    };
    match command {
        ApiToken::Ls if all.iter().all(|id| id.kind != Kind::Limited) => {}
        ApiToken::Create(TokenCreate { name, .. }) if all.iter().any(|id| id.name == *name) => {
            return Err(usage(format!("API token {name} already exists"))
                .hint("revoke it first, or choose another name"));
        }
        ApiToken::Create(args @ TokenCreate { expires: None, .. })
            if args.projects.is_empty()
                && args.grant.is_empty()
                && role(args) != TokenRole::Deploy =>
        {
            let kind = if role(args) == TokenRole::Admin { Kind::Admin } else { Kind::Read };
            let (id, mut random) = (TokenId { kind, name: args.name.clone() }, [0; 32]);
            SysRng.try_fill_bytes(&mut random).map_err(|it| ApiError::internal(it.to_string()))?;
            let (name, token) = id.secret().zip(id.token(&random, None)).ok_or_else(|| {
                usage(format!("a token's name has at most {} characters", TokenId::MAX_NAME))
            })?;
            let value = SecretValue::new(hash(&token).as_bytes().to_vec());
            client.secret(&SecretRequest::Set { name, value }).await?;
            let mut created = status(id);
            created.token = Some(token);
            return Ok(vec![created]);
        }
        ApiToken::Revoke { name } => {
            all.retain(|id| id.name == *name);
            if all.is_empty() {
                return Err(ApiError::not_found(format!("there is no API token {name}"))
                    .hint("'flocker api-token ls' lists them"));
            }
            for name in all.iter().filter_map(TokenId::secret) {
                client.secret(&SecretRequest::Remove { name }).await?;
            }
        }
        _ => return Err(too_old()),
    }
    Ok(all.into_iter().map(status).collect())
}
