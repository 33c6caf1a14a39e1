//! PostgreSQL by user and by database, with TLS and without, and queries that are cancelled.

use anyhow::{Result, ensure};

use super::drains::{Database, host_of, moved_under};
use super::{Ground, HOSTS, NAME, done};

const MANIFEST: &str = "
services:
  books:
    image: postgres:debian
    expose: [5432]
    volumes: ['books:/var/lib/postgresql/data']
    x-flocker: {routes: ['postgres://anna@', 'postgres://postgres@/template1'], certificate: tls}
  shop:
    image: postgres:debian
    expose: [5432]
    volumes: ['shop:/var/lib/postgresql/data']
    x-flocker: {routes: ['postgres:///shop', 'postgres://postgres@/postgres'], certificate: tls, carry-sessions: false}
volumes:
  books: {x-flocker: {replicas: 1, remote-replicas: 0}}
  shop: {x-flocker: {replicas: 1, remote-replicas: 0}}
";

pub(crate) async fn check(ground: &Ground<'_>) -> Result<()> {
    ground.deploy(MANIFEST, &["books", "shop"]).await?;
    let psql = |through: usize, how: &str, statement: &str| {
        let how = format!("host={NAME} connect_timeout=30 {how}");
        ground.client("postgres", through, &["psql", &how, "-qtAX", "-c", statement])
    };
    // Each superuser has a way to one of them alone.
    let roles = "create role anna login; create role ben login; create database anna owner anna";
    for statement in roles.split(';') {
        psql(0, "user=postgres dbname=template1", statement)?;
    }
    psql(1, "user=postgres dbname=postgres", "create role ben login")?;
    psql(1, "user=postgres dbname=postgres", "create database shop owner ben")?;
    for through in 0..HOSTS.len() {
        for safe in ["sslmode=disable", "sslmode=verify-full sslrootcert=/trusted.pem"] {
            let who = "select current_user || ' ' || current_database()";
            let anna = psql(through, &format!("user=anna {safe}"), who)?;
            let ben = psql(through, &format!("user=ben dbname=shop {safe}"), who)?;
            ensure!((anna.trim(), ben.trim()) == ("anna anna", "ben shop"), "{anna} {ben}");
            let how = format!("host={NAME} user=anna {safe}");
            let sleep = ["busybox", "timeout", "-s", "INT", "5", "psql", &how, "-c"];
            let sleep = [&sleep[..], &["select pg_sleep(60)"]].concat();
            ground.refused("postgres", through, &sleep, "canceling statement due to user")?;
        }
        let nobody = ["psql", &format!("host={NAME} user=carl"), "-c", "select 1"];
        ground.refused("postgres", through, &nobody, "no route for user \"carl\"")?;
    }
    psql(0, "user=ben dbname=shop", "create table marks (who int); create table numbers (n int)")?;
    let client = format!("psql 'host={NAME} user=ben dbname=shop' -qtAX --file -");
    let load = "\\copy numbers from /tmp/numbers";
    let shop = Database {
        service: "shop",
        image: "postgres",
        client: &client,
        lenient: "--set ON_ERROR_STOP=off",
        at_line: "<stdin>:",
        load,
    };
    shop.check(ground).await?;
    moves_under_pgbench(ground).await?;
    done("PostgreSQL");
    Ok(())
}

/// Clients that connect for each transaction only wait: none fails, and all that was acknowledged is there.
async fn moves_under_pgbench(ground: &Ground<'_>) -> Result<()> {
    let how = format!("host={NAME} user=ben dbname=shop");
    // Only the node that a login comes to knows it for one, and waits for its end.
    let source = host_of(ground, "shop").await?;
    let run = |command: &[&str]| ground.client("postgres", source, &[command, &[&how]].concat());
    let ask = |what| run(&["psql", "-qtAX", "-c", what]).map(|said| said.trim().to_owned());
    let counted = || ask("select count(*) from pgbench_history");
    run(&["pgbench", "--initialize", "--quiet"])?;
    // A thread each: one that waits for its connection would keep another's transaction open.
    let load = ["pgbench", "--connect", "--client=4", "--jobs=4", "--rate=40", "--time=20"];
    let have_begun = || Ok(counted()? != "0");
    let (moved, said) = moved_under(ground, "shop", have_begun, || run(&load)).await?;
    let processed = format!("actually processed: {}\n", counted()?);
    ensure!(said.contains(&processed) && moved.cut == 0, "not {processed}{said}{moved:?}");
    let since = "select count(*) from pgbench_history where mtime > pg_postmaster_start_time()";
    ensure!(ask(since)? != "0", "the load had ended before the move: {said}{moved:?}");
    Ok(())
}
