//! `flocker conflict`, `quarantine`, `pending` and `repair`. All call the agent except `repair`,
//! which works on a state directory.

use std::fmt::Write as _;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use flocker_api::{
    ApiError, ConflictList, ErrorCode, MapReply, MapRequest, PendingList, QuarantineList, Settled,
};
use flocker_base::{Name, WallTime};

use super::{CHANGING, Context, MAY_GO_ON, NOTHING_CHANGED, READING, confirm, unless_interrupted};
use crate::help::conflicts;
use crate::output::{self, Ended};
use crate::render::values::{clean, time};
use crate::{LocalAgent, defaults};

#[derive(Debug, Subcommand)]
pub(crate) enum Conflict {
    /// List conflicting writes and duplicate names.
    #[command(visible_alias = "list", long_about = conflicts::CONFLICT_LS, after_long_help = conflicts::conflict_ls())]
    Ls,
    /// Resolve a conflicting field by choosing one of its values.
    #[command(long_about = conflicts::CONFLICT_SETTLE, after_long_help = conflicts::conflict_settle())]
    Settle(Settle),
    /// Rename a volume or service whose name was already taken.
    #[command(long_about = conflicts::CONFLICT_RENAME, after_long_help = conflicts::conflict_rename())]
    Rename(Rename),
}

#[derive(Debug, Args)]
pub(crate) struct Settle {
    /// The record, as shown by `flocker conflict ls`.
    #[arg(value_name = "RECORD")]
    record: String,
    /// The field.
    #[arg(value_name = "FIELD")]
    field: String,
    /// The value to keep, counted from 1; the first is the one in use.
    #[arg(long, value_name = "NUMBER", default_value_t = 1)]
    to: u32,
}

