//! Volumes as Docker itself has them, on machines with a Docker each: made, written to by a user who is not root,
//! refused to others meanwhile, used on another machine with all that was written, and thrown away; by hand and by
//! Docker's own Compose. Needs root, docker.io, docker-compose, btrfs-progs and iproute2.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use flocker::api::{ServiceState, Status};
use flocker_base::{Clock as _, SystemClock};
use flocker_chaos::harness::fleet::{self, Fleet};
use flocker_chaos::harness::mesh::{live, since};
use flocker_chaos::{millis, say};

const HOSTS: [&str; 3] = ["host-1", "host-2", "host-3"];
const IMAGE: &str = "busybox:debian";
/// Everybody may write there in the image, and so in a new volume that is mounted there.
const PLACE: &str = "shop_data:/tmp";
const WITHIN: Duration = Duration::from_secs(60);

/// A service of flocker's on the same volume.
const SERVICE: &str = "
services:
  web:
    image: busybox:debian
    command: [httpd, -f, -p, '80', -h, /data]
    expose: [80]
    volumes: ['shop--data:/data']
volumes:
  shop--data:
";

/// What Docker's own Compose is given. It writes as a user of its own, and as long as nobody ends it.
const PROJECT: &str = "
version: '3.8'
services:
  writer:
    image: busybox:debian
    user: '999'
    network_mode: none
    restart: always
    stop_grace_period: 1s
    command: [sh, -c, 'while :; do id -u >> /tmp/beats; sleep 0.1; done']
    volumes: ['beats:/tmp']
volumes:
  beats:
    driver: flocker
";

#[test]
fn docker_has_volumes_that_are_on_every_machine() {
    fleet::run(&HOSTS, &["busybox"], async |fleet| all(fleet).await).expect("it holds");
}

async fn all(fleet: &mut Fleet) -> Result<()> {
    fleet.load(&["busybox"])?;
    let all_live = |s: &Status| live(s) == HOSTS.len();
    fleet.mesh.until(0, WITHIN, "all machines are there", all_live).await?;

    // Made on one machine, known on all.
    let refused = docker(fleet, 0, &["volume", "create", "-d", "flocker", "-o", "sise=1G", "x"]);
    says(refused, "did you mean 'size'?")?;
    let options = ["-o", "size=512MiB", "-o", "replicas=1", "-o", "snapshot-every=1s"];
    let create = [&["volume", "create", "-d", "flocker"][..], &options, &["shop_data"]].concat();
    docker(fleet, 0, &create)?;
    for host in 0..HOSTS.len() {
        let listed = || docker(fleet, host, &["volume", "ls", "-q", "-f", "driver=flocker"]);
        until("every Docker lists it", || listed().is_ok_and(|it| it.trim() == "shop_data"))
            .await?;
    }
    say("a volume is made by one Docker and listed by all");

    // Written by somebody who is not root, on the first machine.
    let write = "echo kept > /tmp/words; id -u >> /tmp/words; exec sleep 1000";
    let run = ["run", "-d", "--name", "writer", "--network=none", "--user", "999"];
    let mount = ["-v", PLACE, "--volume-driver", "flocker"];
    docker(fleet, 0, &[&run[..], &mount, &[IMAGE, "sh", "-c", write]].concat())?;
    let read = ["run", "--rm", "--network=none", "-v", PLACE, IMAGE, "cat", "/tmp/words"];
    until("it wrote", || docker(fleet, 0, &read).is_ok_and(|said| said == "kept\n999\n")).await?;

    // Nobody else gets it meanwhile: not after `docker cp` or a restart of the agent, and no service of flocker's.
    docker(fleet, 0, &["cp", "writer:/tmp/words", "-"])?;
    says(docker(fleet, 1, &read), "docker ps --filter volume=shop_data")?;
    let agent = fleet.mesh.node_mut(0)?;
    agent.stop().await?;
    agent.start(None)?;
    agent.wait_until_up().await?;
    fleet.mesh.until(1, WITHIN, "its agent is back", all_live).await?;
    until("it is refused as before", || {
        says(docker(fleet, 1, &read), "docker ps --filter volume=shop_data").is_ok()
    })
    .await?;
    until("nobody may remove it", || {
        let removed = docker(fleet, 2, &["volume", "rm", "shop_data"]);
        says(removed, "docker ps --filter volume=shop_data").is_ok()
    })
    .await?;
    fleet.mesh.deploy_text(1, SERVICE).await?;
    // A node that has just restarted may miss the push of a change, and pull it seconds later.
    fleet.mesh.until(0, WITHIN, "the master knows the service", |s| !s.services.is_empty()).await?;
    tokio::time::sleep(Duration::from_secs(2)).await;
    let status = fleet.mesh.status(0).await?;
    let web = status.services.iter().find(|it| it.name.as_str() == "web").context("no service")?;
    ensure!(web.state != ServiceState::Running, "two write to one volume: {web:?}");
    docker(fleet, 0, &["rm", "--force", "writer"])?;
    let runs = |s: &Status| s.services.iter().any(|it| it.state == ServiceState::Running);
    fleet.mesh.until(0, WITHIN, "the service runs once the container is gone", runs).await?;
    says(docker(fleet, 0, &read), "flocker service rm web")?;
    let client = fleet.mesh.nodes()[0].client();
    client.remove_service(&"web".parse()?).await.context("cannot remove it")?;
    say("what uses the volume keeps everybody else from it");

    // Elsewhere with its data, also where there was no copy, and back.
    for host in [2, 1, 0] {
        let began = SystemClock.boot();
        until("its data is there", || {
            docker(fleet, host, &read).is_ok_and(|it| it == "kept\n999\n")
        })
        .await?;
        say(&format!("{} has it after {} ms", HOSTS[host], since(began)));
        let more = ["run", "--rm", "--network=none", "--user", "7", "-v", PLACE, IMAGE, "touch"];
        docker(fleet, host, &[&more[..], &[&format!("/tmp/by-{host}")]].concat())?;
    }
    let list = ["run", "--rm", "--network=none", "-v", PLACE, IMAGE, "ls", "/tmp"];
    let there = docker(fleet, 0, &list)?;
    ensure!(there == "by-0\nby-1\nby-2\nwords\n", "{there}");

    thrown_away(fleet).await?;
    composed(fleet).await?;
    fleet.mesh.judge_logs()
}

