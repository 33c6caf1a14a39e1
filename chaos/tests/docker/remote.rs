//! From three empty machines to a replicated application on HTTPS, all typed on a fourth; then the first
//! machine dies. SSH, sudo, Docker and the ACME authority are real; a script stands in for systemd.

use anyhow::{Context, Result, ensure};
use flocker_base::durable::write_plain;
use flocker_chaos::harness::fleet;
use flocker_chaos::say;

mod laptop;
mod pebble;

use crate::project::{eventually, fixture};
use laptop::{Laptop, output};
use pebble::{DIRECTORY, Pebble};

const MACHINES: [&str; 3] = ["root@10.77.0.1", "ops@10.77.0.2", "root@10.77.0.3"];

#[test]
fn five_commands_lead_to_https_and_the_first_node_may_die() {
    fleet::test(&["busybox"]).expect("it holds");
}

#[tokio::test]
#[ignore = "run by the test above, in namespaces of its own"]
async fn on_machines_of_their_own() -> Result<()> {
    let mut laptop = Laptop::start().await?;
    let pebble = Pebble::start(laptop.home()).await?;
    let outcome = async {
        set_up(&laptop).context("set-up")?;
        deploy(&laptop).await.context("deployment")?;
        send_image(&laptop).context("a local image")?;
        let expires = secure(&laptop, &pebble).await.context("HTTPS")?;
        laptop.hosts.plug(0, false)?;
        laptop.machines[0].kill()?;
        go_on(&laptop, &pebble, expires).await.context("after the loss of a node")
    };
    Box::pin(outcome).await.inspect_err(|_| laptop.show_logs())
}

fn set_up(laptop: &Laptop) -> Result<()> {
    let add = |host: usize, name: &str, more: &str| {
        let state = laptop.home().join(format!("host-{}/state", host + 1));
        let options = format!("--state-dir {} --pool-size 1G{more}", state.display());
        format!("node add {} --name {name} -- {options}", MACHINES[host])
    };
    laptop.refused("node add root@10.77.0.254 --create prod", "Connection refused")?;
    laptop.refused("--host root@10.77.0.1 status", "flocker is not installed")?;
    let first = add(0, "host-1 --create prod", "");
    ensure!(laptop.json(&first)?["change"] == "created");
    // As if the state disk were late.
    let late =
        r#"mount -t tmpfs late "$0" && ! flocker up --config /etc/flocker/flocker.conf 2>&1"#;
    let state = laptop.home().join("host-1/state");
    let said = output(laptop.on(0).args(["unshare", "--mount", "sh", "-c", late]).arg(state))?;
    ensure!(said.contains("state is missing"), "{said}");
    laptop.refused(&add(1, "host-1", ""), "has a node named host-1")?;
    // An address that the machine does not have.
    laptop.refused(
        &add(1, "host-2", " --http 10.77.0.9:80"),
        "cannot listen for HTTP on 10.77.0.9:80",
    )?;
    ensure!(laptop.json(&add(1, "host-2", ""))?["change"] == "joined");
    ensure!(laptop.json(&add(2, "host-3", ""))?["change"] == "joined");
    ensure!(laptop.json(&first)?["change"] == "unchanged");
    let contexts = laptop.json("context ls")?;
    let listed = MACHINES.map(|machine| format!("ssh://{machine}"));
    ensure!(contexts["contexts"]["prod"]["hosts"] == serde_json::json!(listed), "{contexts}");
    ensure!(laptop.run("token ls --quiet")?.is_empty(), "a token is left");
    ensure!(!laptop.machines[1].root().join("etc/flocker/join").exists());
    ensure!(laptop.run("--host ops@10.77.0.2 config show")?.contains("\nname = host-2\n"));
    let order = "/usr/lib/systemd/system/flocker-.slice.d/order.conf";
    output(laptop.on(1).args(["grep", "-qx", "DefaultDependencies=no", order]))?;

    // Nothing uses the data port yet.
    let firewall = |action| {
        output(
            laptop
                .on(2)
                .args(["iptables", action, "INPUT", "-p", "udp", "--dport", "4524", "-j", "DROP"]),
        )
    };
    firewall("--append")?;
    laptop.refused("doctor", "cannot reach the data port of node host-3")?;
    firewall("--delete").map(drop)
}

async fn deploy(laptop: &Laptop) -> Result<()> {
    laptop.run("deploy --wait")?;
    for (path, text) in [("", "built\n"), ("mounted.txt", "mounted\n")] {
        let url = format!("http://shop.example.com/{path}");
        ensure!(eventually(&url, || async { laptop.curl(2, &url, &[]) }).await? == text);
    }
    laptop.flocker(&["service", "exec", "web", "--", "sh", "-c", "echo kept >/data/file"])?;
    let volume = laptop.run("volume ls --quiet")?;
    let (volume, to) = (volume.trim(), laptop.home().join("it's a copy"));
    let path = to.to_str().context("a path")?;
    // Through sudo, and from a replica.
    let whole = format!("/{volume}");
    eventually("the write is exported", || async {
        drop(std::fs::remove_dir_all(&to));
        laptop.flocker(&["--host", MACHINES[1], "volume", "export", &whole, "--to", path])?;
        ensure!(std::fs::read_to_string(to.join("file"))? == "kept\n");
        Ok(())
    })
    .await?;
    laptop.flocker(&[
        "snapshot",
        "restore",
        volume,
        "newest",
        "file",
        "--to",
        &format!("{path}/2"),
    ])?;
    ensure!(std::fs::read_to_string(to.join("2"))? == "kept\n");
    let left = output(laptop.on(1).args(["ls", "/var/tmp"]))?;
    ensure!(!left.contains("flocker-export"), "{left}");
    say(&eventually("the doctor finds no problem", || async { laptop.run("doctor") }).await?);
    Ok(())
}

