//! Lists and resolves map conflicts, quarantined records and pending edits. It applies the
//! operator's decision and never decides by itself.

use flocker_agent::context::Context;
use flocker_agent::context::error::of_map;
use flocker_agent::volume::pending_edits::{self, Outcome};
use flocker_base::{Name, StoreId, WallTime};
use flocker_documents::finding::Finding;
use flocker_gossip::map::conflict::{Alarm, Conflict};
use flocker_gossip::map::stamp::Stamp;
use flocker_gossip::map::typed::Typed as _;
use flocker_gossip::map::{Amendment, Edit, Kind, Listed, MapView, RecordKey};
use flocker_gossip::model::{
    NodeSpec, RouteKey, RouteSpec, SecretName, SecretSpec, ServiceSpec, VolumeSpec,
};
use flocker_plan::model::Unreadable;
use flocker_records::nodes::is_removed;
use flocker_releases_core::origins::are_duplicates;

use crate::api::{
    ApiError, ConflictList, ErrorCode, FieldConflict, FieldValue, MapReply, MapRequest,
    NameConflict, PendingEdit, PendingList, ProblemKind, QuarantineList, QuarantinedRecord,
    Settled, UnreadableRecord,
};

/// Most lines of one sort in a status; the commands list all.
const MAX_LINES: usize = 10;

/// Does what was asked.
pub(crate) async fn handle(cx: &Context, request: MapRequest) -> Result<MapReply, ApiError> {
    let view = cx.map_view();
    Ok(match request {
        MapRequest::Conflicts => MapReply::Conflicts(conflicts(cx, &view)),
        MapRequest::Quarantine => MapReply::Quarantine(quarantine(cx, &view)),
        MapRequest::Pending => MapReply::Pending(pending(cx, &view)),
        MapRequest::Settle { record, field, by, stamp } => {
            let key = find(&view, &record)?;
            let conflict = view.conflicts().find(|c| c.key == key && spelt(c) == field);
            let conflict = conflict.ok_or_else(|| {
                ApiError::not_found(format!("the field {field} of {record} is not in conflict"))
                    .hint("list them: flocker conflict ls")
            })?;
            let to = Some((by, Stamp::from_u64(stamp)));
            let edit = Edit::Settle { key, field: conflict.field, to };
            cx.map.edit([edit]).map_err(|e| of_map(&e))?;
            settled(record, format!("resolved the conflict on its {}", conflict.field_name()))
        }
        MapRequest::Rename { record, name } => rename(cx, &view, record, &name).await?,
        MapRequest::Admit { record } => {
            let key = find(&view, &record)?;
            cx.map.admit_quarantined(&key).map_err(|e| of_map(&e))?;
            cx.wake.for_all();
            settled(record, "admitted to the placement map".to_owned())
        }
        MapRequest::Drop { record } => {
            let key = find(&view, &record)?;
            cx.map.drop_quarantined(&key).map_err(|e| of_map(&e))?;
            settled(record, "deleted on all nodes".to_owned())
        }
        MapRequest::DropPending { number } => {
            cx.map.remove_pending(number).map_err(|e| of_map(&e))?;
            settled(number.to_string(), "the edit was dropped".to_owned())
        }
    })
}

const fn settled(record: String, text: String) -> MapReply {
    MapReply::Settled(Settled { record, text })
}

async fn rename(
    cx: &Context,
    view: &MapView,
    record: String,
    name: &Name,
) -> Result<MapReply, ApiError> {
    let key = find(view, &record)?;
    let outcome = match key.kind() {
        Kind::VOLUME => {
            let listed = VolumeSpec::id_of(&key).and_then(|id| view.volume(&id));
            let listed = listed.ok_or_else(|| unknown(&record))?;
            let wanted = VolumeSpec { name: name.clone(), ..listed.spec.clone() };
            pending_edits::amend(cx, listed.spec.id, Amendment::to(listed, &wanted)).await?
        }
        Kind::SERVICE => {
            let listed = ServiceSpec::id_of(&key).and_then(|id| view.service(&id));
            let listed = listed.ok_or_else(|| unknown(&record))?;
            if is_twin(view, listed) {
                let text = format!(
                    "{record} was created twice on one volume, and both would write its files"
                );
                return Err(ApiError::new(ErrorCode::Usage, text)
                    .hint(format!("remove one of them: flocker service rm /{}", listed.name)));
            }
            let wanted = ServiceSpec { name: name.clone(), ..listed.spec.clone() };
            pending_edits::amend_service(cx, &wanted, Amendment::to(listed, &wanted)).await?
        }
        _ => {
            let text = format!("{record} cannot be renamed");
            return Err(ApiError::new(ErrorCode::Usage, text)
                .hint("specify a volume or a service, such as volume/pg"));
        }
    };
    let text = match outcome {
        Outcome::Made => format!("renamed to {name}"),
        Outcome::Waits { number, why } => {
            format!(
                "the change is pending as edit {number} until the volume's master applies it: \
                 {why}"
            )
        }
    };
    Ok(settled(record, text))
}

