//! `flocker https`.

use std::fmt::Write as _;
use std::path::Path;

use flocker_api::dns::DnsRequest;
use flocker_api::https::{AccountBinding, Challenge, DnsChallengeRequest, HttpsAccount, is_public};
use flocker_api::{
    ApiError, ErrorCode, HttpsRequest, HttpsSettings, HttpsStatus, RouteRequest, RouteStatus,
};
use flocker_base::Name;
use flocker_gossip::model::RouteKey;

use super::dns::{given_list, read_secret};
use super::routes::{Ports, note_hidden_client, ports_of};
use super::scope::Use;
use super::{
    CHANGING, Context, MAY_GO_ON, NOTHING_CHANGED, READING, confirm, require_terminal,
    unless_interrupted,
};
use crate::args::https::{Enable, Https};
use crate::names::{self, Kind};
use crate::output::{self, Ended};
use crate::render::values::{clean, time};

const MAX_NAMES: usize = 100;
const LETS_ENCRYPT: &str = "https://acme-v02.api.letsencrypt.org/directory";
/// Besides 80, the ports on which Compose files commonly publish a web application.
const WEB_PORTS: [&str; 4] = ["tcp://:8080", "tcp://:8000", "tcp://:3000", "tcp://:5000"];

pub(crate) async fn run(context: &Context, command: Https) -> Result<(), Ended> {
    let request = match command {
        Https::Status => HttpsRequest::Status,
        Https::Enable(args) => {
            enable(context, &args).await?;
            HttpsRequest::Status
        }
        Https::Disable { yes } => {
            if !yes {
                confirm(context, "Stop serving HTTPS for the names with automatic certificates?")?;
            }
            HttpsRequest::Disable
        }
    };
    let status = unless_interrupted(context.client(CHANGING).https(&request), MAY_GO_ON).await?;
    match (context.json(), context.quiet()) {
        (true, _) => output::document(status),
        (false, true) => Ok(()),
        (false, false) => output::result(&text(&status, dns_provider(context).await.as_deref())),
    }
}

fn usage(text: String, hint: &str) -> ApiError {
    ApiError::new(ErrorCode::Usage, text).hint(hint)
}

/// Checks everything first, and adds the routes only once the authority has accepted the account.
async fn enable(context: &Context, args: &Enable) -> Result<(), Ended> {
    let (routes, client) = (new_routes(context, args).await?, context.client(CHANGING));
    let challenge = challenge(context, args).await?;
    let key = args.eab_key_file.as_deref().map(read_secret).transpose()?;
    let binding =
        args.eab_key_id.clone().zip(key).map(|(key_id, key)| AccountBinding { key_id, key });
    let is_plain = challenge.is_none() && binding.is_none();
    let roots = args.roots.as_deref().map(read).transpose()?;
    let present =
        unless_interrupted(client.https(&HttpsRequest::Status), NOTHING_CHANGED).await?.settings;
    let agreed = present.as_ref().map(|settings| settings.directory.clone());
    let settings = settings(args, roots, present);
    if let Some(name) =
        args.names.iter().flat_map(|name| host(name)).find(|name| settings.refuses(name))
    {
        let text = format!("Let's Encrypt issues no certificate for {name}");
        return Err(usage(text, "use a public name, or your own authority with --directory").into());
    }
    if !args.agree_tos && agreed.as_ref() != Some(&settings.directory) {
        require_terminal(true).map_err(|error| {
            error.hint("add --agree-tos to agree to the authority's terms of service")
        })?;
        confirm(
            context,
            &format!("Agree to the terms of service of {}?", clean(&settings.directory)),
        )?;
    }
    if is_plain {
        unless_interrupted(client.https(&HttpsRequest::Enable(settings)), MAY_GO_ON).await?;
    } else {
        let account = HttpsAccount { settings, challenge, binding };
        unless_interrupted(client.https_account(&account), MAY_GO_ON).await?;
    }
    for (host, service) in routes {
        let (route, done) = (format!("http://{host}"), format!("{host} is routed to {service}\n"));
        let request = RouteRequest::Add {
            route: route.clone(),
            service: service.clone(),
            certificate: None,
            told: None,
            replace: false,
            reset: false,
        };
        unless_interrupted(client.route(&request), MAY_GO_ON).await?;
        if !context.json() && !context.quiet() {
            output::result(&done)?;
            note_hidden_client(context, &route, &service).await;
        }
    }
    Ok(())
}

/// The present settings with the options that were given.
fn settings(args: &Enable, roots: Option<String>, present: Option<HttpsSettings>) -> HttpsSettings {
    let old = present.unwrap_or_else(|| HttpsSettings {
        directory: LETS_ENCRYPT.to_owned(),
        email: None,
        roots: None,
        redirect: true,
    });
    let directory = match args.directory.as_deref() {
        None => old.directory.clone(),
        Some("") => LETS_ENCRYPT.to_owned(),
        Some(given) => given.to_owned(),
    };
    HttpsSettings {
        email: args.email.clone().or(old.email),
        roots: roots.or(old.roots.filter(|_| directory == old.directory)),
        redirect: args.redirect || (old.redirect && !args.no_redirect),
        directory,
    }
}

