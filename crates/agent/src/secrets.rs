//! Sets, lists, removes and validates secrets. A secret's value must never appear in a response, an
//! event, an error or the log.

use std::collections::BTreeSet;
use std::fmt::Display;

use flocker_api::{
    ApiError, Change, ChangeKind, ChangedRecord, ErrorCode, SecretChanged, SecretList, SecretReply,
    SecretRequest, SecretStatus,
};
use flocker_base::clock::millis;
use flocker_base::{Name, Protocol};
use flocker_gossip::map::{Edit, MapView};
use flocker_gossip::model::{RouteKey, RouteSpec, SecretName, SecretSpec, ServiceSpec};
use flocker_gossip::sealing::SealingKey;
use flocker_manifest::route::rules::{Address, PASSWORD_FILE_HINT, Rules};
use flocker_manifest::{
    Deployment, RouteDraft, SecretDraft, SecretSource, SecretValue, did_you_mean,
};
use flocker_proxy::{Certificate, Htpasswd, SshKey};
use flocker_records::annotations::SECRET_GENERATION;
use flocker_records::{held_secrets, saved_secrets};

use crate::context::Context;
use crate::context::lookup::require_member;

/// What is asked about secrets.
pub fn handle(cx: &Context, request: SecretRequest) -> Result<SecretReply, ApiError> {
    require_member(cx)?;
    let view = cx.map_view();
    let (name, change) = match request {
        SecretRequest::List => return Ok(SecretReply::Secrets(list(cx, &view))),
        SecretRequest::Set { name, value } => {
            require_no_erasure(cx, &view, &name, &value)?;
            let change = store(cx, &view, &name, &value)?;
            (name, change)
        }
        SecretRequest::Clear { name } => {
            let change = store(cx, &view, &name, &SecretValue::new(Vec::new()))?;
            (name, change)
        }
        SecretRequest::Remove { name } => {
            view.secret(&name).ok_or_else(|| unknown(&view, &name))?;
            let users = users(&view, &name);
            if !users.is_empty() {
                let text = format!("secret {name} is used by {}", users.join(", "));
                return Err(ApiError::new(ErrorCode::Busy, text)
                    .hint("remove them first, or deploy them without the secret"));
            }
            replace(cx, &name, &[Edit::DeleteSecret(name.clone())])?;
            (name, ChangeKind::Removed)
        }
    };
    let services = readers(&view, &name).collect();
    Ok(SecretReply::Changed(SecretChanged { secret: name, change, services }))
}

fn store(
    cx: &Context,
    view: &MapView,
    name: &SecretName,
    value: &SecretValue,
) -> Result<ChangeKind, ApiError> {
    for route in ending_tls(view, name) {
        fits(name, value.bytes(), &route.key)?;
    }
    if authenticating(view, name).next().is_some() {
        check_passwords(name, value.bytes())?;
    }
    let (secret, change) = set(cx, view, name, value)?;
    replace(cx, name, secret.map(Edit::PutSecret).as_slice())?;
    Ok(change)
}

/// Refuses to replace a stored value with a blank one. Shells and CI services turn a missing variable into
/// the empty text, and the stored value may be the only copy.
fn require_no_erasure(
    cx: &Context,
    view: &MapView,
    name: &SecretName,
    value: &SecretValue,
) -> Result<(), ApiError> {
    let Some(stored) = view.secret(name).filter(|_| is_blank(value.bytes())) else { return Ok(()) };
    let key = cx.certificate.sealing_key().map_err(no_key)?;
    if key.open(name, &stored.spec.sealed).is_ok_and(|stored| is_blank(&stored)) {
        return Ok(());
    }
    let text = format!("the new value of secret {name} is empty, and would erase the stored one");
    Err(ApiError::new(ErrorCode::Usage, text).hint(format!(
        "check its variable or file; to empty it on purpose, run 'flocker secret set {name} --empty'"
    )))
}

/// Whether a value is what a missing variable leaves: nothing, the line break that `echo` adds, or the mount
/// options of a CIFS volume without their password.
fn is_blank(value: &[u8]) -> bool {
    let mut options = value.split(|byte| *byte == b',');
    value.trim_ascii().is_empty() || options.any(|option| matches!(option, b"password=" | b"pass="))
}

