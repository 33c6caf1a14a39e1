//! A trial login with which an inspection finds out, before anything is ended, whether sessions could log in again
//! and whether their server keeps its data.

use std::io;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use tokio::io::AsyncWriteExt as _;
use tokio::time::timeout;

use super::Connection;
use crate::protocol::Backend;
use crate::service::activity::Obstacle;
use crate::service::orders::Answer;

/// Logs in on a new connection. An error of the kind `PermissionDenied` means that the password was refused, and
/// any other, such as too many connections, that nothing was found out.
pub(super) type Probe =
    Box<dyn FnOnce(Backend) -> BoxFuture<'static, io::Result<Option<Obstacle>>> + Send>;

/// A probe in progress.
pub(super) type Probing = BoxFuture<'static, Option<Obstacle>>;

impl Connection<'_> {
    /// Runs the probe, unless another session of the account does in this round.
    pub(super) fn probing(&self, probe: Probe, round: u32, account: u64) -> Probing {
        let (dialer, finding) = (self.dialer(), self.service.sessions.probe(round, account));
        let shared = Arc::clone(&self.shared);
        let attempt = Box::pin(async move {
            let Ok(mut server) = dialer.dial(None, None, None).await? else { return Ok(None) };
            server.slot.activity.set_answer(Answer::QUIT);
            server.side.io.flush().await?;
            probe(server).await
        });
        let outcome = async move {
            match timeout(shared.config.response_timeout, attempt).await {
                Ok(Ok(obstacle)) => obstacle,
                Ok(Err(error)) if error.kind() == io::ErrorKind::PermissionDenied => {
                    Some(Obstacle::Refused)
                }
                _ => None,
            }
        };
        Box::pin(async move { *finding.get_or_init(|| outcome).await })
    }
}
