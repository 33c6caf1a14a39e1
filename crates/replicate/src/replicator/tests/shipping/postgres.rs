//! The same with PostgreSQL itself: Debian's newest, or the one whose programs are in `FLOCKER_POSTGRES_BIN`.

use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use super::*;

/// Creates, rewrites and drops what recovery has to repeat.
const CHANGES: [&str; 8] = [
    "create table copied as select * from pgbench_accounts limit 20000",
    "create index on copied using hash (aid)",
    "checkpoint",
    "vacuum full pgbench_tellers",
    "create database other",
    "create unlogged table scratch as select 1 as one",
    "delete from copied where aid > 5000",
    "vacuum copied",
];
const STATE: &str = "select (select count(*) from pgbench_history), (select count(*) from copied),
    (select sum(abalance) from pgbench_accounts), (select sum(tbalance) from pgbench_tellers),
    (select count(*) from pg_database)";

/// A data directory. Dropping it ends its server as a crash does.
struct Server {
    data: PathBuf,
    sockets: tempfile::TempDir,
}

impl Server {
    fn new(live: &Path) -> Self {
        let sockets = tempfile::tempdir().unwrap();
        let temporary = std::env::temp_dir();
        let own = live.ancestors().take_while(|path| *path != temporary);
        for path in own.chain([sockets.path()]) {
            fs::set_permissions(path, fs::Permissions::from_mode(0o777)).unwrap();
        }
        Self { data: live.join("data"), sockets }
    }

    fn command(&self, line: &str) -> Command {
        let installed = fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
        let newest = installed.map(|entry| entry.path().join("bin")).max();
        let programs = std::env::var_os("FLOCKER_POSTGRES_BIN").map(PathBuf::from).or(newest);
        let (program, arguments) = line.split_once(' ').unwrap();
        let mut command = Command::new("setpriv");
        command.args(["--reuid=postgres", "--regid=postgres", "--clear-groups"]);
        command.arg(programs.expect("this test needs the package postgresql").join(program));
        command.args(arguments.split(' ')).current_dir("/").env("LC_ALL", "C");
        command.env("PGDATA", &self.data).env("PGHOST", self.sockets.path());
        command.env("PGUSER", "postgres");
        command
    }

    fn run(&self, line: &str, last: Option<&str>) -> String {
        let output = self.command(line).args(last).output().unwrap();
        let log = fs::read_to_string(self.sockets.path().join("log")).unwrap_or_default();
        assert!(output.status.success(), "{line}: {output:?}\n{log}");
        String::from_utf8(output.stdout).unwrap()
    }

    fn start(&self) {
        let sockets = self.sockets.path().display();
        let options = format!("-h '' -k {sockets} -c fsync=off -c autovacuum=off");
        self.run(&format!("pg_ctl start -l {sockets}/log -o"), Some(&options));
    }

    fn query(&self, sql: &str) -> String {
        self.run("psql -X -At -c", Some(sql))
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        drop(self.command("pg_ctl stop -m immediate").output());
    }
}

#[tokio::test(start_paused = true)]
async fn postgresql_recovers_every_commit_from_a_snapshot_and_its_shipped_log_as_root() {
    let disk = Disk::new(1024);
    let mut cluster = Cluster::new(|number| Arc::new(disk.backend(&number.to_string())));
    let server = Server::new(&cluster.live);
    server.run("initdb --no-sync --data-checksums --wal-segsize=1", None);
    server.start();
    server.run("pgbench -i -q", None);
    let load = || drop(server.run("pgbench -n -c 2 -t 100", None));
    cluster.begin(load).await;
    let snapshots = cluster.nodes[1].guids();
    for change in CHANGES {
        server.query(change);
        load();
        sleep(Duration::from_secs(1)).await;
    }
    let state = server.query(STATE);
    sleep(Duration::from_secs(1)).await;
    let live = cluster.fail_over(1, &[]).await;
    drop(server);

    assert_eq!(cluster.nodes[1].guids(), snapshots);
    let server = Server::new(&live);
    fs::remove_file(server.data.join("postmaster.pid")).unwrap();
    server.start();
    assert_eq!(server.query(STATE), state);
    server.query("create extension amcheck");
    server.query("select bt_index_parent_check('pgbench_accounts_pkey', true)");
}
