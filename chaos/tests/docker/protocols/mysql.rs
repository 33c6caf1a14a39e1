//! MySQL's protocol, by user and by database, with TLS and without: MariaDB, which asks its users to prove themselves
//! in two ways, and queries that are ended from a second connection.

use anyhow::{Result, ensure};

use super::drains::Database;
use super::{Ground, HOSTS, NAME, done};

const MANIFEST: &str = "
services:
  letters:
    image: mariadb:debian
    expose: [3306]
    volumes: ['letters:/var/lib/mysql']
    x-flocker: {routes: ['mysql://anna@', 'mysql://root@/mysql'], certificate: tls}
  stock:
    image: mariadb:debian
    expose: [3306]
    volumes: ['stock:/var/lib/mysql']
    x-flocker: {routes: ['mysql:///stock', 'mysql://root@/sys'], certificate: tls, carry-sessions: false}
volumes:
  letters: {x-flocker: {replicas: 1, remote-replicas: 0}}
  stock: {x-flocker: {replicas: 1, remote-replicas: 0}}
";

pub(crate) async fn check(ground: &Ground<'_>) -> Result<()> {
    ground.deploy(MANIFEST, &["letters", "stock"]).await?;
    let host = format!("--host={NAME}");
    let client = ["mariadb", &host, "--batch", "--skip-column-names"];
    let sql = |through: usize, how: &[&str], statement: &str| {
        let run = [&client[..], how, &["--execute", statement]].concat();
        ground.client("mariadb", through, &run)
    };
    // Each superuser has a way to one of them alone.
    let anna = "create user anna identified via ed25519 using password('secret')";
    sql(0, &["--user=root", "mysql"], anna)?;
    let ben = "create database stock; create user ben identified via mysql_native_password using password('hidden');
        grant all on stock.* to ben";
    sql(1, &["--user=root", "sys"], ben)?;
    let (anna, ben) =
        (["--user=anna", "--password=secret"], ["--user=ben", "--password=hidden", "stock"]);
    for through in 0..HOSTS.len() {
        for safe in [&["--skip-ssl"][..], &["--ssl-ca=/trusted.pem", "--ssl-verify-server-cert"]] {
            let who = "select concat_ws(' ', current_user(), database())";
            let said = sql(through, &[safe, &anna].concat(), who)?;
            ensure!(said.trim() == "anna@%", "{said}");
            let said = sql(through, &[safe, &ben].concat(), who)?;
            ensure!(said.trim() == "ben@% stock", "{said}");
        }
        let interrupted = ["busybox", "timeout", "-s", "INT", "5"];
        let sleep = ["--execute", "select sleep(60)"];
        let sleep = [&interrupted[..], &client, &ben, &sleep].concat();
        ground.refused("mariadb", through, &sleep, "Query execution was interrupted")?;
        let wrong = [&client[..], &["--user=anna", "--password=wrong"]].concat();
        ground.refused("mariadb", through, &wrong, "Access denied for user 'anna'")?;
        let nobody = [&client[..], &["--user=carl"]].concat();
        ground.refused("mariadb", through, &nobody, "no route for user 'carl'")?;
    }
    // Such numbers take more than one byte in an answer.
    let tables = "create table marks (id serial, who int) auto_increment 100000; create table numbers (n int)";
    sql(0, &ben, tables)?;
    let client = [&client[..], &ben, &["--local-infile"]].concat().join(" ");
    let load = "load data local infile '/tmp/numbers' into table numbers;";
    let stock = Database {
        service: "stock",
        image: "mariadb",
        client: &client,
        lenient: "--force",
        at_line: "at line ",
        load,
    };
    stock.check(ground).await?;
    done("MySQL");
    Ok(())
}
