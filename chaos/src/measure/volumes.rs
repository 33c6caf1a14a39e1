//! What an agent costs that leads thousands of volumes of which nothing is written: one agent, more and
//! more volumes, its processor time while nothing happens.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use flocker::api::{Status, VolumeState};
use flocker::manifest::{Deployment, PolicyDraft, VolumeDraft};
use flocker_base::{Clock as _, Name, SystemClock};
use serde::Serialize;

use super::costs::{TICKS, count_u64, resident_mib, ticks_of};
use crate::harness::mesh::{Mesh, since};

/// Volumes that are deployed at once.
const AT_ONCE: usize = 500;
/// How long so many may take until the agent leads them.
const LED_WITHIN: Duration = Duration::from_secs(600);
/// Between the last volume and the first look, so that what followed from it is done.
const CALM: Duration = Duration::from_secs(15);

/// What is to be measured.
#[derive(Clone, Debug)]
pub struct Plan {
    /// How many volumes, one size after the other, the smallest first.
    pub volumes: Vec<usize>,
    /// For how long the agent is looked at.
    pub span: Duration,
    /// Where it keeps its state.
    pub folder: PathBuf,
    /// Its binary.
    pub binary: PathBuf,
}

/// The cost at one size.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Cost {
    /// Volumes that the agent leads.
    pub volumes: usize,
    /// Of one core, in per cent.
    pub cpu_percent: f64,
    /// Resident memory, in MiB.
    pub resident_mib: f64,
    /// For a status, in milliseconds.
    pub status_ms: u64,
}

/// Measures all sizes.
///
/// # Errors
/// If the agent does not come up or does not lead all volumes in time.
pub async fn run(plan: &Plan) -> Result<Vec<Cost>> {
    let one = [("a", "eu")];
    let mut mesh = Box::pin(Mesh::start_in(&plan.folder, &one, &[], &plan.binary)).await?;
    let agent = mesh.nodes()[0].pid().context("the agent does not run")?;
    let (mut costs, mut there) = (Vec::new(), 0);
    for volumes in &plan.volumes {
        while there < *volumes {
            let next = (there + AT_ONCE).min(*volumes);
            deploy(&mesh, there..next).await?;
            there = next;
        }
        crate::say(&format!("{there} volumes are there"));
        tokio::time::sleep(CALM).await;
        let (ticks, from) = (ticks_of(agent)?, SystemClock.boot());
        tokio::time::sleep(plan.span).await;
        let seconds = SystemClock.boot().saturating_since(from).as_secs_f64();
        let spent = count_u64(ticks_of(agent)?.saturating_sub(ticks)) / TICKS;
        let asked = SystemClock.boot();
        mesh.status(0).await?;
        costs.push(Cost {
            volumes: there,
            cpu_percent: 100.0 * spent / seconds,
            resident_mib: resident_mib(agent)?,
            status_ms: since(asked),
        });
    }
    mesh.stop().await?;
    Ok(costs)
}

/// Deploys volumes and waits until the agent leads them.
async fn deploy(mesh: &Mesh, numbers: std::ops::Range<usize>) -> Result<()> {
    let all = numbers.end;
    let draft = |number| -> Result<VolumeDraft> {
        let mut draft = VolumeDraft::with_defaults(Name::new(format!("v{number}"))?);
        // Looking for what is new in a volume is not what is measured here.
        let hour = 3_600_000;
        draft.policy = PolicyDraft {
            replicas: Some(0),
            remote_replicas: Some(0),
            snapshot_every_ms: Some(hour),
            lag_limit_ms: Some(2 * hour),
            ..PolicyDraft::default()
        };
        Ok(draft)
    };
    let volumes = numbers.map(draft).collect::<Result<_>>()?;
    let deployment = Deployment { volumes, ..Deployment::default() };
    mesh.nodes()[0].client().deploy(deployment).await.context("cannot deploy")?;
    let led = |status: &Status| {
        let led = |v: &&flocker::api::VolumeStatus| v.state == VolumeState::Active;
        status.volumes.iter().filter(led).count() == all
    };
    let status = mesh.until(0, LED_WITHIN, "the agent leads all volumes", led).await?;
    ensure!(status.volumes.len() == all, "there are {} volumes", status.volumes.len());
    Ok(())
}

/// The costs as a table.
#[must_use]
pub fn table(costs: &[Cost]) -> String {
    let mut text = String::from(
        "| volumes | CPU, % of a core | resident MiB | a status, ms |\n|---|---|---|---|\n",
    );
    for Cost { volumes, cpu_percent, resident_mib, status_ms } in costs {
        text.push_str(&format!(
            "| {volumes} | {cpu_percent:.2} | {resident_mib:.0} | {status_ms} |\n"
        ));
    }
    text
}
