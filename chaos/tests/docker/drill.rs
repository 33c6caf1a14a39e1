//! A project's restored copy beside its original. Needs restic.

use std::net::{Ipv4Addr, TcpListener};

use anyhow::{Result, ensure};
use flocker_chaos::harness::fleet::{self, Fleet};

use crate::project::{HOSTS, Project, eventually, fixture};

/// The address of this process in the machines' network.
const OUTSIDE: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 254);

#[test]
fn a_drill_reaches_only_itself_until_its_isolation_is_lifted() {
    fleet::run(&HOSTS, &["busybox"], async |fleet| check(fleet).await).expect("it holds");
}

async fn check(fleet: &Fleet) -> Result<()> {
    fleet.load(&["busybox"])?;
    let outside = TcpListener::bind((OUTSIDE, 0))?;
    outside.set_nonblocking(true)?;
    let new_calls = || outside.incoming().map_while(Result::ok).count();
    let address = format!("{OUTSIDE} {}", outside.local_addr()?.port());
    let project = Project::copy_of(fleet, &fixture("billing")).await?;
    project.deploy_with(&[("OUTSIDE", &address)]).await?;
    ensure!(new_calls() > 0, "the original does not reach the listener");
    let flocker = async |line: &str| project.flocker(&Vec::from_iter(line.split(' '))).await;
    let backups = fleet.mesh.folder().join("backups");
    project.flocker(&["backup", "enable", &backups.to_string_lossy()]).await?;
    flocker("backup create").await?;
    flocker("backup restore -p billing --as drill").await?;

    // The database by its name; then the original's by its address, and by the port on the node.
    let database = project.exec("db", "hostname -i").await?;
    let probe = format!(
        "node=$(ip route | awk '/default/ {{print $3}}'); for to in db {} $node:18080; do \
         timeout 10 wget -qO- http://$to/ || echo no; done",
        database.trim()
    );
    project.expect("web", &probe, "ok\nok\nok\n").await?;
    let probe = format!("timeout 2 nc {address} </dev/null; {probe}");
    for command in ["exec", "run"] {
        let reached = project.flocker(&[command, "-p", "drill", "web", "sh", "-c", &probe]).await?;
        ensure!(reached == "ok\nno\nno\n", "{command} in the copy prints {reached:?}");
    }
    for (command, expected) in [
        ("logs -p drill web", "started"),
        ("jobs -p drill", "off in this copy"),
        ("ps -p drill", "schedule off"),
        ("ls", "network isolated, schedules off"),
    ] {
        let shown = flocker(command).await?;
        ensure!(shown.contains(expected), "{command} prints {shown}");
    }
    ensure!(new_calls() == 0, "the copy has reached the listener");

    let left = flocker("isolation -p drill --lift network").await?;
    ensure!(left == "drill: schedules off\n", "{left}");
    eventually("the copy reaches the listener", || async { Ok(outside.accept().map(drop)?) }).await
}