/// Whether its volume has a duplicate of it. Their common name may be all that keeps the two from running at once.
fn is_twin(view: &MapView, service: &Listed<ServiceSpec>) -> bool {
    let mut all = service.volume_id().into_iter().flat_map(|volume| view.services_with(volume));
    all.any(|other| are_duplicates(view, service, other))
}

/// The command that resolves a record's claim to a name that is in use.
fn name_remedy(view: &MapView, record: &str) -> String {
    let service = record.strip_prefix("service/").and_then(|name| Name::new(name).ok());
    match service.and_then(|name| view.service_named(&name)) {
        Some(service) if is_twin(view, service) => format!("flocker service rm /{}", service.name),
        // A node's name stays: it is the machine's.
        _ if record.starts_with("node/") => "flocker node ls".to_owned(),
        _ => format!("flocker conflict rename {record} NAME"),
    }
}

/// The conflicts, quarantined records and pending edits, for the status.
pub(super) fn findings(cx: &Context, view: &MapView) -> Vec<Finding> {
    let mut found = Vec::new();
    let mut say = |mut all: Vec<Finding>, list: &str| {
        if let Some(next) = all.get(MAX_LINES) {
            all[MAX_LINES] =
                remainder(next.id.kind, all.len() - MAX_LINES).command(list.to_owned());
        }
        found.extend(all.into_iter().take(MAX_LINES + 1));
    };
    let list = conflicts(cx, view);
    let alarm = |alarm: &std::sync::Arc<Alarm>| {
        let id = ProblemKind::DuplicateStore.of_item(called(view, &alarm.key));
        Finding::critical(id, alarm.to_string()).command("flocker conflict ls".to_owned())
    };
    say(view.alarms().iter().map(alarm).collect(), "flocker conflict ls");
    let field = |FieldConflict { record, field, values }| {
        let values: Vec<_> = values.iter().map(|v| format!("{}: {}", v.number, v.text)).collect();
        let id = ProblemKind::FieldConflict.of_item(format!("{record} {field}"));
        Finding::warning(id, format!("conflicting writes to the {field} of {record}"))
            .reason(&format!("{} (the first is used)", values.join(", ")))
            .command(format!("flocker conflict settle {record} {field} --to 1"))
    };
    say(list.fields.into_iter().map(field).collect(), "flocker conflict ls");
    let name = |NameConflict { record, wanted }| {
        let text = format!("{record} claims the name {wanted}, which is already in use");
        let command = name_remedy(view, &record);
        Finding::warning(ProblemKind::NameConflict.of_item(record), text).command(command)
    };
    say(list.names.into_iter().map(name).collect(), "flocker conflict ls");
    let unreadable = |UnreadableRecord { record, why }| {
        let text = format!("{record} cannot be read by this node's version");
        let found = Finding::warning(ProblemKind::Unreadable.of_item(record), text);
        found.reason(&why).command("flocker version".to_owned())
    };
    let value = |value: Unreadable| {
        Finding::warning(ProblemKind::Unreadable.of_item(&value.subject), value.to_string())
    };
    let values = super::unreadable(view).into_iter().map(value);
    say(values.chain(list.unreadable.into_iter().map(unreadable)).collect(), "flocker conflict ls");
    let late = |QuarantinedRecord { record, name, from, .. }| {
        let name = name.map(|name| format!(" ({name})")).unwrap_or_default();
        let text =
            format!("{record}{name} came from {from} after a long absence and is quarantined");
        let command = format!("flocker quarantine admit {record}");
        Finding::warning(ProblemKind::Quarantined.of_item(record), text).command(command)
    };
    let records = quarantine(cx, view).records;
    let volumes = records.into_iter().filter(|it| !it.record.starts_with("placement/"));
    say(volumes.map(late).collect(), "flocker quarantine ls");
    let edit = |PendingEdit { number, record, change, refused, master, .. }| {
        let state = match (refused, master) {
            (Some(why), _) => format!("was rejected: {why}"),
            (None, Some(master)) => format!("is waiting for the volume's master, {master}"),
            (None, None) => "is waiting for the volume to have a master".to_owned(),
        };
        let id = ProblemKind::PendingEdit.of_node(&cx.name).item(number.to_string());
        let found = Finding::warning(
            id,
            format!(
                "a change to {record} has not taken effect (edit {number} on node {})",
                cx.name
            ),
        );
        let text = format!("edit {number} of {record} ({change}) {state}");
        Finding { text, ..found.command(format!("flocker pending drop {number}")) }
    };
    say(pending(cx, view).edits.into_iter().map(edit).collect(), "flocker pending ls");
    found
}

