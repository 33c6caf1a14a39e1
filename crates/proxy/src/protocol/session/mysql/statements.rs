//! The prepared statements of a MySQL session. A new server gives them other ids and does not know
//! the types of their parameters, so the commands that name them are rewritten. Pure.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hasher as _};

use bytes::Bytes;

use crate::protocol::session::MAX_STATE_BYTES;

pub(super) const COM_STMT_PREPARE: u8 = 0x16;
pub(super) const COM_STMT_EXECUTE: u8 = 0x17;
pub(super) const COM_STMT_SEND_LONG_DATA: u8 = 0x18;
pub(super) const COM_STMT_CLOSE: u8 = 0x19;
pub(super) const COM_STMT_RESET: u8 = 0x1a;
pub(super) const COM_STMT_FETCH: u8 = 0x1c;
pub(super) const COM_STMT_BULK_EXECUTE: u8 = 0xfa;

/// MariaDB's name for the statement that was prepared last.
pub(super) const LAST: u32 = u32::MAX;
/// No statement has this id.
const UNKNOWN: u32 = 0;
/// The most statements that are carried, and the most that are followed.
const MAX_CARRIED: usize = 2048;
const MAX_FOLLOWED: usize = 1 << 16;

const DEPRECATE_EOF: u32 = 1 << 24;
pub(super) const QUERY_ATTRIBUTES: u32 = 1 << 27;
/// Flags of an execution.
const CURSOR: u8 = 0x07;
const HAS_PARAMETER_COUNT: u8 = 0x08;
const BULK_HAS_TYPES: u8 = 0x80;

const TYPES_LOST: &str = "the parameter types of a prepared statement are not known";

/// A server's response to `COM_STMT_PREPARE`.
#[derive(Debug)]
pub(super) struct Response {
    id: u32,
    parameters: u16,
    /// How many of its packets are still to come.
    left: u32,
    /// Of the descriptions of parameters and columns, which clients keep.
    digest: DefaultHasher,
}

impl Response {
    /// Reads its first packet.
    pub(super) fn begin(payload: &[u8], capabilities: u32) -> Option<Self> {
        let [0, a, b, c, d, e, f, g, h, ..] = *payload else { return None };
        let [columns, parameters] = [[e, f], [g, h]].map(u16::from_le_bytes);
        let has_eof = capabilities & DEPRECATE_EOF == 0;
        let packets = |count: u16| u32::from(count) + u32::from(count > 0 && has_eof);
        let (id, left) = (u32::from_le_bytes([a, b, c, d]), packets(columns) + packets(parameters));
        let mut digest = DefaultHasher::new();
        digest.write(&[e, f, g, h]);
        Some(Self { id, parameters, left, digest })
    }

    pub(super) const fn is_complete(&self) -> bool {
        self.left == 0
    }

    /// Reads its next packet.
    pub(super) fn describe(&mut self, payload: &[u8]) {
        self.left = self.left.saturating_sub(1);
        if payload.first() != Some(&0xfe) {
            self.digest.write(payload);
        }
    }
}

/// The types of an execution's parameters, as the client encoded them.
#[derive(Debug)]
struct Types {
    count: usize,
    bytes: Vec<u8>,
}

#[derive(Debug)]
pub(super) struct Statement {
    /// The current server's id for it.
    id: u32,
    /// `None` if it cannot be prepared again.
    pub(super) text: Option<Bytes>,
    parameters: u16,
    digest: u64,
    types: Option<Types>,
    /// The client may rely on types that only a former server has seen.
    lacks_types: bool,
    /// It has a cursor, or long data for its next execution.
    is_in_use: bool,
}

impl Statement {
    /// Takes a new server's response. False if it describes the statement differently.
    pub(super) fn prepared_again(&mut self, response: &Response) -> bool {
        (self.id, self.lacks_types) = (response.id, self.parameters > 0);
        self.digest == response.digest.finish()
    }

    fn size(&self) -> usize {
        self.text.as_ref().map_or(0, Bytes::len)
            + self.types.as_ref().map_or(0, |it| it.bytes.len())
    }