/// Docker's Compose makes a volume and writes to it across a restart of Docker; then it goes on elsewhere.
async fn composed(fleet: &mut Fleet) -> Result<()> {
    let file = fleet.mesh.folder().join("docker-compose.yml");
    flocker_base::durable::write_plain(&file, PROJECT.as_bytes(), 0o644)?;
    let file = file.display().to_string();
    let compose = |fleet: &Fleet, host, words: &[&str]| {
        let all = [&["--project-name", "shop", "--file", &file][..], words].concat();
        fleet.machine(host)?.client("docker-compose", &all)
    };
    compose(fleet, 0, &["up", "--detach"])?;
    let wrote = until_more(fleet, 0, 0).await?;
    let began = SystemClock.boot();
    fleet.machine(0)?.signal_docker("TERM")?;
    fleet.machine_mut(0)?.start_docker().await?;
    let wrote = until_more(fleet, 0, wrote).await?;
    say(&format!("it writes on {} ms after Docker was told to end", since(began)));
    // As when a machine boots: Docker is there first, and gives the container up.
    fleet.mesh.node_mut(0)?.stop().await?;
    fleet.machine(0)?.signal_docker("TERM")?;
    fleet.machine_mut(0)?.start_docker().await?;
    let state = ["inspect", "--format", "{{.State.Status}}", "shop_writer_1"];
    until("Docker has given it up", || {
        docker(fleet, 0, &state).is_ok_and(|state| state.trim() == "exited")
    })
    .await?;
    fleet.mesh.node_mut(0)?.start(None)?;
    let wrote = match until_more(fleet, 0, wrote).await {
        Ok(wrote) => wrote,
        Err(error) => {
            let state =
                docker(fleet, 0, &["inspect", "--format", "{{json .State}}", "shop_writer_1"]);
            return Err(error.context(format!("its container: {state:?}")));
        }
    };
    say("a container that Docker gave up runs once the agent is there");
    compose(fleet, 0, &["down"])?;
    compose(fleet, 1, &["up", "--detach"])?;
    until_more(fleet, 1, wrote).await?;
    say("Docker's Compose has its volume on another machine, with its data there");
    compose(fleet, 1, &["down", "--volumes"])?;
    until("Docker has none", || {
        docker(fleet, 0, &["volume", "ls", "-q"]).is_ok_and(|left| left.is_empty())
    })
    .await
}

/// Waits until more lines than that were written, and answers how many.
async fn until_more(fleet: &Fleet, host: usize, than: usize) -> Result<usize> {
    let mut lines = 0;
    until("it writes", || {
        let beats = docker(fleet, host, &["exec", "shop_writer_1", "cat", "/tmp/beats"]);
        lines = beats.map_or(0, |beats| beats.lines().filter(|line| *line == "999").count());
        lines > than
    })
    .await?;
    Ok(lines)
}

/// One without a name goes with its container; what Docker removes is in the trash.
async fn thrown_away(fleet: &Fleet) -> Result<()> {
    let unnamed = ["run", "--rm", "--network=none", "--volume-driver", "flocker", "-v", "/data"];
    docker(fleet, 1, &[&unnamed[..], &[IMAGE, "touch", "/data/x"]].concat())?;
    docker(fleet, 2, &["volume", "rm", "shop_data"])?;
    let in_trash = |s: &Status| {
        s.trash.len() == 2 && s.trash.iter().any(|it| it.name.as_str() == "shop--data")
    };
    fleet.mesh.until(0, WITHIN, "both are in the trash", in_trash).await?;
    until("Docker has none", || {
        docker(fleet, 0, &["volume", "ls", "-q"]).is_ok_and(|left| left.is_empty())
    })
    .await
}

fn docker(fleet: &Fleet, host: usize, arguments: &[&str]) -> Result<String> {
    fleet.machine(host)?.docker(arguments)
}

/// It was refused, with these words.
fn says(outcome: Result<String>, words: &str) -> Result<()> {
    let error = outcome.err().context("it was not refused")?;
    ensure!(format!("{error:#}").contains(words), "{error:#}");
    Ok(())
}

async fn until(what: &str, mut holds: impl FnMut() -> bool) -> Result<()> {
    let began = SystemClock.boot();
    while !holds() {
        ensure!(since(began) < millis(WITHIN), "not within {WITHIN:?}: {what}");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    Ok(())
}