fn conflicts(cx: &Context, view: &MapView) -> ConflictList {
    // A route refers to its service by id.
    let service = |text: &str| Some(view.service(&text.parse().ok()?)?.name.to_string());
    let value = |(number, it): (u32, &flocker_gossip::map::conflict::Contender)| FieldValue {
        number,
        text: service(&it.text).unwrap_or_else(|| it.text.clone()),
        node: cx.name_of(it.by),
        store: it.by,
        at: it.at.wall(),
        stamp: it.at.as_u64(),
    };
    let field = |it: &std::sync::Arc<Conflict>| FieldConflict {
        record: called(view, &it.key),
        field: spelt(it),
        values: (1..).zip(&it.contenders).map(value).collect(),
    };
    let name = |(key, _, wanted): (RecordKey, &Name, &Name)| NameConflict {
        record: called(view, &key),
        wanted: wanted.clone(),
    };
    let unreadable = |(key, why): (&RecordKey, &flocker_gossip::map::typed::Unreadable)| {
        UnreadableRecord { record: called(view, key), why: why.to_string() }
    };
    ConflictList {
        fields: view
            .conflicts()
            .filter(|conflict| !is_removed_node(view, &conflict.key))
            .map(field)
            .collect(),
        names: view.renamed().map(name).collect(),
        unreadable: view.unreadable().map(unreadable).collect(),
        alarms: view.alarms().iter().map(ToString::to_string).collect(),
    }
}

/// Stands for the findings that are not listed. As an alert, it follows no others.
fn remainder(kind: ProblemKind, count: usize) -> Finding {
    let summary = format!("{count} more records of the placement map need attention");
    Finding {
        text: format!("and {count} more of this kind"),
        ..Finding::warning(kind.of_cluster(), summary)
    }
}

/// Two operators can remove a node at once, and then there is nothing to decide.
fn is_removed_node(view: &MapView, key: &RecordKey) -> bool {
    key.kind() == Kind::NODE && NodeSpec::id_of(key).is_some_and(|node| is_removed(view, node))
}

fn quarantine(cx: &Context, view: &MapView) -> QuarantineList {
    let record = |(key, it): (&RecordKey, &std::sync::Arc<_>)| {
        let it: &flocker_gossip::map::quarantine::Quarantined = it;
        QuarantinedRecord {
            record: by_id(key),
            name: it.name.clone(),
            from: cx.name_of(it.from),
            came: it.at,
            written: it.written.map(|stamp: Stamp| -> WallTime { stamp.wall() }),
        }
    };
    QuarantineList { records: view.quarantined().map(record).collect() }
}