/// An older agent has none.
async fn dns_provider(context: &Context) -> Option<String> {
    context.client(READING).dns(&DnsRequest::List).await.ok()?.challenge_provider
}

/// The challenge that the options choose. Fails if a wildcard would get no certificate.
async fn challenge(context: &Context, args: &Enable) -> Result<Option<Challenge>, ApiError> {
    let credentials = args.credentials.as_deref().map(read_secret).transpose()?;
    let challenge = args.dns.as_deref().map(|provider| match provider {
        "off" => Challenge::Http,
        _ => Challenge::Dns(DnsChallengeRequest {
            provider: provider.to_owned(),
            credentials,
            resolvers: given_list(&args.dns_resolver),
            domains: given_list(&args.dns_domain),
        }),
    });
    for name in &args.names {
        let can_validate = match &challenge {
            _ if !name.starts_with("*.") => true,
            Some(Challenge::Dns(dns)) => dns.onto(None).covers(&host(name)?),
            Some(Challenge::Http) => false,
            None => dns_provider(context).await.is_some(),
        };
        if !can_validate {
            let text = format!("the wildcard {} needs a DNS challenge", clean(name));
            return Err(usage(text, "add --dns PROVIDER --credentials FILE for its domain"));
        }
    }
    Ok(challenge)
}

/// The names that have no route yet, each with its service.
async fn new_routes(context: &Context, args: &Enable) -> Result<Vec<(String, Name)>, Ended> {
    if args.names.len() > MAX_NAMES {
        return Err(
            usage(format!("more than {MAX_NAMES} names"), "add them in several commands").into()
        );
    }
    let hosts = args.names.iter().map(|name| host(name)).collect::<Result<Vec<_>, _>>()?;
    let mut routes =
        unless_interrupted(context.client(READING).status(), NOTHING_CHANGED).await?.routes;
    let given: Option<Name> = match &args.service {
        Some(service) => Some(context.name_of(service, Use::Change).await?),
        None => None,
    };
    let mut new = Vec::new();
    for host in hosts {
        let find =
            |scheme: &str| routes.iter().find(|one| one.route == format!("{scheme}://{host}"));
        let is_another =
            |one: &&RouteStatus| given.as_ref().is_some_and(|service| *service != one.service);
        if let Some(RouteStatus { route, service, .. }) =
            find("https").or_else(|| find("http").filter(is_another))
        {
            let error =
                ApiError::new(ErrorCode::Busy, format!("{route} already points to {service}"));
            return Err(error
                .hint(format!("to replace it, first run: flocker route rm {route}"))
                .into());
        }
        if find("http").is_none() && !new.contains(&host) {
            new.push(host);
        }
    }
    let service = match given {
        _ if new.is_empty() => return Ok(Vec::new()),
        Some(service) => service,
        None => {
            let (all, scope) = (context.names().await?, context.scope()?);
            if let names::Scope::Named(name) | names::Scope::Directory { project: name, .. } =
                &scope
            {
                names::project_of(&all, &scope)?
                    .ok_or_else(|| names::unknown_project(&all, name))?;
                routes.retain(|one| {
                    names::belongs_to(&all, name, Kind::Service, one.service.as_str())
                });
            }
            let service = web_service(&routes)?;
            unless_interrupted(check_main_port(context, &service), NOTHING_CHANGED).await?;
            service
        }
    };
    Ok(new.into_iter().map(|host| (host, service.clone())).collect())
}

/// A route leads to the main port, which `expose` can make another than the published one.
async fn check_main_port(context: &Context, service: &Name) -> Result<(), ApiError> {
    let Ports { main, endpoints, .. } = ports_of(context, service).await?;
    let ports = endpoints.ports.iter().flat_map(|port| port.pairs());
    match (ports.min_by_key(|(published, _)| *published != 80), main) {
        (Some((_, target)), Some(main)) if target != main => Err(usage(
            format!(
                "service {service} publishes its port {target}, but a name would lead to its port {main}"
            ),
            &format!(
                "list {target} first in its 'expose' and deploy, or accept {main} with --service"
            ),
        )),
        _ => Ok(()),
    }
}

fn host(name: &str) -> Result<String, ApiError> {
    let (star, base) = name.strip_prefix("*.").map_or(("", name), |base| ("*.", base));
    match flocker_manifest::route::parse(&format!("http://{base}")) {
        Ok(RouteKey::HttpHost(host)) if is_public(&host) => Ok(format!("{star}{host}")),
        _ => Err(usage(
            format!("'{}' is not a public host name", clean(name)),
            "give a name such as shop.example.com, without a scheme, port or path",
        )),
    }
}

