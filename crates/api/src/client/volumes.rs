//! The client's calls about volumes, snapshots and branches.

use bytes::Bytes;
use http::{Method, StatusCode};
use http_body_util::BodyExt;
use serde::Serialize;
use tokio::time::timeout;

use super::{Client, Effect, MAX_DOCUMENT};
use crate::error::ApiError;
use crate::private::Hide as _;
use crate::requests::Progress;
use crate::volumes::{FileRequest, VolumeEdit, VolumeEvent, VolumeReply, VolumeRequest};

impl Client {
    /// Asks something of a volume and tells of each step. Dropping the future leaves what changes
    /// something running.
    ///
    /// # Errors
    /// As [`Self::status`].
    pub async fn volume(
        &self,
        request: &VolumeRequest,
        on_step: impl FnMut(&Progress),
    ) -> Result<VolumeReply, ApiError> {
        let path = self.with_values("/v1/volumes");
        Ok(self.follow_volume(&path, request, on_step).await?.hidden_unless(self.shows_values))
    }

    /// Names a snapshot, or changes a member of a group. Steps are reported as by [`Self::volume`].
    ///
    /// # Errors
    /// As [`Self::status`].
    pub async fn edit_volume(
        &self,
        request: &VolumeEdit,
        on_step: impl FnMut(&Progress),
    ) -> Result<VolumeReply, ApiError> {
        self.follow_volume("/v1/volumes/edits", request, on_step).await
    }

    async fn follow_volume(
        &self,
        path: &str,
        request: &impl Serialize,
        mut on_step: impl FnMut(&Progress),
    ) -> Result<VolumeReply, ApiError> {
        self.follow(path, request, MAX_DOCUMENT, |event| match event {
            VolumeEvent::Step(step) => {
                on_step(&step);
                None
            }
            VolumeEvent::Done(reply) => Some(Ok(reply)),
            VolumeEvent::Failed(error) => Some(Err(error)),
        })
        .await
    }

    /// Reads a file of a snapshot. The deadline is for each piece, not for the whole.
    ///
    /// # Errors
    /// As [`Self::status`], and what `take` says of a piece.
    pub async fn file<E: From<ApiError>>(
        &self,
        request: &FileRequest,
        mut take: impl FnMut(Bytes) -> Result<(), E>,
    ) -> Result<(), E> {
        let late = |_elapsed| self.late(Effect::Reads);
        let sending = self.send(Method::POST, "/v1/files", Some(request));
        let mut reply = timeout(self.deadline, sending).await.map_err(late)??;
        if reply.response.status() != StatusCode::OK {
            return Err(timeout(self.deadline, self.refusal(reply)).await.map_err(late)?.into());
        }
        loop {
            let frame = timeout(self.deadline, reply.response.body_mut().frame()).await;
            match frame.map_err(late)? {
                Some(Ok(frame)) => {
                    if let Ok(data) = frame.into_data() {
                        take(data)?;
                    }
                }
                Some(Err(_)) => return Err(self.cut_off().into()),
                None => return Ok(()),
            }
        }
    }
}
