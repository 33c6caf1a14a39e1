//! Asks the old server for the state of an idle session, recreates it on the new one, and
//! checks that the new server then reports the same.

use std::io;

use data_encoding::HEXLOWER;

use super::statements::QUERY_ATTRIBUTES;
use crate::codec::mysql::{self, framed, packet};
use crate::protocol::Side;
use crate::protocol::session::{MAX_STATE_BYTES, obstacle};
use crate::tunnel::drain::mysql::Mysql;
use crate::tunnel::drain::tracker::Tracker as _;
use crate::tunnel::drain::{Speaker, Turn};
use crate::upstream::connection::UpstreamIo;

/// One row, which is null or says why the session ends. The counters include what stored routines did.
const OBSTACLE: &str = "\
SELECT CAST(CASE WHEN @@in_transaction THEN 'it is in a transaction'
WHEN EXISTS (SELECT 1 FROM information_schema.USER_VARIABLES WHERE VARIABLE_VALUE IS NOT NULL)
  THEN 'it has user variables'
WHEN EXISTS (SELECT 1 FROM information_schema.SESSION_STATUS WHERE VARIABLE_VALUE <> '0' AND VARIABLE_NAME IN (
  'COM_CREATE_TEMPORARY_TABLE', 'COM_CREATE_SEQUENCE', 'COM_LOCK_TABLES', 'COM_FLUSH', 'COM_BACKUP', 'COM_BACKUP_LOCK',
  'COM_PREPARE_SQL', 'COM_HA_OPEN', 'COM_XA_START'))
  THEN 'it has used temporary tables, table locks, PREPARE, HANDLER or XA' END AS BINARY) LIMIT 1";

/// Rows of a name, a value and a type. Binary, so that the session's character set does not change them.
const VARIABLES: &str = "\
SELECT CAST(VARIABLE_NAME AS BINARY), CAST(SESSION_VALUE AS BINARY), CAST(VARIABLE_TYPE AS BINARY)
FROM information_schema.SYSTEM_VARIABLES WHERE VARIABLE_SCOPE <> 'GLOBAL' AND READ_ONLY = 'NO'
AND VARIABLE_NAME NOT IN ('TIMESTAMP', 'PSEUDO_THREAD_ID', 'RAND_SEED1', 'RAND_SEED2', 'IDENTITY',
  'CHARACTER_SET_DATABASE', 'COLLATION_DATABASE', 'MAX_ALLOWED_PACKET', 'NET_BUFFER_LENGTH', 'MAX_USER_CONNECTIONS')
LIMIT 10000";

/// One row: the database, the role and the account.
const IDENTITY: &str = "\
SELECT CAST(DATABASE() AS BINARY), CAST(CURRENT_ROLE() AS BINARY), CAST(CURRENT_USER() AS BINARY) LIMIT 1";

/// MySQL's forms of these. It does not count temporary tables separately, and a procedure may set user variables.
const MYSQL_COUNTERS: &str = "\
SHOW SESSION STATUS WHERE Variable_name IN ('Com_create_table', 'Com_call_procedure', 'Com_lock_tables',
  'Com_lock_instance', 'Com_flush', 'Com_prepare_sql', 'Com_ha_open', 'Com_xa_start') AND Value <> '0'";

/// It includes the global variables. MySQL does not tell scope or type.
const MYSQL_VARIABLES: &str = "\
SELECT CAST(UPPER(VARIABLE_NAME) AS BINARY), CAST(VARIABLE_VALUE AS BINARY), NULL
FROM performance_schema.session_variables
WHERE VARIABLE_NAME NOT IN ('timestamp', 'pseudo_thread_id', 'rand_seed1', 'rand_seed2', 'identity', 'statement_id',
  'character_set_database', 'collation_database', 'warning_count', 'error_count')
LIMIT 10000";

/// It is the same in two statements only after `SET timestamp`.
const NOW: &str = "SELECT CAST(NOW(6) AS BINARY) LIMIT 1";

/// A server does not list named locks, but counts them when it releases them. One row if there were any.
const RELEASE_LOCKS: &str =
    "SELECT 1 FROM (SELECT RELEASE_ALL_LOCKS() AS n LIMIT 1) AS locks WHERE n > 0 LIMIT 1";

/// One row if the account sees a table that a restart empties.
const MEMORY_TABLES: &str = "\
SELECT 1 FROM information_schema.TABLES WHERE ENGINE = 'MEMORY' AND TABLE_TYPE = 'BASE TABLE'
AND TABLE_SCHEMA NOT IN ('information_schema', 'performance_schema', 'mysql', 'sys') LIMIT 1";