/// The service that publishes port 80, or else the only one that serves the web. A port that is
/// published on one address only, such as loopback, does not count: a route would make it public.
fn web_service(routes: &[RouteStatus]) -> Result<Name, ApiError> {
    let publisher = |port: u16| {
        let is_it = |route: &str| {
            ["", "0.0.0.0", "[::]"].iter().any(|all| route == format!("tcp://{all}:{port}"))
        };
        routes.iter().find(|one| is_it(&one.route)).map(|one| &one.service)
    };
    let is_web = |one: &RouteStatus| {
        one.route.starts_with("http://") || WEB_PORTS.contains(&one.route.as_str())
    };
    let only = || {
        let service = &routes.iter().find(|one| is_web(one))?.service;
        routes.iter().all(|one| is_web(one) == (one.service == *service)).then_some(service)
    };
    match publisher(80).or_else(only) {
        None => Err(usage(
            "no service publishes port 80".to_owned(),
            "name the web application with --service SERVICE",
        )),
        Some(service) if publisher(443) == Some(service) => Err(usage(
            format!("service {service} publishes port 443, so it seems to serve HTTPS itself"),
            "to send it plain HTTP for these names instead, name it with --service",
        )),
        Some(service) => Ok(service.clone()),
    }
}

fn read(path: &Path) -> Result<String, ApiError> {
    Ok(String::from_utf8_lossy(read_secret(path)?.bytes()).into_owned())
}

fn text(status: &HttpsStatus, provider: Option<&str>) -> String {
    let Some((settings, node)) = status.settings.as_ref().zip(status.ordered_by.as_ref()) else {
        return "Automatic HTTPS is off; turn it on with 'flocker https enable NAME'.\n".to_owned();
    };
    let directory = clean(&settings.directory);
    let mut text = format!("Automatic HTTPS is on; {node} orders certificates from {directory}\n");
    if let Some(provider) = provider {
        let _ = writeln!(text, "DNS challenges go through {}", clean(provider));
    }
    let width = status.hosts.iter().map(|it| it.host.len()).max().unwrap_or_default();
    for it in &status.hosts {
        let state = it.expires.map_or_else(
            || "no certificate yet; 'flocker status' shows failures".to_owned(),
            |at| format!("expires {}", time(at)),
        );
        let _ = writeln!(text, "  {:<width$}  {state}", clean(&it.host));
    }
    if status.hosts.is_empty() {
        text.push_str("No name is served yet; add one with 'flocker https enable NAME'.\n");
    }
    text
}

/// Gives the routes whose host has an automatic certificate the URL that a browser ends up at. They stay as they are if
/// the certificates cannot be read, as with a deploy token.
pub(super) async fn secure_urls(context: &Context, routes: &mut [RouteStatus]) {
    let Ok(https) = context.client(READING).https(&HttpsRequest::Status).await else { return };
    for RouteStatus { route, .. } in routes {
        let Some(rest) = route.strip_prefix("http://") else { continue };
        let host = rest.split('/').next();
        if https.hosts.iter().any(|own| own.expires.is_some() && Some(own.host.as_str()) == host) {
            *route = format!("https://{rest}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_is_chosen_only_if_there_is_no_doubt() {
        for (routes, expected) in [
            ("admin=tcp://:8080 web=tcp://:80", Some("web")),
            ("db=tcp://:5432 web=tcp://:8080", Some("web")),
            ("web=http://shop.example.com", Some("web")),
            ("admin=tcp://:8080 web=tcp://:3000", None),
            ("git=tcp://:22 git=tcp://:3000", None),
            ("db=tcp://:5432", None),
            ("admin=tcp://127.0.0.1:80", None),
            ("caddy=tcp://:80 caddy=tcp://:443", None),
        ] {
            let route = |(service, route): (&str, &str)| RouteStatus {
                route: route.to_owned(),
                service: Name::new(service).unwrap(),
                node: None,
            };
            let all: Vec<_> =
                routes.split(' ').filter_map(|one| one.split_once('=')).map(route).collect();
            assert_eq!(web_service(&all).ok().as_ref().map(Name::as_str), expected, "{routes}");
        }
    }

    #[test]
    fn options_that_are_left_out_stay() {
        #[derive(clap::Parser)]
        struct Line {
            #[command(flatten)]
            args: Enable,
        }

        let old = || HttpsSettings {
            directory: "https://ca.test/dir".to_owned(),
            email: Some("a@example.com".to_owned()),
            roots: Some("pem".to_owned()),
            redirect: false,
        };
        for (option, expected) in [
            ("--agree-tos", old()),
            (
                "--email=b@example.com",
                HttpsSettings { email: Some("b@example.com".into()), ..old() },
            ),
            ("--email=", HttpsSettings { email: None, ..old() }),
            ("--redirect", HttpsSettings { redirect: true, ..old() }),
            (
                "--directory=",
                HttpsSettings { directory: LETS_ENCRYPT.into(), roots: None, ..old() },
            ),
        ] {
            let line = <Line as clap::Parser>::parse_from(["enable", option]);
            let request = settings(&line.args, None, Some(old()));
            assert_eq!(request.onto(Some(&old())), expected, "{option}");
        }
    }

    #[test]
    fn only_public_host_names_are_accepted() {
        assert_eq!(host("shop.example.com").unwrap(), "shop.example.com");
        assert_eq!(host("*.example.com").unwrap(), "*.example.com");
        for bad in
            ["", "shop", "*.com", "10.0.0.1", "a.local", "https://a.example.com", "a.example.com/x"]
        {
            assert!(host(bad).is_err(), "{bad}");
        }
    }
}
