//! Records when a volume's data goes back, and tells people about failovers.

use std::time::Duration;

use flocker_base::{Epoch, Name, StoreId, VolumeId, WallTime};
use flocker_documents::finding::{Finding, Kind};
use flocker_gossip::map::MapView;
use flocker_records::annotations::REWIND;
use flocker_records::ensembles;
use flocker_records::rewinds::{self, Failover, Rewind};
use flocker_tasks::spawn_blocking;

use crate::context::Context;

/// For so long, the problem of a node that is down names the failovers from it.
const REPORT_PERIOD: Duration = Duration::from_secs(900);
const MAX_REPORTED: usize = 3;

/// Records a failover, unless this node was the last master, or has been handed the volume with all its writes.
/// `log_until` is the time up to which a shipped log continues the newest snapshot.
pub(super) async fn note_promotion(
    cx: &Context,
    volume: VolumeId,
    epoch: Epoch,
    log_until: Option<WallTime>,
) {
    let view = cx.map_view();
    let Some(last) = cx.placement(volume).filter(|last| last.holder != cx.me) else { return };
    let is_recorded = REWIND.readable(&view, &volume).is_some_and(|known| known.epoch == epoch);
    if is_recorded
        || cx.elections().was_handed_over(volume, last.epoch)
        || ensembles::member_with(&view, volume).is_some()
    {
        return;
    }
    if let Some((_, taken_at)) = cx.replicator.head(volume) {
        let snapshot = log_until.map_or(taken_at, |until| until.max(taken_at));
        note(cx, volume, epoch, Some(Failover { from: last.holder, to: cx.me, snapshot })).await;
    }
}

/// Records that a command has replaced data, before the volume's services start on it.
pub async fn note_replacement(cx: &Context, volume: VolumeId) {
    if let Err(error) = Box::pin(super::trials::end_all(cx, volume)).await {
        tracing::warn!(%volume, %error, "cannot record that the data of an update was replaced");
    }
    if let Some(epoch) = cx.holds(volume)
        && !rewinds::dependants(&cx.map_view(), volume).is_empty()
    {
        note(cx, volume, epoch, None).await;
    }
}

async fn note(cx: &Context, volume: VolumeId, epoch: Epoch, failover: Option<Failover>) {
    let is_pending = !rewinds::dependants(&cx.map_view(), volume).is_empty();
    let change = REWIND.set(&volume, &Rewind { at: cx.clock.wall(), epoch, failover, is_pending });
    let map = cx.map.clone();
    let written = spawn_blocking(move || map.edit_annotated(&[], &[change])).await;
    if !matches!(written, Ok(Ok(()))) {
        tracing::warn!(%volume, ?written, "cannot record that data has gone back: restart its dependants");
    }
}

/// The sentence for a failover.
pub fn describe(
    view: &MapView,
    volume: VolumeId,
    rewind: &Rewind,
    name_of: impl Fn(StoreId) -> Name,
) -> Option<String> {
    let (name, Failover { from, to, snapshot }) =
        (&view.volume(&volume)?.name, rewind.failover.as_ref()?);
    let age = Duration::from_secs(rewind.at.saturating_since(*snapshot).as_secs());
    Some(format!(
        "volume {name} failed over from {} to {}, with data that was {} old",
        name_of(*from),
        name_of(*to),
        humantime::format_duration(age)
    ))
}

/// Adds the recent failovers to the problems of the nodes that are down, and so to their alerts. It leaves out the
/// volumes that the reader may not see.
pub fn explain_outages(
    cx: &Context,
    view: &MapView,
    is_visible: impl Fn(VolumeId) -> bool,
    found: &mut [Finding],
) {
    let now = cx.clock.wall();
    for finding in found.iter_mut().filter(|finding| finding.id.kind == Kind::NodeDown) {
        let is_own = |(_, rewind): &(VolumeId, Rewind)| {
            let from = rewind.failover.as_ref().map(|failover| cx.name_of(failover.from));
            from == finding.id.subject.node && now.saturating_since(rewind.at) < REPORT_PERIOD
        };
        let own = REWIND.all(view).filter(is_own).filter(|(volume, _)| is_visible(*volume));
        let mut texts =
            Vec::from_iter(own.filter_map(|(volume, rewind)| {
                describe(view, volume, &rewind, |it| cx.name_of(it))
            }));
        if texts.len() > MAX_REPORTED {
            let more = texts.split_off(MAX_REPORTED).len();
            texts.push(format!("so did {more} more"));
        }
        finding.text.extend(texts.iter().map(|text| format!("; {text}")));
    }
}
