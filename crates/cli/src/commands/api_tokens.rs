//! `flocker api-token`. A token is generated here, and only its hash is sent to the agent.

use flocker_api::client::Client;
use flocker_api::server::Role;
use flocker_api::{ApiError, ErrorCode, Schema, SecretReply, SecretRequest};
use flocker_base::Name;
use flocker_gossip::model::SecretName;
use flocker_manifest::SecretValue;
use flocker_protocol::api_token::{TokenId, hash};
use rand::TryRng as _;
use rand::rngs::SysRng;
use serde::Serialize;

use super::{CHANGING, Context, MAY_GO_ON, unless_interrupted};
use crate::args::remote::ApiToken;
use crate::output::{self, Ended};

/// The tokens that were created, listed or revoked.
#[derive(Serialize)]
struct Tokens {
    tokens: Vec<Entry>,
}

impl Schema for Tokens {
    const SCHEMA: &'static str = "flocker.api-tokens/1";
}

#[derive(Serialize)]
struct Entry {
    name: Name,
    role: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    token: Option<String>,
    #[serde(skip)]
    secret: SecretName,
}

pub(crate) async fn run(context: &Context, command: ApiToken) -> Result<(), Ended> {
    let tokens = unless_interrupted(apply(&context.client(CHANGING), &command), MAY_GO_ON).await?;
    if context.json() {
        return output::document(Tokens { tokens });
    }
    let line = |Entry { name, role, token, .. }: Entry| match (token, &command) {
        (Some(token), _) => format!("{token}\n"),
        _ if context.quiet() => format!("{name}\n"),
        (_, ApiToken::Revoke { .. }) => format!("revoked {name}\n"),
        _ => format!("{role:<6} {name}\n"),
    };
    output::result(&tokens.into_iter().map(line).collect::<String>())
}

async fn apply(client: &Client, command: &ApiToken) -> Result<Vec<Entry>, ApiError> {
    let SecretReply::Secrets(list) = client.secret(&SecretRequest::List).await? else {
        return Err(ApiError::internal("the agent did not list its secrets"));
    };
    let entry =
        |id: TokenId, secret| Entry { role: id.role_name(), name: id.name, token: None, secret };
    let all = list.secrets.into_iter().map(|it| it.name);
    let all = all.filter_map(|it| Some(entry(TokenId::of_secret(it.as_str())?, it)));
    let mut all: Vec<Entry> = all.collect();
    match command {
        ApiToken::Ls => {}
        ApiToken::Create { name, .. } if all.iter().any(|it| it.name == *name) => {
            return Err(ApiError::new(
                ErrorCode::Usage,
                format!("API token {name} already exists"),
            )
            .hint("revoke it first, or choose another name"));
        }
        ApiToken::Create { name, admin } => {
            let role = if *admin { Role::Admin } else { Role::Read };
            let (id, mut random) = (TokenId { role, name: name.clone() }, [0; 32]);
            SysRng.try_fill_bytes(&mut random).map_err(|it| ApiError::internal(it.to_string()))?;
            let (secret, token) = id.secret().zip(id.token(&random)).ok_or_else(|| {
                let text = format!("a token's name has at most {} characters", TokenId::MAX_NAME);
                ApiError::new(ErrorCode::Usage, text)
            })?;
            let value = SecretValue::new(hash(&token).as_bytes().to_vec());
            client.secret(&SecretRequest::Set { name: secret.clone(), value }).await?;
            all = vec![Entry { token: Some(token), ..entry(id, secret) }];
        }
        ApiToken::Revoke { name } => {
            all.retain(|it| it.name == *name);
            if all.is_empty() {
                return Err(ApiError::not_found(format!("there is no API token {name}"))
                    .hint("'flocker api-token ls' lists them"));
            }
            for token in &all {
                client.secret(&SecretRequest::Remove { name: token.secret.clone() }).await?;
            }
        }
    }
    Ok(all)
}
