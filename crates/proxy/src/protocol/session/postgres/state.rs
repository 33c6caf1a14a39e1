//! Asks the old server for the state of an idle session, recreates it on the new one, and checks
//! that the new server then reports the same.

use std::io;

use super::dialogue::{Dialogue, Row, too_large};
use super::follower::{Cursor, PostgresFollower};
use super::stale::{PLACEHOLDER, Stale, StaleStatements};
use super::wire::{self, OWN, SYNC};
use crate::protocol::session::{MAX_STATE_BYTES, Saved, obstacle};

const MAX_STATEMENTS: usize = 2048;

/// Rows of a kind and three values: what ends or delays the session, what it listens to, its prepared statements, and
/// where the names of custom settings may be found. Functions below 10000 are built in, and function 2078 is `set_config`.
const OBJECTS: &str = "\
SELECT 'end', 'it has temporary objects', '', '' WHERE pg_catalog.pg_my_temp_schema() <> 0 AND EXISTS (
  SELECT FROM pg_catalog.pg_depend WHERE refobjid = pg_catalog.pg_my_temp_schema()
  AND refclassid = 'pg_catalog.pg_namespace'::pg_catalog.regclass)
UNION ALL SELECT 'lock', 'it holds an advisory lock', '', '' FROM pg_catalog.pg_lock_status()
  WHERE locktype = 'advisory' AND pid = pg_catalog.pg_backend_pid()
UNION ALL SELECT 'cursor', '', '', '' FROM pg_catalog.pg_cursors WHERE is_holdable
UNION ALL SELECT 'channel', pg_catalog.quote_ident(name), '', '' FROM pg_catalog.pg_listening_channels() AS name
UNION ALL SELECT CASE WHEN from_sql THEN 'end' ELSE 'statement' END, CASE WHEN from_sql THEN 'it used PREPARE' ELSE name END,
  statement, parameter_types::pg_catalog.oid[]::pg_catalog.text FROM pg_catalog.pg_prepared_statements
UNION ALL SELECT 'name', name, '', '' FROM pg_catalog.pg_settings WHERE source = 'session'
UNION ALL SELECT 'name', pg_catalog.split_part(pg_catalog.unnest(setconfig), '=', 1), '', ''
  FROM pg_catalog.pg_db_role_setting WHERE (setrole = 0 OR pg_catalog.pg_get_userbyid(setrole) = session_user)
  AND (setdatabase = 0 OR setdatabase IN (SELECT oid FROM pg_catalog.pg_database WHERE datname = pg_catalog.current_database()))
UNION ALL SELECT 'source', source, '', '' FROM (SELECT CASE WHEN prosrc = '' THEN pg_catalog.pg_get_functiondef(oid) ELSE prosrc END
  FROM pg_catalog.pg_proc WHERE oid >= 10000
  AND pronamespace NOT IN ('pg_catalog'::pg_catalog.regnamespace, 'information_schema'::pg_catalog.regnamespace)
  OFFSET 0) AS functions (source) WHERE source ILIKE '%set%' AND source ~*
  'set_config|[[:<:]]set[[:space:]]+(session[[:space:]]+|local[[:space:]]+)?([[:alnum:]_\"$]+[[:space:]]*[.]|\"[^[:alpha:]]|[''%{$/-])'
UNION ALL SELECT 'source', pg_catalog.pg_get_ruledef(oid), '', '' FROM (SELECT oid, ev_qual, ev_action
  FROM pg_catalog.pg_rewrite WHERE oid >= 16384 OR ev_class IN (SELECT oid FROM pg_catalog.pg_class WHERE oid BETWEEN 10000 AND 16383
  AND relnamespace NOT IN ('pg_catalog'::pg_catalog.regnamespace, 'information_schema'::pg_catalog.regnamespace))
  OFFSET 0) AS rules WHERE pg_catalog.concat(ev_qual, ev_action) LIKE '%:funcid 2078 %'
UNION ALL SELECT 'source', pg_catalog.pg_get_triggerdef(oid), '', '' FROM pg_catalog.pg_trigger
  WHERE tgqual::pg_catalog.text LIKE '%:funcid 2078 %'
