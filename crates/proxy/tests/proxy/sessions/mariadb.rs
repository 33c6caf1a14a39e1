//! MariaDB, with its own client and with Perl's driver for prepared statements.

use std::time::Duration;

use flocker_base::Protocol;
use flocker_proxy::Obstacle;

use super::{Case, Cluster, Recipe, Session};

/// Each has its own directory for temporary files, because a starting server deletes those of any other.
pub(super) const MARIADB: Recipe = Recipe {
    initialize: r#"
        mariadb-install-db --no-defaults --tmpdir="$PWD" --datadir="$PWD/data" --skip-test-db --innodb-log-file-size=4M
        cat >users.sql <<'SQL'
CREATE DATABASE IF NOT EXISTS shop;
CREATE DATABASE IF NOT EXISTS other;
CREATE TABLE IF NOT EXISTS shop.t (id int AUTO_INCREMENT PRIMARY KEY) AUTO_INCREMENT = 41;
CREATE TABLE IF NOT EXISTS shop.rows (seed bigint, id int, n int, note text, PRIMARY KEY (seed, id));
CREATE DEFINER = app@'%' PROCEDURE IF NOT EXISTS shop.hide() CREATE TEMPORARY TABLE shop.hidden (a int);
GRANT ALL ON *.* TO app IDENTIFIED BY 'secret', unknown IDENTIFIED BY 'secret', changed IDENTIFIED BY 'secret';
CREATE USER IF NOT EXISTS trusted;
GRANT ALL ON *.* TO trusted;
CREATE ROLE IF NOT EXISTS clerk WITH ADMIN app;
SQL"#,
    serve: r#"exec /usr/sbin/mariadbd --no-defaults --datadir="$PWD/data" --bind-address="$HOST" --port="$PORT" \
        --tmpdir="$PWD" --socket="$PWD/socket" --init-file="$PWD/users.sql" --skip-name-resolve --innodb-log-file-size=4M"#,
    route: Some((Protocol::Mysql, "/shop")),
};

