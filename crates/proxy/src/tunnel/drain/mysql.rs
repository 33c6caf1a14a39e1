//! Tracks outstanding MySQL and MariaDB commands
//! (<https://dev.mysql.com/doc/dev/mysql-server/latest/page_protocol_command_phase.html>). The
//! command determines the form of its response, whose last packet says whether a transaction is
//! open.
//!
//! What both sides agreed upon need not be known: the older packet for the end of a list has five bytes, and what takes
//! its place has more.

use std::collections::VecDeque;

use super::frames::{Frame, Frames};
use super::tracker::{Lost, Tracker};
use super::{Speaker, Turn};
use crate::codec::mysql::HIDDEN;

/// A packet of this length goes on in the next.
const FULL: usize = 0xff_ffff;
/// The most commands that may wait for their answers.
const MAX_OWED: usize = 4096;
/// Of a server's status flags.
const IN_TRANSACTION: u16 = 0x0001;
const MORE_RESULTS: u16 = 0x0008;
const CURSOR_EXISTS: u16 = 0x0040;
const NO_BACKSLASH_ESCAPES: u16 = 0x0200;

/// What is still to come of an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Owed {
    /// Questions and proofs, until the client is let in.
    Login,
    /// A consent, or the beginning of a result; `cursor` if the client wants to fetch its rows itself.
    Result {
        cursor: bool,
    },
    /// A result's columns and rows, which the older form has an end between.
    Columns {
        cursor: bool,
    },
    Rows,
    /// A statement's number, and how many descriptions follow.
    Prepared,
    Descriptions(u32),
    /// One packet of text.
    Text,
}

/// The packets of one side.
#[derive(Debug, Default)]
struct Packets {
    frames: Frames<4>,
    /// The first of several that belong together.
    first: Option<Frame<4>>,
}

impl Packets {
    /// The next packet that is whole; of several that belong together the first.
    fn next(&mut self, said: &mut &[u8]) -> Result<Option<Frame<4>>, Lost> {
        let length = |[low, middle, high, _]: [u8; 4]| {
            Some(u32::from_le_bytes([low, middle, high, 0]) as usize)
        };
        while let Some(frame) = self.frames.next(said, length)? {
            let first = self.first.take().unwrap_or(frame);
            if frame.length < FULL {
                return Ok(Some(first));
            }
            self.first = Some(first);
        }
        Ok(None)
    }

    const fn is_within(&self) -> bool {
        self.frames.is_within() || self.first.is_some()
    }
}

/// A session, by default one whose client has just been let in.
#[derive(Debug, Default)]
pub(crate) struct Mysql {
    client: Packets,
    server: Packets,
    owed: VecDeque<Owed>,
    /// The client has not answered the greeting yet.
    is_greeted: bool,
    /// The client sends a file.
    pub(crate) is_loading: bool,
    /// The last packet was a description, behind which an end may come.
    was_described: bool,
    in_transaction: bool,
    /// A backslash in a string literal escapes nothing.
    pub(crate) is_backslash_plain: bool,
}

impl Mysql {
    /// The session whose server has said this first, if it is a greeting in version 10 of the protocol.
    pub(super) fn greeted_with(said: &[u8]) -> Option<Self> {
        let [length, 0, 0, 0, 10, rest @ ..] = said else { return None };
        let session = Self { owed: [Owed::Login].into(), is_greeted: true, ..Self::default() };
        (usize::from(*length) == rest.len() + 1).then_some(session)
    }

    /// Whether the client's next packet belongs to a file, or to a command that fills several packets.
    pub(crate) const fn expects_data(&self) -> bool {
        self.is_loading || self.client.first.is_some()
    }

    fn asked(&mut self, packet: &Frame<4>) -> Result<(), Lost> {
        let [command, b, c, d, _, flags, ..] = packet.start;
        if std::mem::take(&mut self.is_greeted) {
            let is_hidden = u32::from_le_bytes([command, b, c, d]) & HIDDEN != 0;
            return if is_hidden { Err(Lost) } else { Ok(()) };
        }
        if self.is_loading {
            self.is_loading = packet.length > 0;
            return Ok(());
        }
        let owed = match (packet.header[3], command) {
            (1.., _) if self.owed.front() == Some(&Owed::Login) => return Ok(()),
            // Goodbye, a long parameter, the end of a statement: these have no answer.
            (0, 0x01 | 0x18 | 0x19) => return Ok(()),
            // A query, MariaDB's statement for many rows, and all that gets a mere consent.
            (0, 0x02 | 0x03 | 0x07 | 0x0a | 0x0c..=0x0e | 0x1a | 0x1b | 0x1f | 0xfa) => {
                Owed::Result { cursor: false }
            }
            // A statement is executed.
            (0, 0x17) => Owed::Result { cursor: flags & 0b111 != 0 },
            (0, 0x16) => Owed::Prepared,
            // A table's columns, or a cursor's rows.
            (0, 0x04 | 0x1c) => Owed::Rows,
            // Another user.
            (0, 0x11) => Owed::Login,
            // Statistics.
            (0, 0x09) => Owed::Text,
            // Replication among them, whose answer has no end.
            _ => return Err(Lost),
        };
        self.owed.push_back(owed);
        if self.owed.len() > MAX_OWED { Err(Lost) } else { Ok(()) }
    }