/// Sets or removes a secret. Its earlier values are forgotten: they may have leaked, so no rollback
/// may bring them back.
fn replace(cx: &Context, name: &SecretName, edits: &[Edit]) -> Result<(), ApiError> {
    let view = cx.map_view();
    let saved = saved_secrets::all(&view).filter(|saved| saved.name == *name);
    let mut saved: Vec<_> = saved.map(|saved| saved.removal()).collect();
    saved.extend(held_secrets::forget(&view, name));
    if view.projects().any(|project| project.secrets.values().any(|own| own == name)) {
        let generation = SECRET_GENERATION.readable(&view, name).unwrap_or(0);
        saved.push(SECRET_GENERATION.set(name, &generation.wrapping_add(1)));
    }
    if !edits.is_empty() || !saved.is_empty() {
        cx.map.edit_annotated(edits, &saved).map_err(|e| ApiError::internal(e.to_string()))?;
    }
    Ok(())
}

/// Writes these edits, if there are any.
pub fn write(cx: &Context, edits: Vec<Edit>) -> Result<(), ApiError> {
    if !edits.is_empty() {
        cx.map.edit(edits).map_err(|e| ApiError::internal(e.to_string()))?;
    }
    Ok(())
}

fn list(cx: &Context, view: &MapView) -> SecretList {
    let now = cx.clock.wall();
    let status = |spec: &SecretSpec| SecretStatus {
        name: spec.name.clone(),
        changed_ms_ago: millis(now.saturating_since(spec.changed)),
        services: users(view, &spec.name),
    };
    SecretList { secrets: view.secrets().map(|it| status(&it.spec)).collect() }
}

/// The services that read a secret.
fn readers(view: &MapView, name: &SecretName) -> impl Iterator<Item = String> {
    let reads = |service: &ServiceSpec| service.secrets.iter().any(|it| it.secret == *name);
    view.services().map(|it| &it.spec).filter(move |it| reads(it)).map(|it| it.name.to_string())
}

/// The routes whose certificate a secret is.
fn ending_tls<'a>(view: &'a MapView, name: &'a SecretName) -> impl Iterator<Item = &'a RouteSpec> {
    view.routes().map(|it| &it.spec).filter(move |it| it.certificate.as_ref() == Some(name))
}

/// The services that have routes whose password file a secret is.
fn authenticating<'a>(view: &'a MapView, name: &'a SecretName) -> impl Iterator<Item = &'a Name> {
    let users = view.services().filter(move |own| Rules::secrets(own.options()).contains(name));
    users.map(|own| &own.spec.name)
}

/// The services that read a secret, or have routes that use it.
fn users(view: &MapView, name: &SecretName) -> Vec<String> {
    let routed = ending_tls(view, name).filter_map(|route| view.service(&route.service));
    let routed =
        routed.map(|it| &it.spec.name).chain(authenticating(view, name)).map(Name::to_string);
    readers(view, name).chain(routed).collect::<BTreeSet<_>>().into_iter().collect()
}

/// The secret with this value; none if it has it already.
pub fn set(
    cx: &Context,
    view: &MapView,
    name: &SecretName,
    value: &SecretValue,
) -> Result<(Option<SecretSpec>, ChangeKind), ApiError> {
    let key = cx.certificate.sealing_key().map_err(no_key)?;
    let present = view.secret(name);
    // One that can't be opened any more is replaced like any other.
    let opened = present.and_then(|it| key.open(name, &it.spec.sealed).ok());
    if opened.is_some_and(|opened| *opened == *value.bytes()) {
        return Ok((None, ChangeKind::Unchanged));
    }
    let sealed = key.seal(name, value.bytes(), cx.random32()).map_err(|error| {
        ApiError::new(ErrorCode::Usage, format!("secret {name}: {error}"))
            .hint("store larger data in the service's volume or image")
    })?;
    let change = if present.is_some() { ChangeKind::Changed } else { ChangeKind::Created };
    let spec = SecretSpec { name: name.clone(), sealed, changed: cx.clock.wall() };
    Ok((Some(spec), change))
}

