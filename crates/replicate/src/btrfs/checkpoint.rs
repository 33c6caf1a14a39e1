//! Saves part of a long stream so that it is not sent again after a restart.
//!
//! A stream that was cut goes on from memory and from what `receiving` holds. A process that starts
//! again has neither: what it was writing may be half done. So now and then a snapshot is made of
//! `receiving`, and a file beside it says how far the stream had come there.

use flocker_base::durable;

use super::incoming::Partial;
use super::subvolume;
use super::volume::Volume;
use crate::error::{BackendError, Result};

const VERSION: u8 = 1;
/// Largest record of a partial stream, in bytes: its header, and a command that is not whole.
const LIMIT: usize = 2 * 1024 * 1024;
/// The two places of such a snapshot, used in turn.
pub(super) const PLACES: [&str; 2] = ["kept-a", "kept-b"];
/// Of a stream that is cut, so many new bytes are worth a snapshot.
pub(super) const AFTER_CUT: u64 = 16 * 1024 * 1024;
/// While one comes in, a snapshot is made after so many bytes.
pub(super) const EVERY: u64 = 256 * 1024 * 1024;

impl Volume {
    /// Keeps what has come of the stream, durably.
    pub(super) fn keep_part(&self, partial: &mut Partial) -> Result<()> {
        let other = usize::from(partial.place == Some(0));
        let path = self.path(PLACES[other]);
        subvolume::destroy(&path)?;
        subvolume::snapshot(&self.path("receiving"), &path, true)?;
        partial.place = Some(other);
        partial.kept_at = partial.at;
        let bytes = postcard::to_stdvec(partial).map_err(|error| BackendError::Damaged {
            path: self.path("offer"),
            reason: format!("it cannot be encoded: {error}"),
        })?;
        durable::write(&self.path("offer"), VERSION, &bytes)?;
        subvolume::destroy(&self.path(PLACES[1 - other]))
    }

    /// What a process before this one kept. What it describes can be sent again, so an unreadable one
    /// is worth no more than none.
    pub(super) fn kept_part(&self) -> Result<Option<Partial>> {
        let read = durable::read(&self.path("offer"), VERSION, LIMIT).unwrap_or_else(|error| {
            tracing::warn!(
                volume = %self.id, %error, "restarting a partial stream from the beginning"
            );
            None
        });
        let partial = read.and_then(|(_, bytes)| postcard::from_bytes::<Partial>(&bytes).ok());
        let place = partial.as_ref().and_then(|partial| PLACES.get(partial.place?));
        if let Some(place) = place
            && subvolume::exists(&self.path(place))?
        {
            return Ok(partial.map(Partial::lost));
        }
        self.forget_part()?;
        Ok(None)
    }

    /// Makes `receiving` again what it was when the part was kept.
    pub(super) fn restore_part(&self, partial: &mut Partial) -> Result<()> {
        let Some(place) = partial.place.and_then(|place| PLACES.get(place)) else { return Ok(()) };
        let receiving = self.path("receiving");
        subvolume::destroy(&receiving)?;
        subvolume::snapshot(&self.path(place), &receiving, false)?;
        partial.is_lost = false;
        Ok(())
    }

    /// Forgets what was kept: the stream is whole, or another one comes.
    pub(super) fn forget_part(&self) -> Result<()> {
        let offer = self.path("offer");
        match std::fs::remove_file(&offer) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                return Err(BackendError::io("remove", offer, error));
            }
            _ => {}
        }
        PLACES.iter().try_for_each(|place| subvolume::destroy(&self.path(place)))
    }
}
