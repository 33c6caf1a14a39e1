//! Asks the old server for the state of an idle session, recreates it on the new one, and checks
//! that the new server then reports the same.

use std::io;

use ring::digest::{Context, SHA256};

use super::follower::PostgresFollower;
use super::wire::{self, SYNC};
use crate::protocol::Side;
use crate::protocol::session::{MAX_STATE_BYTES, obstacle};
use crate::upstream::connection::UpstreamIo;

const MAX_STATEMENTS: usize = 2048;

/// Rows of a kind and three values: what ends the session, its prepared statements, and where the names of custom
/// settings may be found. Functions below 10000 are built in.
const OBJECTS: &str = "\
SELECT 'end', 'it has temporary objects', '', '' WHERE pg_catalog.pg_my_temp_schema() <> 0 AND EXISTS (
  SELECT FROM pg_catalog.pg_depend WHERE refobjid = pg_catalog.pg_my_temp_schema()
  AND refclassid = 'pg_catalog.pg_namespace'::pg_catalog.regclass)
UNION ALL SELECT 'end', 'it holds an advisory lock', '', '' FROM pg_catalog.pg_lock_status()
  WHERE locktype = 'advisory' AND pid = pg_catalog.pg_backend_pid()
UNION ALL SELECT 'end', 'it has a cursor WITH HOLD', '', '' FROM pg_catalog.pg_cursors WHERE is_holdable
UNION ALL SELECT 'end', 'it listens for notifications', '', '' FROM pg_catalog.pg_listening_channels()
UNION ALL SELECT 'end', 'it used PREPARE', '', '' FROM pg_catalog.pg_prepared_statements WHERE from_sql
UNION ALL SELECT 'statement', name, statement, parameter_types::pg_catalog.oid[]::pg_catalog.text
  FROM pg_catalog.pg_prepared_statements
UNION ALL SELECT 'name', name, '', '' FROM pg_catalog.pg_settings WHERE source = 'session'
UNION ALL SELECT 'source', pg_catalog.array_to_string(part, ''), '', '' FROM pg_catalog.pg_proc,
  pg_catalog.regexp_matches(CASE WHEN prosrc = '' THEN pg_catalog.pg_get_functiondef(oid) ELSE prosrc END,
  '(?:set_config|(?:[[:alpha:]]+ )?[[:<:]]set[[:space:]]+(?:session[[:space:]]+)?[[:alnum:]_\"]+[.])[^;]*', 'gi') AS part
  WHERE oid >= 10000
  AND pronamespace NOT IN ('pg_catalog'::pg_catalog.regnamespace, 'information_schema'::pg_catalog.regnamespace)";

/// Rows of a rank, a name and a value. Ranks 1 to 4 are set in that order, the role last because it may drop
/// privileges. Rank 0 comes from the server's or the role's defaults, and must not have changed.
const SETTINGS: &str = "\
SELECT CASE WHEN source <> 'session' THEN 0 WHEN name = 'client_encoding' THEN 1 ELSE 2 END, name, setting
  FROM pg_catalog.pg_settings WHERE name NOT LIKE '%.%'
  AND name NOT IN ('transaction_isolation', 'transaction_read_only', 'transaction_deferrable')
  AND (source IN ('session', 'client', 'user', 'database', 'database user', 'global') OR name IN (
  'client_encoding', 'DateStyle', 'IntervalStyle', 'TimeZone', 'search_path', 'standard_conforming_strings',
  'default_transaction_isolation', 'default_transaction_read_only'))
UNION ALL SELECT 0, 'version', (pg_catalog.current_setting('server_version_num')::int / 10000)::pg_catalog.text
UNION ALL SELECT 3, 'session_authorization', pg_catalog.current_setting('session_authorization')
UNION ALL SELECT 4, 'role', pg_catalog.current_setting('role')
UNION ALL SELECT 2, name, pg_catalog.current_setting(name, true)
  FROM pg_catalog.unnest(ARRAY[NAMES]::pg_catalog.text[]) AS name
  WHERE pg_catalog.current_setting(name, true) IS NOT NULL";

type Row = Vec<Vec<u8>>;

/// What is kept of a suspended session.
#[derive(Debug, Default)]
pub(super) struct State {
    /// [`SETTINGS`] with the session's custom names, and its sorted result.
    settings_query: Vec<u8>,
    settings: Vec<Row>,
    /// `Parse` and `Describe` messages, and the digest of the descriptions.
    statements: Vec<u8>,
    descriptions: Vec<u8>,
    unnamed: Option<(Vec<u8>, Vec<u8>)>,
}

/// What a server sent up to its next `ReadyForQuery`.
struct Reply {
    rows: Vec<Row>,
    /// A digest of the descriptions of statements.
    descriptions: Vec<u8>,
    error: Option<String>,
}

