//! Tracks outstanding PostgreSQL queries
//! (<https://www.postgresql.org/docs/current/protocol-flow.html>). Each query and each `Sync` is
//! answered by one `ReadyForQuery`, which says whether a transaction is open.

use super::frames::Frames;
use super::tracker::{Lost, Tracker};
use super::{Speaker, Turn};

/// How a server says that it waits for the next query, but for the last byte: whether a transaction is open.
const READY: [u8; 5] = [b'Z', 0, 0, 0, 5];
/// Servers neither take nor make longer messages.
const MAX_MESSAGE: usize = 1 << 30;

/// A session, from a moment in which its server was ready.
#[derive(Debug, Default)]
pub(super) struct Postgres {
    client: Frames<5>,
    server: Frames<5>,
    /// How often the server has still to say that it is ready.
    owed: u32,
    /// The `Sync`s since the last `Execute`: if that began a `COPY`, they are never answered.
    syncs: Option<u32>,
    /// The client has begun an extended query, and said no `Sync` behind it.
    is_unsynced: bool,
    /// The server waits for rows.
    is_copying: bool,
    in_transaction: bool,
}

impl Postgres {
    /// The session whose server has said this, if that ends as its answers do.
    pub(super) fn after(said: &[u8]) -> Option<Self> {
        let [ready @ .., status @ (b'I' | b'T' | b'E')] = said.last_chunk::<6>()? else {
            return None;
        };
        (*ready == READY).then(|| Self { in_transaction: *status != b'I', ..Self::default() })
    }

    fn asked(&mut self, kind: u8) -> Result<(), Lost> {
        match kind {
            // A query, or the call of a function.
            b'Q' | b'F' => {
                (self.owed, self.syncs) = (self.owed.saturating_add(1), None);
                self.is_unsynced = false;
            }
            b'S' => {
                self.owed = self.owed.saturating_add(1);
                self.syncs = self.syncs.map(|syncs| syncs.saturating_add(1));
                self.is_unsynced = false;
            }
            b'E' => (self.syncs, self.is_unsynced) = (Some(0), true),
            b'B' => self.is_unsynced = true,
            // What is copied, and its end.
            b'd' | b'c' | b'f' => {
                if let Some(syncs) = &mut self.syncs {
                    self.owed = self.owed.saturating_sub(std::mem::take(syncs));
                    self.is_unsynced = true;
                }
            }
            // Parse, describe and close change nothing that outlasts the session, and some clients rest behind them
            // without a `Sync`. Flush, and goodbye.
            b'P' | b'D' | b'C' | b'H' | b'X' => {}
            _ => return Err(Lost),
        }
        Ok(())
    }
}

impl Tracker for Postgres {
    fn hear(&mut self, speaker: Speaker, mut said: &[u8]) -> Result<(), Lost> {
        match speaker {
            Speaker::Client => {
                while let Some(message) = self.client.next(&mut said, length)? {
                    self.asked(message.header[0])?;
                }
            }
            Speaker::Service => {
                while let Some(message) = self.server.next(&mut said, length)? {
                    match message.header {
                        READY => {
                            self.owed = self.owed.saturating_sub(1);
                            self.in_transaction = message.start[0] != b'I';
                            self.is_copying = false;
                        }
                        [b'G', ..] => self.is_copying = true,
                        // Replication: an answer without an end.
                        [b'W', ..] => return Err(Lost),
                        _ => {}
                    }
                }
            }
        }
        Ok(())
    }

    fn turn(&self) -> Turn {
        let is_within = self.client.is_within() || self.server.is_within();
        Turn::of(is_within || self.owed > 0 || self.is_unsynced, self.in_transaction)
    }

    fn ends_by_itself(&self) -> bool {
        !(self.client.is_within() || self.is_unsynced || self.is_copying || self.in_transaction)
    }

    fn farewell(&self, why: &str) -> Option<Vec<u8>> {
        // "Admin shutdown", as a server says it that stops: clients connect again.
        Some(crate::codec::postgres::fatal("57P01", why))
    }
}

fn length([kind, length @ ..]: [u8; 5]) -> Option<usize> {
    let length = (u32::from_be_bytes(length) as usize).checked_sub(4)?;
    (kind.is_ascii_alphanumeric() && length < MAX_MESSAGE).then_some(length)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tunnel::drain::tracker::tests::{Step, plays};
    use Speaker::{Client, Service};
    use Turn::{Between, Open, Running, Unknown};

    fn message(kind: u8, body: &[u8]) -> Vec<u8> {
        let length = u32::try_from(body.len() + 4).expect("short");
        [&[kind][..], &length.to_be_bytes(), body].concat()
    }

    /// Messages of these kinds, whose content does not matter.
    fn some(kinds: &str) -> Vec<u8> {
        kinds.bytes().flat_map(|kind| message(kind, b"")).collect()
    }

    fn check(steps: &[Step]) {
        plays(Postgres::default, steps);
    }

    #[test]
    fn a_row_that_looks_like_the_end_is_none() {
        let row = message(b'D', &[&[7; 40][..], b"Z\0\0\0\x05I"].concat());
        check(&[
            (Client, some("Q"), Running),
            (Service, row, Running),
            (Service, message(b'Z', b"T"), Open),
            (Client, some("Q"), Running),
            (Service, message(b'Z', b"E"), Open),
            (Client, some("Q"), Running),
            (Service, message(b'Z', b"I"), Between),
            (Service, some("A")[..3].to_vec(), Running),
            (Service, some("A")[3..].to_vec(), Between),
        ]);
    }

    #[test]
    fn a_pipeline_ends_with_its_last_answer() {
        check(&[
            (Client, some("PBESBESBEH"), Running),
            (Service, message(b'Z', b"I"), Running),
            (Service, message(b'Z', b"I"), Running),
            (Client, some("S"), Running),
            (Service, message(b'Z', b"I"), Between),
        ]);
    }

    #[test]
    fn who_has_prepared_a_statement_may_rest() {
        check(&[(Client, some("PDH"), Between), (Service, some("1tT"), Between)]);
    }

    #[test]
    fn a_sync_within_a_copy_is_not_waited_for() {
        for (begin, end) in [("BES", "cS"), ("BESdS", "fS"), ("Q", "c")] {
            check(&[
                (Client, some(begin), Running),
                (Service, some("G"), Running),
                (Client, some("dd"), Running),
                (Client, some(end), Running),
                (Service, message(b'Z', b"I"), Between),
            ]);
        }
    }

    #[test]
    fn what_is_no_session_is_not_followed() {
        check(&[(Client, b"GET / HTTP/1.1".to_vec(), Unknown)]);
        check(&[(Client, some("Q"), Running), (Service, some("W"), Unknown)]);
        check(&[(Service, b"Z\0\0\0\x03".to_vec(), Unknown)]);
    }
}
