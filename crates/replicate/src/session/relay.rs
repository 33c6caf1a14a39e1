//! A replica that fetches what its master has from another replica, at the master's word.
//!
//! ```text
//!   master                        replica                       relay
//!   hello(follow relay, epoch) ──►  hello(pull) ───────────────►
//!             nothing new yet  ◄──  ... as any pull ...
//!                         ack  ◄──  (durable)
//! ```

use std::sync::Arc;
use std::time::Duration;

use flocker_base::{Epoch, StoreId, VolumeId};

use super::wire::{Frame, Link, Message, Purpose, VERSION, unexpected};
use super::{Delivered, SessionConfig, SessionError, blocking};
use crate::backend::Backend;
use crate::fence::Fence;
use crate::transport::Stream;

/// Has the peer fetch the newest snapshot that `relay` holds, and answers which one it then holds.
pub(crate) async fn relay<S: Stream>(
    stream: S,
    config: SessionConfig,
    backend: &Arc<dyn Backend>,
    fence: &dyn Fence,
    volume: VolumeId,
    relay: StoreId,
) -> Result<Delivered, SessionError> {
    let fenced = |epoch| SessionError::Fenced { volume, epoch };
    let epoch = fence.may_write(volume).ok_or(fenced(Epoch::ZERO))?;
    let mut link = Link::new(stream, config);
    let backend_name = backend.name().to_owned();
    let purpose = Purpose::Follow(relay);
    link.send(&Message::Hello { version: VERSION, purpose, volume, epoch, backend: backend_name })
        .await?;
    let doing = "waiting for the peer to fetch from another replica";
    let held = loop {
        match link.next(link.config().idle, doing).await? {
            // It only says that it goes on.
            Frame::Data(content) if content.len() == 0 => {}
            Frame::Data(_) => {
                return Err(SessionError::Protocol(format!(
                    "received unexpected data while {doing}"
                )));
            }
            Frame::Message(Message::Ack { guid, .. }) => break guid,
            Frame::Message(Message::Refused { reason, text }) => {
                return Err(SessionError::Refused { reason, text });
            }
            Frame::Message(other) => return Err(unexpected(&other, doing)),
        }
    };
    link.close().await;
    let line = blocking(backend, move |backend| backend.list(volume)).await?;
    if fence.may_write(volume) != Some(epoch) {
        return Err(fenced(epoch));
    }
    let info = line.into_iter().find(|info| info.guid == held).ok_or_else(|| {
        SessionError::Protocol("it has a snapshot that is not in this node's history".to_owned())
    })?;
    Ok(Delivered { info, bytes: 0, cost: Duration::ZERO })
}
