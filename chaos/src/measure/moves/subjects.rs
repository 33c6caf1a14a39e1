//! What is moved, and how it is asked.

/// A service.
#[derive(Debug)]
pub(super) struct Subject {
    pub(super) name: &'static str,
    pub(super) image: &'static str,
    /// How it is deployed: with its route.
    pub(super) manifest: &'static str,
    /// What Docker alone is told to run in the image; nothing for what is in there.
    pub(super) command: &'static [&'static str],
    /// What to do in it once it runs, so that its volume holds something.
    pub(super) fill: &'static [&'static [&'static str]],
    pub(super) speaks: Speaks,
    /// Where it listens by itself, and where its route is.
    pub(super) own_port: u16,
    pub(super) route_port: u16,
    /// Whether it is quick to move, and moved the more often.
    pub(super) often: bool,
}

/// What its clients ask.
#[derive(Clone, Copy, Debug)]
pub(super) enum Speaks {
    /// A page.
    Http,
    /// That one key be set.
    Redis,
    /// `pgbench`'s own transaction: three rows are changed, one is read, one is new.
    Postgres,
}

/// Waits until its volume is full, then writes 4 MiB of it over and over while it serves.
macro_rules! writes {
    ($dollar:literal) => {
        concat!(
            "cd /data; : >index.html; busybox httpd -p 80 -h /data; trap 'exit 0' TERM; [ -e full ] || ",
            "{ busybox dd if=/dev/urandom of=block bs=1M count=1024; : >full; }; n=0; while :; do ",
            "n=", $dollar, "(((n + 7) % 1000)); busybox dd if=/dev/urandom of=block bs=1M count=4 conv=notrunc ",
            "seek=", $dollar, "n; busybox sleep 0.2 & wait ", $dollar, "!; done 2>/dev/null"
        )
    };
}

/// An empty volume would be filled with what the image has there, at each start.
const A_FILE: &[&str] =
    &["busybox", "sh", "-c", "busybox mkdir -p /srv/data && : >/srv/data/there"];
/// A table for 100,000 accounts.
const PGBENCH: &[&str] =
    &["pgbench", "--initialize", "--quiet", "--username", "postgres", "postgres"];
/// 100 MiB that do not compress.
const HUNDRED_MIB: &[&str] = &[
    "redis-cli",
    "eval",
    "for i = 1, 1000 do local t = {} for j = 1, 2621 do t[j] = redis.sha1hex(i * 5000 + j) end \
     redis.call('set', 'k' .. i, table.concat(t)) end",
    "0",
];

pub(super) const SUBJECTS: [Subject; 4] = [
    Subject {
        name: "web",
        image: "nginx",
        manifest: "
name: web
services:
  web:
    image: nginx:debian
    volumes: ['web:/srv/data']
    x-flocker: {health: /, routes: ['http://web.test']}
volumes:
  web: {x-flocker: {replicas: 2, remote-replicas: 0}}
",
        command: &[],
        fill: &[A_FILE],
        speaks: Speaks::Http,
        own_port: 80,
        route_port: crate::harness::loopback::HTTP_PORT,
        often: true,
    },
    Subject {
        name: "cache",
        image: "redis",
        manifest: "
name: cache
services:
  cache:
    image: redis:debian
    volumes: ['cache:/data']
    x-flocker: {routes: ['tcp://:16379']}
volumes:
  cache: {x-flocker: {replicas: 2, remote-replicas: 0}}
",
        command: &[],
        fill: &[HUNDRED_MIB],
        speaks: Speaks::Redis,
        own_port: 6379,
        route_port: 16379,
        often: false,
    },
    Subject {
        name: "db",
        image: "postgres",
        manifest: "
name: db
services:
  db:
    image: postgres:debian
    expose: [5432]
    volumes: ['db:/var/lib/postgresql/data']
    x-flocker: {routes: ['tcp://:15432']}
volumes:
  db: {x-flocker: {replicas: 2, remote-replicas: 0}}
",
        command: &[],
        fill: &[PGBENCH],
        speaks: Speaks::Postgres,
        own_port: 5432,
        route_port: 15432,
        often: false,
    },
    Subject {
        name: "store",
        image: "busybox",
        manifest: concat!(
            "
name: store
services:
  store:
    image: busybox:debian
    expose: [80]
    command: [sh, -c, \"",
            writes!("$$"),
            "\"]
    volumes: ['store:/data']
    x-flocker: {health: /full, routes: ['http://store.test']}
volumes:
  store: {x-flocker: {replicas: 2, remote-replicas: 0}}
"
        ),
        command: &["sh", "-c", concat!("mkdir -p /data; ", writes!("$"))],
        fill: &[],
        speaks: Speaks::Http,
        own_port: 80,
        route_port: crate::harness::loopback::HTTP_PORT,
        often: false,
    },
];
