//! A node loses power in the middle of a rollback, a restore or a move of the shop, and stays down.
//!
//! Other faults end too soon for `StopBounded` to notice an operation that waits for them.

use std::time::Duration;

use flocker::api::Status;
use tokio::time::sleep;

use crate::checks::{downtime, settled};
use crate::cluster::{self, within};
use crate::faults::POWER_LOSS;
use crate::machine::Machine;
use crate::operations::Command;
use crate::projects::{SHOP, servers};
use crate::random::{chance, pick, seconds, try_pick};

const NAME: &str = "last way back";
/// Longer than a service may stay stopped.
const PATIENCE: Duration = downtime::LIMIT.saturating_add(Duration::from_secs(20));

pub(super) async fn run(status: &Status) {
    let members = settled::members(status);
    let database = cluster::containers()
        .into_iter()
        .find(|own| own.service.project == SHOP && own.service.name == "db");
    let Some(master) = database.map(|own| cluster::machines()[own.node]) else { return };
    let victim = if chance(0.7) { master } else { *pick(&members) };
    let other_than = |machine: &Machine| {
        try_pick(members.iter().copied().filter(|it| it.index != machine.index))
    };
    let (Some(via), Some(target)) = (other_than(victim), other_than(master)) else { return };
    let command = |project, line: &str| Command {
        name: NAME,
        patience: PATIENCE,
        ..Command::new(via, project, line)
    };
    let (preparations, line) = match pick(["rollback", "rollback", "restore", "move"]) {
        "rollback" => (
            vec![command(SHOP, "snapshot create --all --name last")],
            "rollback --all --point last --data --yes".to_owned(),
        ),
        "restore" => (
            vec![command("", "backup enable /backups"), command(SHOP, "backup create")],
            "backup restore --replace".to_owned(),
        ),
        _ => (Vec::new(), format!("move db --to {}", target.name)),
    };
    for preparation in preparations {
        preparation.attempt().await;
    }
    sleep(seconds(1.0..6.0)).await;
    let way_back = command(SHOP, &line);
    let mut running = std::pin::pin!(way_back.attempt());
    let has_ended = tokio::time::timeout(seconds(0.2..4.0), &mut running).await.is_ok();
    let outage = async {
        if !has_ended {
            running.await;
        }
        // A volume that cannot fail over leaves its services down, and no operation may then wait for it.
        within(PATIENCE, async || all_serve()).await.ok();
    };
    POWER_LOSS.during(victim, outage).await;
}

fn all_serve() -> Result<(), String> {
    let containers = cluster::containers();
    let serves = |service| containers.iter().any(|own| own.service == service && own.serves());
    let down = servers(SHOP).find(|service| !serves(*service));
    down.map_or(Ok(()), |service| Err(format!("{service} is down")))
}