    /// Notes or supplies the types in the start of a `COM_STMT_EXECUTE`. If it supplies them, returns how many bytes
    /// come before the flag that announces types, and the types.
    fn execute(
        &mut self,
        payload: &[u8],
        capabilities: u32,
    ) -> Result<Option<(usize, &[u8])>, &'static str> {
        let flags = payload.get(5).copied().unwrap_or(0);
        self.is_in_use = flags & CURSOR != 0;
        let has_names = capabilities & QUERY_ATTRIBUTES != 0;
        let mut rest = payload.get(10..).unwrap_or_default();
        let count = if has_names && (self.parameters > 0 || flags & HAS_PARAMETER_COUNT != 0) {
            take_length(&mut rest).unwrap_or(usize::from(u16::MAX))
        } else {
            self.parameters.into()
        };
        let lacks_types = std::mem::take(&mut self.lacks_types);
        match rest.get(count.div_ceil(8)..) {
            _ if count == 0 => Ok(None),
            Some([0, after @ ..]) if lacks_types => {
                let types = self.types.as_ref().filter(|it| it.count == count).ok_or(TYPES_LOST)?;
                Ok(Some((payload.len() - after.len() - 1, &types.bytes)))
            }
            Some([0, ..]) => Ok(None),
            Some([_, types @ ..]) => {
                self.note_types(types, count, has_names);
                Ok(None)
            }
            _ if lacks_types => Err(TYPES_LOST),
            _ => {
                self.types = None;
                Ok(None)
            }
        }
    }

    fn note_types(&mut self, bytes: &[u8], count: usize, has_names: bool) {
        let mut rest = bytes;
        let read = (0..count).try_for_each(|_| {
            rest = rest.get(2..)?;
            let name = if has_names { take_length(&mut rest)? } else { 0 };
            rest.get(name..).map(|after| rest = after)
        });
        let bytes = &bytes[..bytes.len() - rest.len()];
        if read.is_none() || self.types.as_ref().is_none_or(|known| known.bytes != bytes) {
            self.types = read.map(|()| Types { count, bytes: bytes.to_vec() });
        }
    }
}

/// Takes a length-encoded integer of at most 16 bits.
fn take_length(rest: &mut &[u8]) -> Option<usize> {
    let (length, after) = match *rest {
        [length @ ..=0xfa, after @ ..] => (u16::from(*length), after),
        [0xfc, low, high, after @ ..] => (u16::from_le_bytes([*low, *high]), after),
        _ => return None,
    };
    *rest = after;
    Some(length.into())
}

/// The open statements, by the ids that the client knows.
#[derive(Debug, Default)]
pub(super) struct Statements {
    capabilities: u32,
    pub(super) open: BTreeMap<u32, Statement>,
    last: Option<u32>,
    /// The bytes of their texts and types.
    size: usize,
    /// The ids that the client knows may differ from the server's.
    pub(super) are_renumbered: bool,
}

impl Statements {
    pub(super) fn new(capabilities: u32) -> Self {
        Self { capabilities, ..Self::default() }
    }

    pub(super) const fn capabilities(&self) -> u32 {
        self.capabilities
    }

