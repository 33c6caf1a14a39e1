//! What the map takes from the wall clock: its stamps, and how long it has been in touch with peers.

use flocker_base::WallTime;
use flocker_base::sync::locked;

use super::change::Draft;
use super::quarantine::Attendance;
use super::stamp::Stamp;
use super::{Map, MapError, blocking, free_space};

impl Map {
    /// Lets stamps follow a wall clock that was set back. Call it only if that clock is not behind
    /// the peers' clocks: they would take new records for old ones, and quarantine them.
    pub fn trust_clock(&self) {
        blocking::run(|| locked(&self.inner.writer).hybrid.rewind(self.inner.clock.wall()));
    }

    /// Takes note that a peer's map is, or has just become, the same as ours as far as is known.
    /// Only a node that was in touch for long judges what comes late. Blocks at most once an hour.
    ///
    /// # Errors
    /// [`MapError`] if the disk fails.
    pub fn note_contact_now(&self) -> Result<(), MapError> {
        if free_space::check(&*self.inner.config.disk).is_err() {
            return Ok(());
        }
        let now = self.inner.clock.wall();
        let noted = {
            let mut writer = locked(&self.inner.writer);
            let config = &self.inner.config.quarantine;
            let attendance = Attendance::after_contact(writer.attendance, now, config);
            writer.attendance = Some(attendance);
            !attendance.is_news(writer.noted)
        };
        if noted { Ok(()) } else { self.change(0, |draft| self.note_contact(draft, now)) }
    }

    pub(super) fn note_contact(
        &self,
        draft: &mut Draft<'_>,
        now: WallTime,
    ) -> Result<(), MapError> {
        let config = &self.inner.config.quarantine;
        let attendance = Attendance::after_contact(draft.attendance, now, config);
        // Keeps the mark recent in an idle cluster, in case the wall clock falls behind.
        draft.hybrid.observe(Stamp::at(WallTime::from_millis(now.as_millis().saturating_sub(1))));
        draft.note_attendance(attendance)
    }

    pub(super) fn tick(&self, draft: &mut Draft<'_>) -> Stamp {
        draft.hybrid.advance(self.inner.clock.wall())
    }
}
