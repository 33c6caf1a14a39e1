//! MySQL, which Debian does not have: `scripts/test sessions` installs it and names its programs in `FLOCKER_MYSQL_BIN`.

use flocker_base::Protocol;

use super::encrypted::{check_busy_pool, check_open_work};
use super::mariadb::{PREPARED, preparing_client};
use super::{Case, Cluster, Recipe, Session};

const MYSQL: Recipe = Recipe {
    initialize: r#"
        "$FLOCKER_MYSQL_BIN/mysqld" --no-defaults --initialize-insecure --datadir="$PWD/data"
        cat >users.sql <<'SQL'
CREATE DATABASE IF NOT EXISTS shop;
CREATE DATABASE IF NOT EXISTS other;
CREATE TABLE IF NOT EXISTS shop.t (id int AUTO_INCREMENT PRIMARY KEY) AUTO_INCREMENT = 41;
CREATE USER IF NOT EXISTS app IDENTIFIED BY 'secret', unknown IDENTIFIED BY 'secret', changed IDENTIFIED BY 'secret';
CREATE ROLE IF NOT EXISTS clerk;
GRANT clerk TO app;
GRANT ALL ON shop.* TO app, unknown, changed;
GRANT ALL ON other.* TO app;
GRANT SELECT, PROCESS, CREATE USER ON *.* TO app;
SQL"#,
    serve: r#"exec "$FLOCKER_MYSQL_BIN/mysqld" --no-defaults --datadir="$PWD/data" --bind-address="$HOST" --port="$PORT" \
        --socket="$PWD/socket" --init-file="$PWD/users.sql" --skip-name-resolve --mysqlx=off"#,
    route: Some((Protocol::Mysql, "/shop")),
};

fn client(port: u16, user: &str) -> String {
    let options = "--no-defaults --ssl-mode=disabled --get-server-public-key --skip-reconnect -nN";
    format!(
        "MYSQL_PWD=secret \"$FLOCKER_MYSQL_BIN/mysql\" {options} -h 127.0.0.1 -P {port} -u {user} shop"
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run by scripts/test sessions"]
async fn state_is_carried_or_its_session_ends() {
    let cases: [Case; 18] = [
        ("app", "", "select current_user();", Some("app@%")),
        ("unknown", "", "select 1;", None),
        ("changed", "", "select 1;", None),
        ("app", "use other;", "select database();", Some("other")),
        ("app", "set role clerk;", "select current_role();", Some("`clerk`@`%`")),
        ("app", "insert into t values ();", "select last_insert_id();", Some("41")),
        (
            "app",
            "set sql_mode = 'ANSI_QUOTES', time_zone = '+09:00';",
            "select concat(@@sql_mode, @@time_zone);",
            Some("ANSI_QUOTES+09:00"),
        ),
        (
            "app",
            "set names latin1 collate latin1_bin;",
            "select @@collation_connection;",
            Some("latin1_bin"),
        ),
        (
            "app",
            "set autocommit = 0, max_execution_time = 9500;",
            "select @@autocommit + @@max_execution_time;",
            Some("9500"),
        ),
        (
            "app",
            "set session transaction isolation level serializable;",
            "select @@transaction_isolation;",
            Some("SERIALIZABLE"),
        ),
        ("app", "set @a = 1;", "select 1;", None),
        ("app", "set timestamp = 1000;", "select 1;", None),
        ("app", "create temporary table u (a int);", "select 1;", None),
        ("app", "create table v (a int);", "select 1;", None),
        ("app", "create procedure q() do 1; call q();", "select 1;", None),
        ("app", "do get_lock('a', 0);", "select 1;", None),
        ("app", "prepare p from 'select 1';", "select 1;", None),
        ("app", "", "select row_count();", None),
    ];
    Cluster::start(&MYSQL).await.check(&cases, client).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run by scripts/test sessions"]
async fn prepared_statements_are_carried() {
    Cluster::start(&MYSQL).await.check(&PREPARED, preparing_client).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run by scripts/test sessions"]
async fn a_default_client_logs_in_after_each_start_without_a_certificate() {
    let mut cluster = Cluster::start(&MYSQL).await;
    let command =
        client(cluster.port(4), "app").replace("--ssl-mode=disabled --get-server-public-key", "");
    let mut first = Session::open(&command);
    assert_eq!(first.ask("select 1;").await, "1");
    cluster.move_on(false).await;
    assert_eq!(first.ask("select 2;").await, "2");
    cluster.move_on(true).await;
    assert_eq!(Session::open(&command).ask("select 3;").await, "3");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run by scripts/test sessions"]
async fn verifying_clients_are_carried_until_an_account_requires_a_certificate() {
    let mut cluster = Cluster::start(&MYSQL).await;
    let data = cluster.directory.path().join("data").display().to_string();
    let options = format!(
        "VERIFY_CA --ssl-ca={data}/ca.pem --ssl-cert={data}/client-cert.pem --ssl-key={data}/client-key.pem"
    );
    let verifying = |port, user: &str| client(port, user).replace("disabled", &options);
    let mut session = Session::open(&verifying(cluster.port(1), "app"));
    assert_eq!(session.ask("select 1;").await, "1");
    cluster.move_on(false).await;
    assert_eq!(session.ask("alter user unknown require x509; select 2;").await, "2");
    drop(session);
    cluster.move_on(false).await;
    check_open_work(&cluster, verifying, "begin;", "commit;").await;
    check_busy_pool(&cluster, verifying).await;
}