    fn answered(&mut self, packet: &Frame<4>) -> Result<(), Lost> {
        let is_end = packet.start[0] == 0xfe && packet.length < FULL;
        let is_old_end = is_end && packet.length == 5;
        if std::mem::take(&mut self.was_described) && is_old_end {
            return Ok(());
        }
        let left = match (self.owed.pop_front(), packet.start) {
            // MariaDB says how far it is.
            (owed, [0xff, 0xff, 0xff, ..]) => owed,
            // An error leaves a transaction as it is.
            (_, [0xff, ..]) | (Some(Owed::Text), _) => None,
            (None, _) => return Err(Lost),
            (Some(Owed::Login | Owed::Result { .. }), [0, ..]) if packet.length >= 7 => {
                self.ended(packet)
            }
            (Some(Owed::Login), _) => Some(Owed::Login),
            (owed @ Some(Owed::Result { .. }), [0xfb, ..]) => {
                self.is_loading = true;
                owed
            }
            (Some(Owed::Columns { cursor }), _) if is_old_end => {
                if cursor && status(packet) & CURSOR_EXISTS != 0 {
                    self.ended(packet)
                } else {
                    Some(Owed::Rows)
                }
            }
            (Some(Owed::Result { .. } | Owed::Columns { .. } | Owed::Rows), _) if is_end => {
                self.ended(packet)
            }
            (Some(Owed::Result { cursor }), _) => Some(Owed::Columns { cursor }),
            (owed @ Some(Owed::Columns { .. } | Owed::Rows), _) => owed,
            (Some(Owed::Prepared), [0, _, _, _, _, a, b, c, d, ..]) => {
                let [columns, parameters] = [[a, b], [c, d]].map(u16::from_le_bytes).map(u32::from);
                (columns + parameters > 0).then_some(Owed::Descriptions(columns + parameters))
            }
            (Some(Owed::Descriptions(left)), [3, b'd', b'e', b'f', ..]) => {
                self.was_described = true;
                (left > 1).then(|| Owed::Descriptions(left - 1))
            }
            (Some(Owed::Prepared | Owed::Descriptions(_)), _) => return Err(Lost),
        };
        if let Some(left) = left {
            self.owed.push_front(left);
        }
        Ok(())
    }

    /// Notes the last packet of a result, and says whether another follows.
    fn ended(&mut self, packet: &Frame<4>) -> Option<Owed> {
        let status = status(packet);
        self.in_transaction = status & IN_TRANSACTION != 0;
        self.is_backslash_plain = status & NO_BACKSLASH_ESCAPES != 0;
        (status & MORE_RESULTS != 0).then_some(Owed::Result { cursor: false })
    }
}

/// The flags in a consent or an end. In all but the older end they stand behind two numbers of varying length.
fn status(packet: &Frame<4>) -> u16 {
    let behind = |at: usize| match packet.start[at] {
        0xfc => at + 3,
        0xfd => at + 4,
        0xfe => at + 9,
        _ => at + 1,
    };
    let at = if packet.length == 5 { 3 } else { behind(behind(1)) };
    u16::from_le_bytes([packet.start[at], packet.start[at + 1]])
}

impl Tracker for Mysql {
    fn hear(&mut self, speaker: Speaker, mut said: &[u8]) -> Result<(), Lost> {
        match speaker {
            Speaker::Client => {
                while let Some(packet) = self.client.next(&mut said)? {
                    self.asked(&packet)?;
                }
            }
            Speaker::Service => {
                while let Some(packet) = self.server.next(&mut said)? {
                    self.answered(&packet)?;
                }
            }
        }
        Ok(())
    }

    fn turn(&self) -> Turn {
        if self.owed.front() == Some(&Owed::Login) {
            // A client that only looks whether somebody listens is not waited for.
            return Turn::Unknown;
        }
        let is_within = self.client.is_within() || self.server.is_within();
        Turn::of(is_within || !self.owed.is_empty(), self.in_transaction)
    }

    fn ends_by_itself(&self) -> bool {
        let logs_in = self.owed.contains(&Owed::Login);
        !(self.client.is_within() || self.is_loading || logs_in || self.in_transaction)
    }

    fn farewell(&self, _why: &str) -> Option<Vec<u8>> {
        // Clients take a packet that they did not ask for as nonsense.
        None
    }
}

#[cfg(test)]
mod tests;