UNION ALL SELECT 'source', pg_catalog.pg_get_expr(tree, relation), '', '' FROM (SELECT adbin, adrelid FROM pg_catalog.pg_attrdef
  UNION ALL SELECT conbin, conrelid FROM pg_catalog.pg_constraint UNION ALL SELECT polqual, polrelid FROM pg_catalog.pg_policy
  UNION ALL SELECT polwithcheck, polrelid FROM pg_catalog.pg_policy) AS expressions (tree, relation)
  WHERE tree::pg_catalog.text LIKE '%:funcid 2078 %'";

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

/// What is kept of a suspended session.
#[derive(Debug, Default)]
pub(super) struct State {
    /// [`SETTINGS`] with the session's custom names, and its sorted result.
    settings_query: Vec<u8>,
    settings: Vec<Row>,
    /// The `LISTEN` statements.
    listening: Vec<u8>,
    statements: Vec<Statement>,
    stale: StaleStatements,
}

/// A prepared statement that works.
#[derive(Debug, Default)]
struct Statement {
    name: Vec<u8>,
    text: Vec<u8>,
    types: Vec<u32>,
    /// A digest of its parameters and columns.
    description: Vec<u8>,
}

/// Reads an array of object ids, such as `{23,25}`.
fn types(text: &[u8]) -> Option<Vec<u32>> {
    let list = std::str::from_utf8(text).ok()?.strip_prefix('{')?.strip_suffix('}')?;
    list.split_terminator(',').map(|oid| oid.parse().ok()).collect()
}

impl Statement {
    /// The unnamed statement that this `Parse` has prepared.
    fn unnamed(parse: &[u8]) -> Option<Self> {
        let body = parse.get(6..)?;
        let (text, rest) = body.split_at(body.iter().position(|byte| *byte == 0)?);
        let types = rest.get(3..)?.as_chunks().0.iter().copied().map(u32::from_be_bytes).collect();
        Some(Self { text: text.to_vec(), types, ..Self::default() })
    }

    fn invalid(&self) -> Stale {
        Stale::Invalid { text: self.text.clone(), types: self.types.clone() }
    }
}

impl State {
    pub(super) const fn listens(&self) -> bool {
        !self.listening.is_empty()
    }

    /// Replaces the state with the server's. It knows the channels even if the session cannot be carried.
    pub(super) async fn read(
        &mut self,
        dialogue: &mut Dialogue<'_>,
        follower: &mut PostgresFollower,
    ) -> io::Result<Saved> {
        let objects = dialogue.ask(&wire::run(OBJECTS, &[&[]])).await?;
        if !objects.is_interrupted() {
            (*self, follower.cursor, follower.follow_ups.holds_lock) = Default::default();
        }
        let (mut custom, mut statements, mut reason) =
            (follower.settings.clone(), Vec::new(), None);
        for row in objects.rows("reading its state")? {
            let [kind, first, text, third] =
                <[_; 4]>::try_from(row).or(Err(io::ErrorKind::InvalidData))?;
            follower.follow_ups.holds_lock |= kind == b"lock";
            match &kind[..] {
                b"statement" if first == OWN => {}
                b"statement" => {
                    let types = types(&third).ok_or(io::ErrorKind::InvalidData)?;
                    statements.push(Statement { name: first, text, types, ..Statement::default() });
                }
                b"channel" => self.listening.extend([b"LISTEN ", &first[..], b";"].concat()),
                b"cursor" => follower.cursor = Cursor::Open,
                b"name" => custom.add(&first),
                b"source" => custom.scan_definition(&first),
                _ => reason = Some(first.escape_ascii().to_string()),
            }
        }
        if follower.cursor == Cursor::Open {
            return Ok(Saved::NotYet);
        }
        if let Some(reason) = reason.as_deref().or(custom.hindrance()) {
            return Err(obstacle(reason));
        }
        let names: Vec<_> = custom.names().iter().map(|name| format!("'{name}'")).collect();
        let settings_query = wire::run(&SETTINGS.replace("NAMES", &names.join(",")), &[&[]]);
        let settings = dialogue.ask(&settings_query).await?.rows("reading its settings")?;
        statements.extend(Statement::unnamed(&follower.unnamed));
        let size = |statement: &Statement| match follower.stale.get(&statement.name) {
            Some(Stale::Invalid { text, .. }) => text.len(),
            _ => statement.name.len() + statement.text.len() + 4 * statement.types.len(),
        };
        let sizes = statements.iter().map(size).chain(settings.iter().flatten().map(Vec::len));
        if statements.len() > MAX_STATEMENTS
            || sizes.sum::<usize>() + self.listening.len() > MAX_STATE_BYTES
        {
            return Err(too_large());
        }
        (self.settings_query, self.settings) = (settings_query, settings);
        if follower.is_unnamed_too_long {
            self.stale.insert(Vec::new(), Stale::Lost);
        }
        self.describe(dialogue, statements, &follower.stale).await.map(|()| Saved::Done)
    }