fn no_key(why: String) -> ApiError {
    ApiError::new(ErrorCode::NotPermitted, why)
        .hint("start every node with the same --secrets-key FILE: see 'flocker help up'")
}

fn unknown(view: &MapView, name: &SecretName) -> ApiError {
    let near = did_you_mean(name.as_str(), view.secrets().map(|it| it.spec.name.as_str()));
    let near = near.map_or_else(String::new, |near| format!("{near} "));
    ApiError::not_found(format!("there is no secret {name}"))
        .hint(format!("{near}set it with 'flocker secret set {name}'"))
}

/// What a deployment does to secrets. Its services read none that is nowhere.
pub fn deployed(
    cx: &Context,
    deployment: &Deployment,
) -> Result<(Vec<SecretSpec>, Vec<Change>), ApiError> {
    let view = cx.map_view();
    let (mut edits, mut changes) = (Vec::new(), Vec::new());
    for SecretDraft { name, source } in &deployment.secrets {
        let change = match source {
            SecretSource::External => {
                view.secret(name).ok_or_else(|| unknown(&view, name))?;
                continue;
            }
            SecretSource::Value(value) => {
                require_no_erasure(cx, &view, name, value)?;
                let goes = |it: &RouteSpec| {
                    let of = view.service(&it.service).map(|it| &it.spec.name);
                    deployment.services.iter().any(|it| Some(&it.name) == of)
                };
                for route in ending_tls(&view, name).filter(|it| !goes(it)) {
                    fits(name, value.bytes(), &route.key)?;
                }
                let (edit, change) = set(cx, &view, name, value)?;
                edits.extend(edit);
                change
            }
            SecretSource::File(_) | SecretSource::Environment(_) => {
                let text = format!("the request has no value for secret {name}");
                return Err(ApiError::new(ErrorCode::Usage, text).hint(
                    "the client must resolve the values in a deployment file, as 'flocker \
                     deploy' does",
                ));
            }
        };
        changes.push(Change { record: ChangedRecord::Secret, name: name.to_string(), change });
    }
    check_password_files(cx, &view, deployment)?;
    for route in &deployment.routes {
        check_certificate(cx, &view, deployment, route)?;
        let stays = |it: &&RouteSpec| {
            let of = view.service(&it.service).map(|it| &it.spec.name);
            !deployment.services.iter().any(|it| Some(&it.name) == of)
        };
        let others = view.routes().map(|it| &it.spec).filter(stays);
        check_key(&route.key, route.certificate.as_ref(), others)?;
    }
    let known = |name: &SecretName| deployment.secrets.iter().any(|it| it.name == *name);
    let mut used = deployment.services.iter().flat_map(|it| &it.secrets).map(|it| &it.secret);
    match used.find(|name| !known(name) && view.secret(name).is_none()) {
        Some(name) => Err(unknown(&view, name)),
        None => Ok((edits, changes)),
    }
}

/// Refuses a deployment after which a route would have no valid password file.
fn check_password_files(
    cx: &Context,
    view: &MapView,
    deployment: &Deployment,
) -> Result<(), ApiError> {
    let drafts = || deployment.services.iter();
    let mut needed =
        BTreeSet::from_iter(drafts().flat_map(|own| Rules::secrets(own.engine.options())));
    let stays = |service: &Name| drafts().all(|own| own.name != *service);
    for SecretDraft { name, source } in &deployment.secrets {
        if let SecretSource::Value(value) = source
            && (needed.remove(name) || authenticating(view, name).any(stays))
        {
            check_passwords(name, value.bytes())?;
        }
    }
    for name in &needed {
        passwords(view, name, cx.certificate.sealing_key()).map_err(no_passwords)?;
    }
    Ok(())
}

fn check_passwords(name: &SecretName, value: &[u8]) -> Result<(), ApiError> {
    Htpasswd::parse(value)
        .map(drop)
        .map_err(|error| no_passwords(format!("secret {name}: {error}")))
}

fn no_passwords(text: String) -> ApiError {
    ApiError::new(ErrorCode::BadManifest, text).hint(PASSWORD_FILE_HINT)
}