/// Errors that say that the session's own limit has stopped a query.
const INTERRUPTED: [u16; 4] = [1205, 1317, 1969, 3024];
/// Errors that say that a session cannot have set a variable.
const NOT_SETTABLE: [u16; 3] = [1229, 1238, 1621];

/// Whose server it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Dialect {
    MariaDb,
    Mysql,
}

impl Dialect {
    pub(super) fn of(version: &str) -> Self {
        if version.contains("MariaDB") { Self::MariaDb } else { Self::Mysql }
    }
}

/// A server that a session is logged in to.
pub(super) struct Server<'a> {
    side: &'a mut Side<UpstreamIo>,
    dialect: Dialect,
    /// What comes before the text of a query.
    query_prefix: &'static [u8],
}

impl<'a> Server<'a> {
    pub(super) const fn new(
        side: &'a mut Side<UpstreamIo>,
        dialect: Dialect,
        capabilities: u32,
    ) -> Self {
        let has_attributes = capabilities & QUERY_ATTRIBUTES != 0;
        Self { side, dialect, query_prefix: if has_attributes { b"\x03\0\x01" } else { b"\x03" } }
    }
}

type Row = Vec<Option<Vec<u8>>>;

/// What is kept of a suspended session.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct State {
    /// Sorted by name, which puts a character set before its collation.
    variables: Vec<Row>,
    identity: Vec<Row>,
}

/// The columns of a row in the text protocol.
pub(super) fn columns(mut row: &[u8]) -> Option<Row> {
    let mut columns = Vec::new();
    loop {
        let (length, rest) = match row {
            [] => return Some(columns),
            [0xfb, rest @ ..] => (None, rest),
            [length @ ..=0xfa, rest @ ..] => (Some(usize::from(*length)), rest),
            [0xfc, low, high, rest @ ..] => (Some(u16::from_le_bytes([*low, *high]).into()), rest),
            _ => return None,
        };
        let (value, rest) = rest.split_at_checked(length.unwrap_or(0))?;
        columns.push(length.map(|_| value.to_vec()));
        row = rest;
    }
}

/// Runs a statement and returns its rows, sorted.
async fn query(server: &mut Server<'_>, text: &[u8]) -> io::Result<Vec<Row>> {
    Ok(attempt(server, text).await?.map_err(failed)?.0)
}

/// The session is about to end in any case.
pub(super) async fn release_locks(server: &mut Server<'_>) -> io::Result<()> {
    let locks = query(server, RELEASE_LOCKS.as_bytes()).await?;
    if locks.is_empty() { Ok(()) } else { Err(obstacle("it holds a named lock")) }
}

pub(super) async fn has_memory_tables(server: &mut Server<'_>) -> io::Result<bool> {
    Ok(!query(server, MEMORY_TABLES.as_bytes()).await?.is_empty())
}

fn failed(code: u16) -> io::Error {
    if INTERRUPTED.contains(&code) {
        return io::ErrorKind::Interrupted.into();
    }
    obstacle(format!("reading or setting its state failed (error {code})"))
}

/// The same with whether a transaction is open afterwards, or else the code of the server's error.
pub(super) async fn attempt(
    server: &mut Server<'_>,
    text: &[u8],
) -> io::Result<Result<(Vec<Row>, bool), u16>> {
    let malformed = || io::Error::new(io::ErrorKind::InvalidData, "malformed result");
    let (request, mut tracker) =
        (packet(0, &[server.query_prefix, text].concat()), Mysql::default());
    tracker.hear(Speaker::Client, &request).map_err(|_lost| malformed())?;
    server.side.say(&request).await?;
    let (mut rows, mut definitions, mut size) = (Vec::new(), None, 0);
    while tracker.turn() == Turn::Running {
        let (_, said) = server.side.next(framed).await?;
        tracker.hear(Speaker::Service, &said).map_err(|_lost| malformed())?;
        size += said.len();
        match (&said[4..], &mut definitions) {
            _ if size > MAX_STATE_BYTES => {}
            // A progress report, or the end of a list.
            ([0xff, 0xff, 0xff, ..] | [0xfe, ..], _) => {}
            (error @ [0xff, ..], _) => {
                return Ok(Err(mysql::refused(error).map_or(0, |(code, _)| code)));
            }
            (first, None) => definitions = first.first().copied(),
            (_, Some(left @ 1..)) => *left -= 1,
            (row, Some(0)) => rows.push(columns(row).ok_or_else(malformed)?),
        }
    }
    if size > MAX_STATE_BYTES {
        return Err(obstacle("its state is too large"));
    }
    rows.sort();
    Ok(Ok((rows, tracker.turn() == Turn::Open)))
}

