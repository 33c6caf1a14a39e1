//! Tells the proxy whose database sessions it may carry through a move, and finds the passwords to
//! resume them with. A password must never appear in an error or the log.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use flocker_base::{Protocol, ServiceId, VolumeId};
use flocker_engine::exec::{Order, Output};
use flocker_gossip::model::{ContainerOptions, ServiceSpec};
use flocker_manifest::SecretValue;
use flocker_plan::model::Decode as _;
use flocker_proxy::SessionPolicy;
use flocker_records::held_secrets;
use futures_util::future::BoxFuture;
use zeroize::Zeroizing;

use super::Context;
use super::lookup::remote_master;
use super::rpc_client::query_peer;
use crate::rpc::AddedRequest;

const KEY_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_KEY_BYTES: usize = 16 * 1024;

/// The policy of the current map.
#[derive(Debug)]
pub struct Sessions(Weak<Context>);

impl Sessions {
    /// Shares a new context, and makes it the policy of its own proxy.
    pub fn install(cx: Context) -> Arc<Context> {
        let cx = Arc::new(cx);
        cx.proxy.set_session_policy(Arc::new(Self(Arc::downgrade(&cx))));
        cx
    }
}

/// Time for a service's sessions to be inspected where nothing is refused for a slow one.
pub const INSPECTION_LIMIT: Duration = Duration::from_secs(3);

/// Finds out which of a service's sessions its next drain can carry.
pub async fn inspect(cx: &Context, service: ServiceId) {
    if let Err(late) = cx.proxy.inspect_sessions(service, INSPECTION_LIMIT).await {
        tracing::debug!(%service, count = late.len(), "some sessions were not inspected in time");
    }
}

/// Runs `stop`, which kills the drained service after `grace`. A server that is killed may lose acknowledged writes, so
/// its suspended sessions then end. Returns the outcome and how many those are.
pub async fn watch_stop<T>(
    cx: &Context,
    (service, grace): (ServiceId, Duration),
    stop: impl Future<Output = T>,
) -> (T, usize) {
    let began = cx.now();
    let stopped = stop.await;
    let count = if cx.now() - began >= grace { cx.proxy.abandon_sessions(service) } else { 0 };
    if count > 0 {
        tracing::warn!(%service, count, "closing the sessions of a server that did not stop in time");
    }
    (stopped, count)
}

/// Reads the key inside the local container, where no link leads to a file of the node.
pub async fn read_mysql_key(
    cx: &Context,
    service: ServiceId,
    directory: &str,
) -> Option<SecretValue> {
    let command = vec!["cat".to_owned(), "--".to_owned(), format!("{directory}/server-key.pem")];
    let read = async {
        let mut attached =
            cx.engine.attach(service, &Order { command, terminal: None }).await.ok()?;
        let mut key = Vec::new();
        loop {
            match attached.output.recv().await? {
                Output::Out(bytes) if key.len() + bytes.len() <= MAX_KEY_BYTES => {
                    key.extend_from_slice(&bytes);
                }
                Output::Ended(_) => return Some(SecretValue::new(key)),
                _ => return None,
            }
        }
    };
    tokio::time::timeout(KEY_TIMEOUT, read).await.ok()?
}

/// Where a service's definition has a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Source<'a> {
    Text(&'a str),
    /// The path of a secret in the container.
    File(&'a str),
}

/// The variables of the official images: those that name a user, its default name, and those with its password.
type Account = (&'static [&'static str], Option<&'static str>, &'static [&'static str]);

const POSTGRES: &[Account] = &[(
    &["POSTGRES_USER", "PATRONI_SUPERUSER_USERNAME"],
    Some("postgres"),
    &["POSTGRES_PASSWORD", "PATRONI_SUPERUSER_PASSWORD"],
)];
const MYSQL: &[Account] = &[
    (&[], Some("root"), &["MARIADB_ROOT_PASSWORD", "MYSQL_ROOT_PASSWORD"]),
    (&["MARIADB_USER", "MYSQL_USER"], None, &["MARIADB_PASSWORD", "MYSQL_PASSWORD"]),
];

const fn accounts(protocol: Protocol) -> &'static [Account] {
    match protocol {
        Protocol::Postgres => POSTGRES,
        Protocol::Mysql => MYSQL,
        _ => &[],
    }
}

/// A variable, or its `_FILE` form.
fn source_of<'a>(environment: &'a BTreeMap<String, String>, name: &str) -> Option<Source<'a>> {
    let set = |name: &str| environment.get(name).filter(|value| !value.is_empty());
    let file = || set(&format!("{name}_FILE")).map(|path| Source::File(path));
    set(name).map(|text| Source::Text(text)).or_else(file)
}

fn read_source(cx: &Context, spec: &ServiceSpec, source: Source<'_>) -> Option<Zeroizing<Vec<u8>>> {
    let view = cx.map_view();
    match source {
        Source::Text(text) => Some(Zeroizing::new(text.as_bytes().to_vec())),
        Source::File(path) => {
            let name = &spec.secrets.iter().find(|secret| secret.target == path)?.secret;
            let key = cx.certificate.sealing_key().ok()?;
            let mut value = key.open(name, &held_secrets::sealed(&view, spec, name)?).ok()?;
            // The images read the file with a shell, which drops them too.
            while value.pop_if(|last| *last == b'\n').is_some() {}
            Some(value)
        }
    }
}

