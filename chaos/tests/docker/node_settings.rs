//! Containers on a node with a `noexec` state directory, IPv6 on Docker's bridge, and gVisor. Needs runsc.
//!
//! Debian's runsc cannot start its own network stack on recent kernels, so it runs with that of the container's
//! namespace. `FLOCKER_TEST_RUNSC` names a newer one, which runs with its own.

use anyhow::{Result, ensure};
use flocker_chaos::harness::fleet::{self, Fleet};
use tokio::process::Command;

use crate::project::{HOSTS, Project, eventually, fixture, output};

const DAEMON: &str = r#""ipv6": true, "fixed-cidr-v6": "fd00:1::/64",
    "runtimes": {"runsc": RUNSC, "gvisor": RUNSC}"#;
/// An address of the node beyond the bridge's prefix.
const NODE_IPV6: &str = "fd00:2::1";

#[test]
fn containers_work_with_noexec_ipv6_and_gvisor() {
    let runtime = match std::env::var("FLOCKER_TEST_RUNSC") {
        Ok(path) => format!(r#"{{"path": "{path}"}}"#),
        Err(_) => r#"{"path": "/usr/bin/runsc", "runtimeArgs": ["--network=host"]}"#.to_owned(),
    };
    let daemon = DAEMON.replace("RUNSC", &runtime);
    fleet::run(&HOSTS[..2], &["busybox"], async |fleet| check(fleet, &daemon).await)
        .expect("it holds");
}

async fn on_node(fleet: &Fleet, script: &str) -> Result<String> {
    let launcher = fleet.machine(0)?.launcher();
    let mut shell = Command::new(&launcher[0]);
    Ok(output(shell.args(&launcher[1..]).args(["sh", "-ec", script])).await?.0)
}

async fn check(fleet: &mut Fleet, daemon: &str) -> Result<()> {
    let disk = fleet.machine(0)?.socket().with_file_name("");
    let script = format!(
        "ip address add {NODE_IPV6} dev lo; cd {}
         mount --rbind docker docker; mount -o remount,bind,noexec .; mount -o remount,bind,noexec /run
         printf %s '{{{daemon}}}' >/run/docker.json",
        disk.display()
    );
    on_node(fleet, &script).await?;
    fleet.machine(0)?.signal_docker("TERM")?;
    fleet.machine_mut(0)?.start_docker().await?;
    fleet.load(&["busybox"])?;
    let project = Project::copy_of(fleet, &fixture("node-settings")).await?;
    project.deploy().await?;
    on_node(fleet, "test -x /run/flocker-init/*").await?;
    check_ipv6(fleet, &project).await?;
    check_sandboxes(fleet, &project).await
}

async fn fetch(project: &Project, from: &str, host: &str) -> Result<String> {
    project.exec(from, &format!("sh /get.sh {host}/hostname")).await
}

async fn check_sandboxes(fleet: &Fleet, project: &Project) -> Result<()> {
    for peer in ["near", "far", "renamed", "sandbox"] {
        for (from, to) in [("sandbox", peer), (peer, "sandbox")] {
            let name =
                eventually(&format!("{from} reaches {to}"), || fetch(project, from, to)).await?;
            ensure!(name.trim() == to, "{from} reached {name} as {to}");
        }
    }
    project.expect("renamed", "cat /first", "near\n").await?;
    let stranger =
        project.exec("stranger", "busybox hostname -i | busybox grep -o '172[0-9.]*'").await?;
    ensure!(fetch(project, "sandbox", stranger.trim()).await.is_err(), "networks are not isolated");
    let get = "curl --disable --noproxy '*' -fsS -m 20 http://10.77.0.2:8101/hostname";
    eventually("the sandbox's published port answers", || on_node(fleet, get)).await?;
    eventually("the sandbox logs its client", async || {
        let logs = project.logs("sandbox").await?;
        ensure!(logs.contains("10.77.0.1"), "it logged {logs}");
        Ok(())
    })
    .await
}

async fn check_ipv6(fleet: &Fleet, project: &Project) -> Result<()> {
    let server = ["run", "-d", "--network", "host", "busybox:debian", "httpd", "-f", "-h", "/etc"];
    fleet.machine(0)?.docker(&server)?;
    for service in ["near", "sandbox"] {
        for node in [format!("[{NODE_IPV6}]"), "[fd00:1::1]".to_owned()] {
            eventually(&format!("{service} reaches {node}"), || fetch(project, service, &node))
                .await?;
        }
        let own = project.exec(service, "busybox grep -o '^fd00:[0-9a-f:]*' /etc/hosts").await?;
        let own = format!("[{}]", own.trim());
        let get = format!("curl --disable --noproxy '*' -fsS -m 20 'http://{own}/hostname'");
        ensure!(on_node(fleet, &get).await?.trim() == service, "{own} is not {service}");
        ensure!(fetch(project, "stranger", &own).await.is_err(), "{own} is not isolated");
    }
    Ok(())
}