/// Refuses a route with a certificate that no client would take, or that is none.
fn check_certificate(
    cx: &Context,
    view: &MapView,
    deployment: &Deployment,
    route: &RouteDraft,
) -> Result<(), ApiError> {
    let Some(name) = &route.certificate else { return Ok(()) };
    let mut given = deployment.secrets.iter().filter(|it| it.name == *name);
    match given.find_map(|it| match &it.source {
        SecretSource::Value(value) => Some(value.bytes()),
        _ => None,
    }) {
        Some(value) => fits(name, value, &route.key),
        None => check_stored(cx, view, name, &route.key),
    }
}

/// The same for a secret that there is already.
pub fn check_stored(
    cx: &Context,
    view: &MapView,
    name: &SecretName,
    route: &RouteKey,
) -> Result<(), ApiError> {
    let secret = view.secret(name).ok_or_else(|| unknown(view, name))?;
    let key = cx.certificate.sealing_key().map_err(no_key)?;
    let value = key.open(name, &secret.spec.sealed);
    fits(name, &value.map_err(|e| no_certificate(name, route, &e))?, route)
}

/// Refuses a route whose clients see another key than those of the port's other routes: they see it before they
/// say whom they want.
pub fn check_key<'a>(
    route: &RouteKey,
    secret: Option<&SecretName>,
    mut others: impl Iterator<Item = &'a RouteSpec>,
) -> Result<(), ApiError> {
    let RouteKey::Said { protocol: Protocol::Ssh, port, .. } = route else { return Ok(()) };
    let differs = |it: &&RouteSpec| {
        let is_there = matches!(&it.key, RouteKey::Said { protocol: Protocol::Ssh, port: other, .. } if other == port);
        is_there && it.certificate.as_ref() != secret
    };
    let Some(RouteSpec { key, certificate: Some(name), .. }) = others.find(differs) else {
        return Ok(());
    };
    let text = format!("{route}: port {port} already uses another host key");
    Err(ApiError::new(ErrorCode::BadManifest, text).hint(format!(
        "use the secret {name}, as {key} does, or another port, such as 'ssh://anna@:2222'"
    )))
}

/// Refuses the value of a secret that nodes can't prove themselves with to the clients of this route.
fn fits(name: &SecretName, value: &[u8], route: &RouteKey) -> Result<(), ApiError> {
    let certificate = match route {
        RouteKey::Said { protocol: Protocol::Ssh, .. } => {
            return SshKey::from_openssh(value).map(drop).map_err(|error| {
                let text = format!("{route}: secret {name}: {error}");
                ApiError::new(ErrorCode::BadManifest, text).hint(
                    "the secret must be a key file as written by 'ssh-keygen -t ed25519 -N \"\" \
                     -f FILE'",
                )
            });
        }
        RouteKey::HttpHost(_) | RouteKey::TcpPort(_) => return Ok(()),
        RouteKey::TlsName(_) | RouteKey::Said { .. } => Certificate::from_pem(value),
    };
    match (certificate, Address::of(route)) {
        (Ok(certificate), Some(Address { host, .. })) if !certificate.is_for(host) => {
            Err(no_certificate(name, route, &format!("its certificate is not valid for {host}")))
        }
        (Ok(_), _) => Ok(()),
        (Err(error), _) => Err(no_certificate(name, route, &error)),
    }
}

fn no_certificate(name: &SecretName, route: &RouteKey, why: &dyn Display) -> ApiError {
    ApiError::new(ErrorCode::BadManifest, format!("{route}: secret {name}: {why}"))
        .hint("the secret must be PEM text: the certificate, its chain, and the private key")
}

/// The password file in a secret. An error never quotes it.
pub fn passwords(
    view: &MapView,
    name: &SecretName,
    key: Result<SealingKey, String>,
) -> Result<Htpasswd, String> {
    let secret = view.secret(name).ok_or_else(|| format!("there is no secret {name}"))?;
    let text = key?.open(name, &secret.spec.sealed);
    let text = text.map_err(|error| format!("secret {name}: {error}"))?;
    Htpasswd::parse(&text).map_err(|error| format!("secret {name}: {error}"))
}