/// The third machine's Docker stands in for the laptop's.
fn send_image(laptop: &Laptop) -> Result<()> {
    let (local, site) = (&laptop.machines[2], fixture("remote/app/site"));
    let file = laptop.home().join("local.yaml");
    // The containerd store gives built images a digest too, so they look as if they were pulled.
    let (policy, sending) = if local.has_containerd_store()? {
        ("never", "sending image worker:1\n")
    } else {
        ("missing", "sending image worker:1 (1 of 2 layers)")
    };
    let service = format!("image: 'worker:1', pull_policy: {policy}, stop_grace_period: 200ms");
    write_plain(&file, format!("services: {{worker: {{{service}}}}}").as_bytes(), 0o600)?;
    let deploy = |more: &[&str]| {
        let mut command =
            laptop.command(&["--host", MACHINES[0], "deploy", "-p", "local", "-f"])?;
        command.arg(&file).args(more);
        let ended = command.env("DOCKER_HOST", format!("unix://{}", local.socket().display()));
        Ok::<_, anyhow::Error>(String::from_utf8(ended.output()?.stderr)?)
    };
    let id = |host: usize| laptop.machines[host].docker(&["images", "--quiet", "worker:1"]);
    let site = site.to_str().context("a path")?;
    local.docker(&["build", "--no-cache", "--tag", "worker:1", site])?;
    let notes = deploy(&["--plan"])?;
    ensure!(notes.contains("worker:1 would be sent") && id(0)?.is_empty(), "{notes}");
    let socket = |from, to| output(laptop.on(0).args(["mv", from, to]));
    socket("/run/docker.sock", "/run/away")?;
    let notes = deploy(&["--plan"])?;
    socket("/run/away", "/run/docker.sock")?;
    ensure!(notes.contains("local images are not sent") && !notes.contains("error:"), "{notes}");
    let notes = deploy(&[])?;
    ensure!(notes.contains(sending), "{notes}");
    ensure!(id(0)? == id(2)?, "{notes}");
    let notes = deploy(&[])?;
    ensure!(!notes.contains("sending") && !notes.contains("error:"), "{notes}");
    laptop.run("down -p local --yes").map(drop)
}

fn expiry(laptop: &Laptop) -> Result<u64> {
    let status = laptop.json("https status")?;
    status["hosts"][0]["expires_unix_ms"].as_u64().with_context(|| status.to_string())
}

async fn fetch(laptop: &Laptop, pebble: &Pebble, host: usize) -> Result<()> {
    let root = pebble.root.to_str().context("a path")?;
    let options = ["--location", "--cacert", root, "--write-out", "%{url_effective}"];
    eventually("HTTP leads to HTTPS", || async {
        let page = laptop.curl(host, "http://shop.example.com/mounted.txt", &options)?;
        ensure!(page == "mounted\nhttps://shop.example.com/mounted.txt", "{page}");
        Ok(())
    })
    .await
}

async fn secure(laptop: &Laptop, pebble: &Pebble) -> Result<u64> {
    let enable = format!("https enable --agree-tos --directory {DIRECTORY}");
    laptop.refused(&enable, "TLS with 10.77.0.254:14000 failed")?;
    ensure!(laptop.json("https status")?["settings"].is_null());
    pebble.misdirect("wrong.example.com")?;
    let status = laptop.json(&format!("{enable} --roots {}", pebble.api_root.display()))?;
    ensure!(status["ordered_by"] == "host-1", "{status}");
    let more = laptop.json(&format!("https enable wrong.example.com --directory {DIRECTORY}"))?;
    ensure!(more["settings"] == status["settings"], "a new name keeps the settings: {more}");
    for host in 0..3 {
        fetch(laptop, pebble, host).await?;
    }
    eventually("status shows the failure", || async {
        let status = laptop.run("--host root@10.77.0.3 status")?;
        ensure!(status.contains("cannot obtain a certificate for wrong.example.com"), "{status}");
        Ok(())
    })
    .await?;
    ensure!(laptop.curl(1, "http://wrong.example.com/", &[])? == "built\n", "no redirect yet");
    expiry(laptop)
}

async fn go_on(laptop: &Laptop, pebble: &Pebble, expires: u64) -> Result<()> {
    ensure!(laptop.json("status")?["viewed_from"] != "host-1");
    laptop.refused("doctor", "cannot connect to ssh://root@10.77.0.1")?;
    eventually("another node has renewed the certificate", || async {
        ensure!(laptop.json("https status")?["ordered_by"] == "host-2");
        ensure!(expiry(laptop)? > expires);
        Ok(())
    })
    .await?;
    fetch(laptop, pebble, 2).await?;
    ensure!(laptop.run("service exec web -- cat /data/file")? == "kept\n");
    laptop.run("https disable --yes")?;
    eventually("HTTP is served again", || async {
        ensure!(laptop.curl(2, "http://shop.example.com/", &[])? == "built\n");
        Ok(())
    })
    .await
}