impl Reply {
    /// Takes the rows' size off `budget`.
    async fn read(server: &mut Side<UpstreamIo>, budget: &mut usize) -> io::Result<Self> {
        let (mut rows, mut digest, mut error) = (Vec::new(), Context::new(&SHA256), None);
        loop {
            let (kind, said) = server.next(wire::whole).await?;
            match (kind, &said[5..]) {
                (b'D', body) => {
                    *budget = budget.checked_sub(said.len()).ok_or_else(too_large)?;
                    rows.push(wire::columns(body).ok_or_else(|| obstacle("malformed row"))?);
                }
                (b't' | b'T' | b'n', _) => digest.update(&said),
                (b'E', body) => error = Some(wire::error_code(body)),
                (b'Z', b"I") => {
                    let descriptions = digest.finish().as_ref().to_vec();
                    return Ok(Self { rows, descriptions, error });
                }
                (b'Z', _) => return Err(obstacle("it is in a transaction")),
                _ => {}
            }
        }
    }

    fn checked(mut self, action: &str) -> io::Result<Self> {
        self.rows.sort();
        match &self.error {
            Some(code) => Err(obstacle(format!("{action} failed (SQLSTATE {code})"))),
            None => Ok(self),
        }
    }
}

fn too_large() -> io::Error {
    obstacle("its state is too large")
}

/// Reads an array of object ids, such as `{23,25}`.
fn types(text: &[u8]) -> Option<Vec<u32>> {
    let list = std::str::from_utf8(text).ok()?.strip_prefix('{')?.strip_suffix('}')?;
    list.split_terminator(',').map(|oid| oid.parse().ok()).collect()
}

impl State {
    /// Destroys the session's unnamed statement. An error says why the session cannot be carried.
    pub(super) async fn read(
        server: &mut Side<UpstreamIo>,
        follower: &PostgresFollower,
    ) -> io::Result<Self> {
        if follower.is_unnamed_too_long {
            return Err(too_large());
        }
        let (mut state, mut budget) = (Self::default(), MAX_STATE_BYTES);
        let unnamed = if follower.unnamed.is_empty() { Vec::new() } else { wire::describe(b"") };
        server.say(&[&unnamed, SYNC, &wire::query(OBJECTS)].concat()).await?;
        let described = Reply::read(server, &mut budget).await?;
        // If the old server cannot use the statement, the client gets an error for it on either.
        if !unnamed.is_empty() && described.error.is_none() {
            state.unnamed =
                Some(([&follower.unnamed[..], &unnamed].concat(), described.descriptions));
        }
        let objects = Reply::read(server, &mut budget).await?.checked("reading its state")?;
        let (mut custom, mut describe, mut count) = (follower.settings.clone(), Vec::new(), 0);
        for row in &objects.rows {
            let [kind, first, second, third] = &row[..] else {
                return Err(obstacle("malformed row"));
            };
            match &kind[..] {
                b"statement" => {
                    let types = types(third).ok_or_else(|| obstacle("malformed row"))?;
                    state.statements.extend(wire::parse(first, second, &types));
                    describe.extend(wire::describe(first));
                    count += 1;
                }
                b"name" => custom.add(first),
                b"source" => custom.scan(first),
                _ => return Err(obstacle(first.escape_ascii().to_string())),
            }
        }
        if let Some(reason) = custom.obstacle {
            return Err(obstacle(reason));
        }
        if count > MAX_STATEMENTS {
            return Err(too_large());
        }
        let names: Vec<_> = custom.names.iter().map(|name| format!("'{name}'")).collect();
        state.settings_query = wire::query(&SETTINGS.replace("NAMES", &names.join(",")));
        server.say(&[&state.settings_query, &describe[..], SYNC].concat()).await?;
        state.settings =
            Reply::read(server, &mut budget).await?.checked("reading its settings")?.rows;
        // This fails if a table has changed under a statement, of which the client has to hear.
        let described =
            Reply::read(server, &mut budget).await?.checked("describing its statements")?;
        state.descriptions = described.descriptions;
        state.statements.extend(describe);
        Ok(state)
    }

    pub(super) async fn restore(self, server: &mut Side<UpstreamIo>) -> io::Result<()> {
        let mut requests = wire::parse(b"", b"SELECT pg_catalog.set_config($1, $2, false)", &[]);
        for row in &self.settings {
            match &row[..] {
                [rank, name, value] if rank != b"0" => requests.extend(wire::execute(name, value)),
                _ => {}
            }
        }
        let (unnamed, unnamed_description) = self.unnamed.unzip();
        let unnamed = unnamed.unwrap_or_default();
        requests
            .extend([SYNC, &self.settings_query, &self.statements, SYNC, &unnamed, SYNC].concat());
        server.say(&requests).await?;
        let mut budget = 2 * MAX_STATE_BYTES;
        Reply::read(server, &mut budget).await?.checked("restoring its settings")?;
        let settings = Reply::read(server, &mut budget).await?.checked("reading its settings")?;
        if settings.rows != self.settings {
            return Err(obstacle("its settings differ on the new server"));
        }
        for expected in [Some(self.descriptions), unnamed_description] {
            let reply =
                Reply::read(server, &mut budget).await?.checked("preparing its statements")?;
            if expected.is_some_and(|expected| expected != reply.descriptions) {
                return Err(obstacle("its statements have different types on the new server"));
            }
        }
        Ok(())
    }
}