#[derive(Debug, Args)]
pub(crate) struct Rename {
    /// The record, such as `volume/pg-00000002`.
    #[arg(value_name = "RECORD")]
    record: String,
    /// The new name.
    #[arg(value_name = "NAME")]
    name: Name,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Quarantine {
    /// List quarantined records from a node that was offline for a long time.
    #[command(visible_alias = "list", long_about = conflicts::QUARANTINE_LS, after_long_help = conflicts::quarantine_ls())]
    Ls,
    /// Admit a record into the map on all nodes.
    #[command(long_about = conflicts::QUARANTINE_ADMIT, after_long_help = conflicts::quarantine_admit())]
    Admit(Chosen),
    /// Delete a record on all nodes, including the node it came from.
    #[command(long_about = conflicts::QUARANTINE_DROP, after_long_help = conflicts::quarantine_drop())]
    Drop(Dropped),
}

#[derive(Debug, Args)]
pub(crate) struct Chosen {
    /// The record, as shown by `flocker quarantine ls`.
    #[arg(value_name = "RECORD")]
    record: String,
}

#[derive(Debug, Args)]
pub(crate) struct Dropped {
    /// The record, as shown by `flocker quarantine ls`.
    #[arg(value_name = "RECORD")]
    record: String,
    /// Do not prompt for confirmation.
    #[arg(short, long)]
    yes: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Pending {
    /// List the edits queued on this node for a volume's master, and those it refused.
    #[command(visible_alias = "list", long_about = conflicts::PENDING_LS, after_long_help = conflicts::pending_ls())]
    Ls,
    /// Discard a queued or refused edit.
    #[command(long_about = conflicts::PENDING_DROP, after_long_help = conflicts::pending_drop())]
    Drop(PendingDrop),
}

#[derive(Debug, Args)]
pub(crate) struct PendingDrop {
    /// The edit's number, as shown by `flocker pending ls`.
    #[arg(value_name = "NUMBER")]
    number: u64,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Repair {
    /// Remove damaged records from a stopped node's placement map.
    #[command(long_about = conflicts::REPAIR_MAP, after_long_help = conflicts::repair_map())]
    Map(RepairArgs),
    /// Give a node that has lost its pool a new, empty one.
    #[command(long_about = conflicts::REPAIR_POOL, after_long_help = conflicts::repair_pool())]
    Pool(RepairArgs),
}

#[derive(Debug, Args)]
pub(crate) struct RepairArgs {
    /// The node's state directory [default: /var/lib/flocker, or ~/.local/state/flocker].
    #[arg(long, env = "FLOCKER_STATE_DIR", hide_env_values = true, value_name = "DIR")]
    state_dir: Option<PathBuf>,
    /// Do not prompt for confirmation.
    #[arg(short, long)]
    yes: bool,
}

async fn ask(context: &Context, request: MapRequest, changes: bool) -> Result<MapReply, ApiError> {
    let (usual, after) = if changes { (CHANGING, MAY_GO_ON) } else { (READING, NOTHING_CHANGED) };
    let client = context.client(usual);
    unless_interrupted(client.map(&request), after).await
}

fn nonsense() -> ApiError {
    ApiError::internal("unexpected response from the agent")
        .hint("check for a version mismatch with 'flocker version'")
}

async fn conflicts(context: &Context) -> Result<ConflictList, ApiError> {
    match ask(context, MapRequest::Conflicts, false).await? {
        MapReply::Conflicts(list) => Ok(list),
        _ => Err(nonsense()),
    }
}

pub(crate) async fn conflict(context: &Context, command: Conflict) -> Result<(), Ended> {
    let request = match command {
        Conflict::Ls => {
            let list = conflicts(context).await?;
            if context.json() {
                return output::document(list);
            }
            return output::result(&if context.quiet() {
                list.fields.iter().map(|it| format!("{} {}\n", it.record, it.field)).collect()
            } else {
                conflict_text(&list)
            });
        }
        Conflict::Settle(Settle { record, field, to }) => {
            let list = conflicts(context).await?;
            let conflict = list.fields.iter().find(|it| it.record == record && it.field == field);
            let conflict = conflict.ok_or_else(|| {
                ApiError::not_found(format!("the field {field} of {record} is not in conflict"))
                    .hint("list the conflicts with 'flocker conflict ls'")
            })?;
            let value = conflict.values.iter().find(|value| value.number == to);
            let value = value.ok_or_else(|| {
                let most = conflict.values.len();
                ApiError::new(
                    ErrorCode::Usage,
                    format!("value {to} does not exist; choose from 1 to {most}"),
                )
            })?;
            MapRequest::Settle { record, field, by: value.store, stamp: value.stamp }
        }
        Conflict::Rename(Rename { record, name }) => MapRequest::Rename { record, name },
    };
    settle(context, request).await
}

pub(crate) async fn quarantine(context: &Context, command: Quarantine) -> Result<(), Ended> {
    let request = match command {
        Quarantine::Ls => {
            let MapReply::Quarantine(list) = ask(context, MapRequest::Quarantine, false).await?
            else {
                return Err(nonsense().into());
            };
            if context.json() {
                return output::document(list);
            }
            return output::result(&if context.quiet() {
                list.records.iter().map(|it| format!("{}\n", it.record)).collect()
            } else {
                quarantine_text(&list)
            });
        }
        Quarantine::Admit(Chosen { record }) => MapRequest::Admit { record },
        Quarantine::Drop(Dropped { record, yes }) => {
            if !yes {
                confirm(
                    context,
                    &format!("Delete {record} on all nodes, including the node it came from?"),
                )?;
            }
            MapRequest::Drop { record }
        }
    };
    settle(context, request).await
}

pub(crate) async fn pending(context: &Context, command: Pending) -> Result<(), Ended> {
    match command {
        Pending::Ls => {
            let MapReply::Pending(list) = ask(context, MapRequest::Pending, false).await? else {
                return Err(nonsense().into());
            };
            if context.json() {
                return output::document(list);
            }
            output::result(&if context.quiet() {
                list.edits.iter().map(|it| format!("{}\n", it.number)).collect()
            } else {
                pending_text(&list)
            })
        }
        Pending::Drop(PendingDrop { number }) => {
            settle(context, MapRequest::DropPending { number }).await
        }
    }
}

async fn settle(context: &Context, request: MapRequest) -> Result<(), Ended> {
    let MapReply::Settled(done) = ask(context, request, true).await? else {
        return Err(nonsense().into());
    };
    let Settled { record, text } = &done;
    if context.json() {
        output::document(done)
    } else if context.quiet() {
        Ok(())
    } else {
        output::result(&format!("{}: {}\n", clean(record), clean(text)))
    }
}

pub(crate) fn repair(
    context: &Context,
    command: Repair,
    agent: &dyn LocalAgent,
) -> Result<(), Ended> {
    match command {
        Repair::Map(args) => repair_map(context, args, agent),
        Repair::Pool(args) => repair_pool(context, args, agent),
    }
}

/// The result of `flocker repair pool`.
#[derive(serde::Serialize)]
struct PoolRequested {
    state_dir: PathBuf,
}

impl flocker_api::Schema for PoolRequested {
    const SCHEMA: &'static str = "flocker.pool-requested/1";
}

fn repair_pool(context: &Context, args: RepairArgs, agent: &dyn LocalAgent) -> Result<(), Ended> {
    let state_dir = args.state_dir.unwrap_or_else(defaults::state_dir);
    if !args.yes {
        let question = format!(
            "Give the node in {} a new, empty pool? What only its lost pool had is gone for good.",
            state_dir.display()
        );
        confirm(context, &question)?;
    }
    agent.request_pool(&state_dir)?;
    if context.json() {
        return output::document(PoolRequested { state_dir });
    }
    if context.quiet() {
        return Ok(());
    }
    output::result(
        "a new pool is requested: the agent restarts to create it; see 'flocker status'\n",
    )
}

fn repair_map(context: &Context, args: RepairArgs, agent: &dyn LocalAgent) -> Result<(), Ended> {
    let folder = args.state_dir.unwrap_or_else(defaults::state_dir);
    if !args.yes {
        confirm(
            context,
            &format!(
                "Remove the damaged records from the map in {}? Records that no other node has \
                 will be lost.",
                folder.display()
            ),
        )?;
    }
    let report = agent.repair_map(&folder)?;
    if context.json() {
        return output::document(report);
    }
    if context.quiet() {
        return output::result(
            &report.dropped.iter().map(|it| format!("{it}\n")).collect::<String>(),
        );
    }
    let mut text = format!("{} records are intact\n", report.kept);
    for record in &report.dropped {
        let _ = writeln!(text, "dropped    {}", clean(record));
    }
    match report.unnamed {
        Some(u64::MAX) => text.push_str("dropped    an unknown number of other records\n"),
        Some(count) => {
            let _ = writeln!(text, "dropped    {count} unidentifiable records");
        }
        None => {}
    }
    if let Some(old) = &report.old_file {
        let _ = writeln!(text, "the damaged file is kept as {}", old.display());
    }
    text.push_str("start the agent with 'flocker up' to restore the records that its peers have\n");
    output::result(&text)
}

fn conflict_text(list: &ConflictList) -> String {
    let mut text = String::new();
    for it in &list.fields {
        let _ = writeln!(text, "{}  {}", clean(&it.record), it.field);
        for value in &it.values {
            let used = if value.number == 1 { "  (in use)" } else { "" };
            let (node, at) = (&value.node, time(value.at));
            let shown = clean(&value.text);
            let _ = writeln!(text, "  {}  {shown}  by {node} at {at}{used}", value.number);
        }
    }
    for it in &list.names {
        let record = clean(&it.record);
        let _ =
            writeln!(text, "{record}  requested the name {}, which was already taken", it.wanted);
    }
    for it in &list.unreadable {
        let _ = writeln!(text, "{}  cannot be read: {}", clean(&it.record), clean(&it.why));
    }
    for alarm in &list.alarms {
        let _ = writeln!(text, "{}", clean(alarm));
    }
    if text.is_empty() { "no conflicts\n".to_owned() } else { text }
}

fn quarantine_text(list: &QuarantineList) -> String {
    let mut text = String::new();
    for it in &list.records {
        let name = it.name.as_deref().map(|name| format!("  ({})", clean(name)));
        let written: Option<WallTime> = it.written;
        let written = written.map_or_else(|| "?".to_owned(), time);
        let _ = writeln!(
            text,
            "{}{}  written {written}, received from {} at {}",
            clean(&it.record),
            name.unwrap_or_default(),
            it.from,
            time(it.came)
        );
    }
    if text.is_empty() { "no quarantined records on this node\n".to_owned() } else { text }
}

fn pending_text(list: &PendingList) -> String {
    let mut text = String::new();
    for it in &list.edits {
        let state = match (&it.refused, &it.master) {
            (Some(why), _) => format!("refused: {}", clean(why)),
            (None, Some(master)) => format!("waiting for {master}"),
            (None, None) => "waiting for a master".to_owned(),
        };
        let (record, change) = (clean(&it.record), clean(&it.change));
        let _ = writeln!(text, "{}  {record}  {change}  {state}", it.number);
    }
    if text.is_empty() { "no pending edits on this node\n".to_owned() } else { text }
}

#[cfg(test)]
mod tests;