    /// Sorts the session's statements into those that work and those that are stale.
    async fn describe(
        &mut self,
        dialogue: &mut Dialogue<'_>,
        statements: Vec<Statement>,
        known: &StaleStatements,
    ) -> io::Result<()> {
        // Describing a statement locks its tables, and whoever holds them may be waiting for this client.
        let limit = wire::run("SELECT pg_catalog.set_config('lock_timeout', '10ms', true)", &[&[]]);
        let limit = limit.strip_suffix(SYNC).unwrap_or_default();
        let requests: Vec<_> =
            statements.iter().map(|it| [limit, &wire::describe(&it.name), SYNC].concat()).collect();
        for (statement, reply) in statements.into_iter().zip(dialogue.ask_each(&requests).await?) {
            let stale = match (known.get(&statement.name), reply.error.as_deref()) {
                (Some(stale), _) => stale.clone(),
                _ if reply.is_interrupted() => return Err(io::ErrorKind::Interrupted.into()),
                (_, None) => {
                    self.statements.push(Statement { description: reply.description, ..statement });
                    continue;
                }
                // The server has refused or closed the unnamed statement.
                (_, Some("26000")) => continue,
                (_, Some("0A000")) => Stale::Changed,
                _ => statement.invalid(),
            };
            self.stale.insert(statement.name, stale);
        }
        Ok(())
    }

    /// Returns the statements that are stale on the new server.
    pub(super) async fn restore(&self, dialogue: &mut Dialogue<'_>) -> io::Result<StaleStatements> {
        let settable: Vec<_> = self
            .settings
            .iter()
            .filter_map(|row| row.split_first())
            .filter(|(rank, _)| *rank != b"0")
            .map(|(_, setting)| setting)
            .collect();
        let set =
            wire::run("SELECT pg_catalog.length(pg_catalog.set_config($1, $2, false))", &settable);
        dialogue
            .ask(&[&set[..], &self.settings_query].concat())
            .await?
            .rows("restoring its settings")?;
        if dialogue.reply().await?.rows("reading its settings")? != self.settings {
            return Err(obstacle("its settings differ on the new server"));
        }
        if self.listens() {
            dialogue.ask(&wire::query(&self.listening)).await?.rows("listening again")?;
        }
        let prepare = |Statement { name, text, types, .. }: &Statement| {
            [&wire::parse(name, text, types), &wire::describe(name), SYNC].concat()
        };
        let requests: Vec<_> = self.statements.iter().map(prepare).collect();
        let (mut stale, mut unprepared) = (self.stale.clone(), Vec::from_iter(self.stale.keys()));
        for (statement, reply) in self.statements.iter().zip(dialogue.ask_each(&requests).await?) {
            if reply.is_interrupted() {
                return Err(io::ErrorKind::Interrupted.into());
            } else if reply.error.is_some() {
                stale.insert(statement.name.clone(), statement.invalid());
                unprepared.push(&statement.name);
            } else if reply.description != statement.description {
                stale.insert(statement.name.clone(), Stale::Changed);
            }
        }
        let placeholders: Vec<_> =
            unprepared.iter().flat_map(|name| wire::parse(name, PLACEHOLDER, &[])).collect();
        if !placeholders.is_empty() {
            dialogue
                .ask(&[&placeholders, SYNC].concat())
                .await?
                .rows("preparing its statements")?;
        }
        Ok(stale)
    }
}