fn quoted(name: &[u8]) -> Vec<u8> {
    let parts: Vec<_> = name.split(|byte| *byte == b'`').collect();
    [b"`", &parts.join(&b"``"[..])[..], b"`"].concat()
}

/// The assignment that gives a variable this value.
fn assignment(row: &Row) -> Option<String> {
    let [Some(name), value, kind] = &row[..] else { return None };
    let name = std::str::from_utf8(name).ok()?;
    let is_number =
        |value: &[u8]| value.iter().all(|byte| matches!(byte, b'0'..=b'9' | b'.' | b'-'));
    let is_numeric = |kind: &[u8]| kind == b"DOUBLE" || kind.windows(3).any(|part| part == b"INT");
    let value = match value.as_deref() {
        None => "NULL".to_owned(),
        Some(b"") if name == "CHARACTER_SET_RESULTS" => "NULL".to_owned(),
        Some(value)
            if kind.as_deref().map_or(!value.is_empty() && is_number(value), is_numeric) =>
        {
            String::from_utf8(value.to_vec()).ok().filter(|_| is_number(value))?
        }
        Some(value) => format!("_utf8mb4 X'{}'", HEXLOWER.encode(value)),
    };
    let is_name = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
    is_name.then(|| format!("@@SESSION.{name} = {value}"))
}

impl State {
    /// An error says why the session cannot be carried.
    pub(super) async fn read(server: &mut Server<'_>) -> io::Result<Self> {
        let began = query(server, NOW.as_bytes()).await?;
        match server.dialect {
            Dialect::MariaDb => match query(server, OBSTACLE.as_bytes()).await?.concat().as_slice()
            {
                [None] => {}
                [Some(reason)] => return Err(obstacle(reason.escape_ascii().to_string())),
                _ => return Err(obstacle("malformed result")),
            },
            Dialect::Mysql => {
                if attempt(server, b"DO 0").await?.map_err(failed)?.1 {
                    return Err(obstacle("it is in a transaction"));
                }
                if !query(server, MYSQL_COUNTERS.as_bytes()).await?.is_empty() {
                    return Err(obstacle(
                        "it has created a table, or used CALL, table locks, PREPARE, HANDLER or XA",
                    ));
                }
            }
        }
        if query(server, NOW.as_bytes()).await? == began {
            return Err(obstacle("it has set its timestamp"));
        }
        Self::current(server).await
    }

    async fn current(server: &mut Server<'_>) -> io::Result<Self> {
        let question = if server.dialect == Dialect::Mysql { MYSQL_VARIABLES } else { VARIABLES };
        let variables = query(server, question.as_bytes()).await?;
        if variables.is_empty() {
            return Err(obstacle("the server does not list its variables"));
        }
        Ok(Self { variables, identity: query(server, IDENTITY.as_bytes()).await? })
    }

    pub(super) async fn restore(&self, server: &mut Server<'_>) -> io::Result<()> {
        let fresh = Self::current(server).await?;
        if fresh == *self {
            return Ok(());
        }
        if let ([database, role, _], [fresh_database, fresh_role, _]) =
            (&self.identity.concat()[..], &fresh.identity.concat()[..])
        {
            // The role first: it may be what grants access to the database.
            if role != fresh_role {
                let role = match (role, server.dialect) {
                    (None, _) => b"NONE".to_vec(),
                    (Some(name), Dialect::MariaDb) => quoted(name),
                    (Some(quoted_names), Dialect::Mysql) => quoted_names.clone(),
                };
                query(server, &[b"SET ROLE ", &role[..]].concat()).await?;
            }
            if let Some(database) = database.as_ref().filter(|_| database != fresh_database) {
                query(server, &[b"USE ", &quoted(database)[..]].concat()).await?;
            }
        }
        let mut not_settable = Vec::new();
        for row in self.variables.iter().filter(|row| fresh.variables.binary_search(row).is_err()) {
            let assignment =
                assignment(row).ok_or_else(|| obstacle("a variable cannot be restored"))?;
            match attempt(server, format!("SET {assignment}").as_bytes()).await? {
                Ok(_) => {}
                Err(code) if NOT_SETTABLE.contains(&code) => not_settable.push(row),
                Err(code) => return Err(failed(code)),
            }
        }
        let restored = Self::current(server).await?;
        let is_restored =
            |row| restored.variables.binary_search(row).is_ok() || not_settable.contains(&row);
        if restored.identity != self.identity || !self.variables.iter().all(is_restored) {
            return Err(obstacle("its variables differ on the new server"));
        }
        Ok(())
    }
}