    /// The id under which the client is to know the statement of this response.
    pub(super) fn id_for(&mut self, response: &Response) -> Result<u32, &'static str> {
        let mut ids = (response.id..LAST).chain(1..response.id);
        self.last = ids.find(|id| !self.open.contains_key(id));
        self.last
            .filter(|_| self.open.len() < MAX_FOLLOWED)
            .ok_or("it has too many prepared statements")
    }

    /// Adds the statement whose response has passed.
    pub(super) fn add(&mut self, text: Option<Bytes>, response: &Response) {
        let Some(shown) = self.last else { return };
        let fits = |text: &Bytes| {
            self.open.len() < MAX_CARRIED && self.size + text.len() <= MAX_STATE_BYTES
        };
        let statement = Statement {
            id: response.id,
            text: text.filter(fits),
            parameters: response.parameters,
            digest: response.digest.finish(),
            types: None,
            lacks_types: false,
            is_in_use: false,
        };
        self.size += statement.size();
        self.open.insert(shown, statement);
    }

    /// The server has refused to prepare a statement.
    pub(super) const fn refused(&mut self) {
        self.last = None;
    }

    pub(super) fn close_all(&mut self) {
        (self.open, self.last, self.size) = Default::default();
    }

    /// The session has changed in a way that could give their texts another meaning.
    pub(super) fn outdate(&mut self) {
        for statement in self.open.values_mut() {
            self.size -= statement.text.take().map_or(0, |text| text.len());
        }
    }

    /// Why they cannot be prepared again now, if so.
    pub(super) fn obstacle(&self) -> Option<&'static str> {
        self.open.values().find_map(|statement| match statement {
            Statement { text: None, .. } => {
                Some("it has a prepared statement that cannot be prepared again")
            }
            Statement { is_in_use: true, .. } => Some("it has an open cursor or unsent parameters"),
            _ => None,
        })
    }

    fn shown(&self, payload: &[u8]) -> Option<u32> {
        let id = u32::from_le_bytes(*payload.get(1..)?.first_chunk()?);
        if id == LAST { self.last } else { Some(id) }
    }

    /// The text of the statement that a command names.
    pub(super) fn text(&self, payload: &[u8]) -> Option<Bytes> {
        self.open.get(&self.shown(payload)?)?.text.clone()
    }

    /// Follows a command that names a statement. Returns how many bytes at its start are to be replaced, and by what.
    pub(super) fn command(
        &mut self,
        payload: &[u8],
    ) -> Result<Option<(usize, Vec<u8>)>, &'static str> {
        let Some(&[command, ..]) = payload.first_chunk::<5>() else { return Ok(None) };
        let start = |id: u32| [&[command], &id.to_le_bytes()[..]].concat();
        let shown = self.shown(payload).unwrap_or(UNKNOWN);
        let Some(statement) = self.open.get_mut(&shown) else {
            return Ok(self.are_renumbered.then(|| (5, start(UNKNOWN))));
        };
        let (id, size) = (statement.id, statement.size());
        let mut replacement = self.are_renumbered.then(|| (5, start(id)));
        match command {
            COM_STMT_EXECUTE => {
                if let Some((at, types)) = statement.execute(payload, self.capabilities)? {
                    replacement =
                        Some((at + 1, [&start(id), &payload[5..at], &[1], types].concat()));
                }
            }
            COM_STMT_BULK_EXECUTE if payload.get(5).is_some_and(|it| it & BULK_HAS_TYPES != 0) => {
                let types = payload.get(7..).unwrap_or_default();
                statement.note_types(types, statement.parameters.into(), false);
                statement.lacks_types = false;
            }
            COM_STMT_BULK_EXECUTE if statement.lacks_types => return Err(TYPES_LOST),
            COM_STMT_SEND_LONG_DATA => statement.is_in_use = true,
            COM_STMT_RESET => statement.is_in_use = false,
            _ => {}
        }
        self.size -= size;
        if self.size + statement.size() > MAX_STATE_BYTES {
            (statement.text, statement.types) = (None, None);
        }
        if command == COM_STMT_CLOSE {
            self.open.remove(&shown);
            self.last.take_if(|last| *last == shown);
        } else {
            self.size += statement.size();
        }
        Ok(replacement)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response(id: u8, parameters: u8) -> Response {
        Response::begin(&[0, id, 0, 0, 0, 0, 0, parameters, 0], 0).expect("a response")
    }

    fn prepare(statements: &mut Statements, id: u8) -> u32 {
        let shown = statements.id_for(&response(id, 1)).expect("an id");
        statements.add(Some(Bytes::from_static(b"do ?")), &response(id, 1));
        shown
    }

    fn execute(id: u8, flags: u8, parameters: &[u8]) -> Vec<u8> {
        [&[COM_STMT_EXECUTE, id, 0, 0, 0, flags, 1, 0, 0, 0], parameters].concat()
    }

    /// The command as the server gets it.
    fn sent(statements: &mut Statements, command: &[u8]) -> Result<Vec<u8>, &'static str> {
        let (length, start) = statements.command(command)?.unwrap_or_default();
        Ok([&start, &command[length..]].concat())
    }

    fn resume(statements: &mut Statements, id: u8) {
        statements.are_renumbered = true;
        assert!(statements.open.values_mut().all(|it| it.prepared_again(&response(id, 1))));
    }

    #[test]
    fn a_new_server_gets_its_own_id_and_the_types_once() {
        let cases: [(u32, &[u8], &[u8]); 2] = [
            (0, b"\0\x01\x01\0*", b"\0\0*"),
            (QUERY_ATTRIBUTES, b"\x01\0\x01\x01\0\x01n*", b"\x01\0\0*"),
        ];
        for (capabilities, typed, untyped) in cases {
            let mut statements = Statements::new(capabilities);
            prepare(&mut statements, 7);
            assert_eq!(statements.command(&execute(7, 0, typed)), Ok(None));
            resume(&mut statements, 1);
            assert_eq!(sent(&mut statements, &execute(7, 0, untyped)), Ok(execute(1, 0, typed)));
            assert_eq!(sent(&mut statements, &execute(7, 0, untyped)), Ok(execute(1, 0, untyped)));
            assert_eq!(
                sent(&mut statements, &execute(1, 0, typed)),
                Ok(execute(0, 0, typed)),
                "not the client's"
            );
            assert_eq!(prepare(&mut statements, 7), 8, "7 is taken");
            assert_eq!(
                sent(&mut statements, b"\x19\xff\xff\xff\xff"),
                Ok(b"\x19\x07\0\0\0".to_vec())
            );
            assert_eq!(sent(&mut statements, b"\x19\x07\0\0\0"), Ok(b"\x19\x01\0\0\0".to_vec()));
            assert_eq!((statements.open.len(), statements.size), (0, 0));
        }
    }

    #[test]
    fn what_a_new_server_could_not_be_told_is_an_obstacle() {
        let mut statements = Statements::default();
        prepare(&mut statements, 1);
        for command in [execute(1, 1, b"\x01\0"), b"\x18\x01\0\0\0\0\0data".to_vec()] {
            statements.command(&command).expect("passes");
            assert!(statements.obstacle().is_some());
            statements.command(b"\x1a\x01\0\0\0").expect("passes");
            assert_eq!(statements.obstacle(), None);
        }
        assert!(!statements.open.values_mut().all(|it| it.prepared_again(&response(1, 2))));
        assert_eq!(statements.command(&execute(1, 0, b"\0\0*")), Err(TYPES_LOST));
        statements.outdate();
        assert!(statements.obstacle().is_some());
    }
}
