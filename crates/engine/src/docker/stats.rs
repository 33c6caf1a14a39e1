//! What a container takes of its machine, as Docker says it.

use std::path::Path;
use std::time::Duration;

use bollard::models::ContainerStatsResponse;
use bollard::query_parameters::StatsOptionsBuilder;
use futures_util::StreamExt as _;

use super::{Place, connect, exec, words};
use crate::Stats;

/// A Docker that takes longer hangs.
const ANSWER_LIMIT: Duration = Duration::from_secs(5);

pub(crate) async fn of(socket: &Path, place: &Place) -> Result<Stats, String> {
    let asked = async {
        let client = connect(socket).await?;
        let container = exec::container(&client, socket, place).await?;
        let once = StatsOptionsBuilder::default().stream(false).one_shot(true).build();
        let mut said = std::pin::pin!(client.stats(&container, Some(once)));
        let said = said.next().await.ok_or("Docker returned no statistics for the container")?;
        said.map_err(|error| words(&error))
    };
    let late = |_late| Err(format!("Docker at {} did not respond in time", socket.display()));
    let said = tokio::time::timeout(ANSWER_LIMIT, asked).await.unwrap_or_else(late)?;
    Ok(read(said))
}

/// As `docker stats` reads it.
fn read(said: ContainerStatsResponse) -> Stats {
    let cpu = said.cpu_stats.and_then(|it| it.cpu_usage?.total_usage).unwrap_or_default();
    let memory = said.memory_stats.map(|memory| {
        // Version 1 of control groups calls it otherwise.
        let files = memory.stats.unwrap_or_default();
        let files = files.get("total_inactive_file").or_else(|| files.get("inactive_file"));
        memory.usage.unwrap_or_default().saturating_sub(files.copied().unwrap_or_default())
    });
    let network = said.networks.map(|all| {
        all.values().fold((0, 0), |(received, sent), one| {
            (received + one.rx_bytes.unwrap_or_default(), sent + one.tx_bytes.unwrap_or_default())
        })
    });
    Stats { cpu: Duration::from_nanos(cpu), memory: memory.unwrap_or_default(), network }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_kept_of_files_is_no_memory_of_the_container() {
        let said = r#"{"cpu_stats": {"cpu_usage": {"total_usage": 1500000000}},
            "memory_stats": {"usage": 900, "stats": {"inactive_file": 300, "anon": 500}},
            "networks": {"eth0": {"rx_bytes": 3, "tx_bytes": 4}, "eth1": {"rx_bytes": 5}}}"#;
        let stats = read(serde_json::from_str(said).expect("reads"));
        let expected =
            Stats { cpu: Duration::from_millis(1500), memory: 600, network: Some((8, 4)) };
        assert_eq!(stats, expected);
        assert_eq!(read(ContainerStatsResponse::default()), Stats::default());
    }
}
