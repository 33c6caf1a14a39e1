//! Reports when the node's firewall has lost the rules for the containers' outgoing traffic. No event announces that.

use std::sync::Arc;
use std::time::Duration;

use flocker_engine::docker::outgoing::{self, REMEDY};
use tokio::time::sleep;

use crate::context::Context;

const INTERVAL: Duration = Duration::from_secs(15);
/// After a reload of firewalld, Docker restores its rules within this time.
const RESTORED_WITHIN: Duration = Duration::from_secs(3);

pub(super) async fn run(cx: Arc<Context>) -> anyhow::Result<()> {
    super::router(&cx).await?;
    loop {
        let mut problem = outgoing::problem(&cx.docker.socket).await;
        if problem.is_some() {
            sleep(RESTORED_WITHIN).await;
            problem = outgoing::problem(&cx.docker.socket).await;
        }
        cx.network.set_problem("firewall", problem.map(|why| format!("{why}; {REMEDY}")));
        sleep(INTERVAL).await;
    }
}