fn pending(cx: &Context, view: &MapView) -> PendingList {
    let edit = |(number, it): (u64, &std::sync::Arc<_>)| {
        let it: &flocker_gossip::map::pending::Pending = it;
        let master: Option<StoreId> = pending_edits::volume_of(cx, &it.amendment)
            .and_then(|volume| pending_edits::master_of(cx, volume));
        PendingEdit {
            number,
            record: called(view, it.amendment.key()),
            change: it.amendment.describe(),
            master: master.map(|store| cx.name_of(store)),
            made: it.made,
            refused: it.refused.clone(),
        }
    };
    PendingList { edits: view.pending().map(edit).collect() }
}

/// A field's name as the commands take it: in one word.
fn spelt(conflict: &Conflict) -> String {
    match conflict.field_name() {
        "unknown field" => format!("field-{}", conflict.field),
        name => name.replace(' ', "-"),
    }
}

/// What a record is called: by its name if it has one.
fn called(view: &MapView, key: &RecordKey) -> String {
    match (view.shown_name(key), key.kind()) {
        (Some(name), kind) => format!("{kind}/{name}"),
        (None, Kind::ROUTE) => match RouteSpec::id_of(key) {
            Some(RouteKey::HttpHost(host)) => format!("route/{host}"),
            Some(other) => format!("route/{other}"),
            None => by_id(key),
        },
        (None, Kind::SECRET) => match SecretSpec::id_of(key) {
            Some(name) => format!("secret/{name}"),
            None => by_id(key),
        },
        (None, _) => by_id(key),
    }
}

fn by_id(key: &RecordKey) -> String {
    format!("{}/{}", kind_name(key.kind()), data_encoding::HEXLOWER.encode(key.id()))
}

fn kind_name(kind: Kind) -> String {
    kind.to_string().replace(' ', "-")
}

/// The inverse of [`by_id`]. An older node prints the number of a kind whose name it does not know.
fn parse_id(kind: &str, id: &str) -> Option<RecordKey> {
    let id = data_encoding::HEXLOWER.decode(id.as_bytes()).ok()?;
    let kind = match kind.strip_prefix("kind-") {
        Some(number) => Kind(number.parse().ok()?),
        None => (0..=u16::MAX).map(Kind).find(|known| kind_name(*known) == kind)?,
    };
    RecordKey::from_bytes(RecordKey::new(kind, &id).as_bytes())
}

/// The record that someone calls so.
fn find(view: &MapView, text: &str) -> Result<RecordKey, ApiError> {
    let Some((kind, name)) = text.split_once('/') else {
        let text = format!("'{text}' is not a valid record name");
        return Err(ApiError::new(ErrorCode::Usage, text)
            .hint("use KIND/NAME or KIND/ID, such as volume/pg"));
    };
    let named = Name::new(name).ok();
    let by_name = match kind {
        "volume" => named.and_then(|n| view.volume_named(&n)).map(|v| VolumeSpec::key_of(&v.id)),
        "service" => named.and_then(|n| view.service_named(&n)).map(|s| ServiceSpec::key_of(&s.id)),
        "node" => named.and_then(|n| view.node_named(&n)).map(|n| NodeSpec::key_of(&n.store)),
        "secret" => SecretName::new(name).ok().map(|name| SecretSpec::key_of(&name)),
        "route" => {
            let called = |key: &RouteKey| match key {
                RouteKey::HttpHost(host) => host == name,
                other => other.to_string() == name,
            };
            let found =
                view.routes().chain(view.dangling_routes()).find(|route| called(&route.spec.key));
            found.map(|route| RouteSpec::key_of(&route.spec.key))
        }
        _ => None,
    };
    by_name.or_else(|| parse_id(kind, name)).ok_or_else(|| unknown(text))
}

fn unknown(record: &str) -> ApiError {
    ApiError::not_found(format!("there is no record {record}"))
        .hint("use a name shown by flocker conflict ls or flocker quarantine ls")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_listed_name_of_a_record_of_any_kind_is_accepted() {
        for kind in (1..20).map(Kind) {
            let key = RecordKey::new(kind, b"shop");
            let listed = by_id(&key);
            let (kind, id) = listed.split_once('/').expect("has two parts");
            assert_eq!(parse_id(kind, id), Some(key), "{listed}");
        }
        assert_eq!(parse_id("kind-8", "61"), Some(RecordKey::new(Kind::PROJECT, b"a")));
        assert_eq!(parse_id("other", "61"), None);
    }
}