/// The password that the well-known variables, or their `_FILE` forms, give this user.
fn from_variables(
    environment: &BTreeMap<String, String>,
    protocol: Protocol,
    user: &str,
    read: impl Fn(Source<'_>) -> Option<Zeroizing<Vec<u8>>>,
) -> Option<Zeroizing<Vec<u8>>> {
    let source = |name: &&str| source_of(environment, name);
    let is_user = |(names, default, _): &&Account| match names.iter().find_map(source) {
        Some(name) => read(name).is_some_and(|name| **name == *user.as_bytes()),
        None => *default == Some(user),
    };
    let (_, _, passwords) = accounts(protocol).iter().find(is_user)?;
    read(passwords.iter().find_map(source)?)
}

/// `carry-sessions: false` forbids the use of passwords. Every member has that setting, without its file's asking.
fn may_ask(options: &ContainerOptions) -> bool {
    !options.drain.ends_sessions || options.ensemble().is_some()
}

impl SessionPolicy for Sessions {
    fn volume(&self, service: ServiceId) -> Option<VolumeId> {
        let view = self.0.upgrade()?.map_view();
        let spec = &view.service(&service)?.spec;
        spec.engine.container().filter(|container| !container.options.drain.ends_sessions)?;
        spec.volume_id()
    }

    fn password(
        &self,
        service: ServiceId,
        protocol: Protocol,
        user: &str,
    ) -> Option<Zeroizing<Vec<u8>>> {
        let cx = self.0.upgrade()?;
        let view = cx.map_view();
        let spec = &view.service(&service)?.spec;
        let read = |source: Source<'_>| read_source(&cx, spec, source);
        match spec.engine.container()?.options.drain.password_files.get(user) {
            Some(path) => read(Source::File(path)),
            None => from_variables(&spec.environment, protocol, user, read),
        }
    }

    fn users(&self, service: ServiceId, protocol: Protocol) -> Vec<String> {
        let Some(cx) = self.0.upgrade() else { return Vec::new() };
        let view = cx.map_view();
        let Some(spec) = view.service(&service).map(|it| &it.spec) else { return Vec::new() };
        if !may_ask(spec.options()) {
            return Vec::new();
        }
        let mut users = Vec::new();
        for (names, default, _) in accounts(protocol) {
            let source = names.iter().find_map(|name| source_of(&spec.environment, name));
            let name =
                source.or(default.map(Source::Text)).and_then(|it| read_source(&cx, spec, it));
            users.extend(name.map(|name| String::from_utf8_lossy(&name).into_owned()));
        }
        if let Some(container) = spec.engine.container() {
            users.extend(container.options.drain.password_files.keys().cloned());
        }
        // An account without a known password may need none.
        users.sort_by_cached_key(|user| self.password(service, protocol, user).is_none());
        users
    }

    fn mysql_key(
        &self,
        service: ServiceId,
        directory: String,
    ) -> BoxFuture<'static, Option<Zeroizing<Vec<u8>>>> {
        let known = self.0.upgrade().zip(self.volume(service));
        Box::pin(async move {
            let (cx, volume) = known?;
            let key: Option<SecretValue> = match remote_master(&cx, volume) {
                Some(master) => {
                    let request = AddedRequest::MysqlKey { service, directory };
                    query_peer(&cx, master, &request, KEY_TIMEOUT).await?
                }
                None => read_mysql_key(&cx, service, &directory).await,
            };
            Some(Zeroizing::new(key?.bytes().to_vec()))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_is_asked_although_it_carries_no_sessions() {
        let mut options = ContainerOptions::default();
        assert!(may_ask(&options));
        options.drain.ends_sessions = true;
        assert!(!may_ask(&options));
        options.change_behaviour(|it| it.member_of = Some("db".to_owned()));
        assert!(may_ask(&options));
    }

    #[test]
    fn a_password_belongs_only_to_the_user_that_its_variables_name() {
        let (postgres, mysql) = (Protocol::Postgres, Protocol::Mysql);
        let cases = [
            ("POSTGRES_PASSWORD=a", postgres, "postgres", Some("a")),
            ("POSTGRES_PASSWORD=a", postgres, "app", None),
            ("PATRONI_SUPERUSER_PASSWORD=a", postgres, "postgres", Some("a")),
            ("POSTGRES_PASSWORD=a", mysql, "postgres", None),
            ("POSTGRES_USER=app POSTGRES_PASSWORD=a", postgres, "postgres", None),
            ("POSTGRES_USER_FILE=u POSTGRES_PASSWORD_FILE=p", postgres, "in u", Some("in p")),
            ("MYSQL_ROOT_PASSWORD=r MARIADB_USER=app MYSQL_PASSWORD=a", mysql, "root", Some("r")),
            ("MYSQL_ROOT_PASSWORD=r MARIADB_USER=app MYSQL_PASSWORD=a", mysql, "app", Some("a")),
            ("MYSQL_PASSWORD=a", mysql, "app", None),
        ];
        for (variables, protocol, user, expected) in cases {
            let pairs = variables.split(' ').filter_map(|pair| pair.split_once('='));
            let environment = pairs.map(|(name, value)| (name.into(), value.into())).collect();
            let found = from_variables(&environment, protocol, user, |source| match source {
                Source::Text(text) => Some(text.as_bytes().to_vec().into()),
                Source::File(path) => Some(format!("in {path}").into_bytes().into()),
            });
            let found = found.as_ref().map(|password| &password[..]);
            assert_eq!(found, expected.map(str::as_bytes), "{user} with {variables}");
        }
    }
}