pub(super) fn client(port: u16, user: &str) -> String {
    let password = if user == "trusted" { "" } else { "-psecret" };
    let options = "--no-defaults --skip-ssl --skip-reconnect -nN";
    // Some versions print the statement before its error.
    format!(
        "sh -c 'mariadb {options} -h 127.0.0.1 -P {port} -u {user} {password} shop 2>&1 | sed -u \"/^--/,/^$/d\"'"
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn state_is_carried_or_its_session_ends() {
    let cases: [Case; 27] = [
        ("app", "", "select current_user();", Some("app@%")),
        ("trusted", "", "select current_user();", Some("trusted@%")),
        ("unknown", "", "select 1;", None),
        ("changed", "", "select 1;", None),
        ("trusted", "use other;", "select database();", Some("other")),
        ("app", "set role clerk;", "select current_role();", Some("clerk")),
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
            "set character_set_results = null;",
            "select @@character_set_results;",
            Some("NULL"),
        ),
        (
            "app",
            "set autocommit = 0, max_statement_time = 9.5;",
            "select @@autocommit + @@max_statement_time;",
            Some("9.500000"),
        ),
        (
            "app",
            "set session transaction isolation level serializable;",
            "select @@tx_isolation;",
            Some("SERIALIZABLE"),
        ),
        ("app", "do 'LOCK TABLES, @a';", "select 'row_count()';", Some("row_count()")),
        ("app", "set @a = 1;", "select 1;", None),
        ("app", "set timestamp = 1000;", "select 1;", None),
        ("app", "create temporary table u (a int);", "select 1;", None),
        ("app", "call hide();", "select 1;", None),
        ("app", "lock tables t read;", "select 1;", None),
        ("app", "do get_lock('a', 0);", "select 1;", None),
        ("app", "prepare p from 'select 1';", "select 1;", None),
        ("app", "", "select found_rows();", None),
        ("app", "", "select row_count();", None),
        ("app", "", "show warnings; select 1;", None),
        ("app", "handler t open;", "select 1;", None),
        ("app", "xa start 'a'; xa end 'a'; xa rollback 'a';", "select 1;", None),
        ("app", "create temporary table u (a int); flush status;", "select 1;", None),
        ("app", "", "select lastval(ids);", None),
    ];
    Cluster::start(&MARIADB).await.check(&cases, client).await;
}

/// Keeps every statement prepared on the server, gives each `?` the value 20, and prints a line's last result.
pub(super) fn preparing_client(port: u16, user: &str) -> String {
    let script = r#"
        $| = 1;
        $db = DBI->connect("dbi:mysql:shop;host=127.0.0.1;port=$ARGV[0];mysql_server_prepare=1", $ARGV[1], "secret",
            {RaiseError => 1, PrintError => 0, mysql_auto_reconnect => 0});
        while (<STDIN>) {
            eval {
                for (grep /\S/, split /;/) {
                    s/^\s+//;
                    $sth = $prepared{$_} //= $db->prepare($_);
                    $sth->execute((20) x tr/?//);
                    $row = $sth->{NUM_OF_FIELDS} && $sth->fetchall_arrayref->[0];
                }
                print "$row->[0]\n";
            } or print "ERROR $DBI::err\n";
        }"#;
    format!("perl -MDBI -e '{script}' {port} {user}")
}

pub(super) const PREPARED: [Case; 6] = [
    ("app", "select 1 + ?;", "select 1 + ?;", Some("21")),
    (
        "app",
        "select concat('a', ?, ?); select 2 + ?;",
        "select 3 + ?; select concat('a', ?, ?);",
        Some("a2020"),
    ),
    ("app", "select 2 + ?;", "select 2 + ?; select 3 + ?; select 4 + ?; select 2 + ?;", Some("22")),
    (
        "app",
        "select count(*) from t where id < ?;",
        "select count(*) from t where id < ?;",
        Some("0"),
    ),
    ("app", "select 1 + ?; set sql_mode = 'ANSI_QUOTES';", "select 1;", None),
    ("app", "select row_count();", "select row_count();", None),
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prepared_statements_are_carried() {
    Cluster::start(&MARIADB).await.check(&PREPARED, preparing_client).await;
}

/// Connector/J switches several statements in one text on and off around a batch, with `COM_SET_OPTION`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_option_for_several_statements_is_carried() {
    let script = r#"
import pymysql, sys
db = pymysql.connect(host="127.0.0.1", port=int(sys.argv[1]), user=sys.argv[2], password="secret")
db._execute_command(pymysql.constants.COMMAND.COM_SET_OPTION, bytes(2))
db._read_packet()
for line in sys.stdin:
    try:
        with db.cursor() as cursor:
            cursor.execute(line + "do 1")
            print(cursor.fetchone()[0])
    except pymysql.Error as error:
        print("ERROR", error.args[0])"#;
    let client = |port, user: &str| format!("/usr/bin/python3 -uc '{script}' {port} {user}");
    Cluster::start(&MARIADB).await.check(&[("app", "", "select 7;", Some("7"))], client).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_move_does_not_separate_a_statement_from_the_query_for_its_row_count() {
    let mut cluster = Cluster::start(&MARIADB).await;
    let found = "select sql_calc_found_rows * from seq_1_to_1 limit 0; select found_rows();";
    let clients = [
        (client(cluster.port(0), "app"), found),
        (client(cluster.port(4), "app"), "insert into t values (); select row_count();"),
        (preparing_client(cluster.port(2), "app"), found),
    ];
    cluster.check_repeated(&clients).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_id_from_the_new_process_list_means_what_it_says_and_memory_tables_end_sessions() {
    let mut cluster = Cluster::start(&MARIADB).await;
    let mut pool = [(); 4].map(|()| Session::open(&client(cluster.port(2), "app")));
    for session in &mut pool {
        assert_eq!(session.ask("select 1;").await, "1");
    }
    cluster.move_on(false).await;
    let mut admin = Session::open(&client(cluster.port(2), "trusted"));
    let statements = pool.each_mut().map(|session| session.ask("select sleep(600);"));
    let kills = async {
        let running = "from information_schema.processlist where info like 'select sleep%';";
        while admin.ask(&format!("select count(*) {running}")).await != "4" {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        for id in admin.ask(&format!("select group_concat(id) {running}")).await.split(',') {
            assert_eq!(admin.ask(&format!("kill query {id}; select 2;")).await, "2");
        }
    };
    for answer in tokio::join!(futures_util::future::join_all(statements), kills).0 {
        assert!(answer == "1" || answer.contains("ERROR 1317"), "{answer}");
    }
    assert_eq!(admin.ask("create table m (a int) engine = memory; select 1;").await, "1");
    let found = cluster.inspect().await;
    assert!(found.contains(&(Some(Obstacle::Volatile), false)), "{found:?}");
    cluster.move_on(false).await;
    assert!(super::is_lost(&admin.ask("select 1;").await));
}
