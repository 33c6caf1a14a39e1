//! Decides how long a start may take. A slow Docker is waited for, because beginning again only adds
//! to its load. A silent one is given up, so that another node can take the service.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::ProcessConfig;
use crate::{Launch, MAX_START_TIME, docker};

/// Most starts end within this time, and cause no ping.
const FIRST_PING: Duration = Duration::from_secs(2);

/// Waits for one step of a start.
pub(super) async fn limit<T>(
    config: &ProcessConfig,
    launch: &Launch,
    step: impl Future<Output = Result<T, String>>,
) -> Result<T, String> {
    let expired = async {
        let Some(daemon) = config.docker.as_ref().filter(|_| launch.container.is_some()) else {
            sleep(config.start_limit).await;
            return format!("it did not start within {:?}", config.start_limit);
        };
        let ping = || docker::answers_within(&daemon.socket, daemon.start_limit);
        Box::pin(container_expired(daemon.start_limit, ping)).await
    };
    tokio::select! {
        biased;
        outcome = step => outcome,
        reason = expired => Err(reason),
    }
}

/// Returns the reason for giving up: Docker has failed the ping of one `period`, or the time is over.
async fn container_expired<F: Future<Output = bool>>(
    period: Duration,
    ping: impl Fn() -> F,
) -> String {
    let silent = async {
        sleep(FIRST_PING).await;
        while tokio::join!(ping(), sleep(period)).0 {}
    };
    let longest = MAX_START_TIME.max(period);
    match timeout(longest, silent).await {
        Ok(()) => format!("it did not start within {period:?}, and Docker is not responding"),
        Err(_elapsed) => format!("it did not start within {longest:?}"),
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_start_is_waited_for_while_docker_responds() {
        for (responds_for, expected) in [(0, 62), (200, 302), (u64::MAX, 600)] {
            let began = Instant::now();
            let ping = || std::future::ready(began.elapsed().as_secs() < responds_for);
            container_expired(Duration::from_secs(60), ping).await;
            assert_eq!(began.elapsed().as_secs(), expected);
        }
    }
}
