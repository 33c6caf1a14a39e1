// The panels of the selected service (graphs, log, failures, revisions) and volume (snapshots, backups).

import { restore, rollBack } from "./actions.js";
import { button, byId, element, mark, muted, size, span, table, time } from "./dom.js";
import { graphs } from "./graphs.js";
import { query, read, select } from "./store.js";

const MAX_SNAPSHOT_ROWS = 5;

export const instancesOf = (service) => (service.instances ?? [service]).filter(({ node }) => node);
export const nodesOf = (service) => [...new Set(instancesOf(service).map(({ node }) => node))];
export const detailsOf = (service) => read(["service", service.name], 30000, JSON.stringify([service.state, instancesOf(service)]));

export const notice = ({ data, error }, empty) => element("p", error ? "bad" : "muted", error ?? (data ? empty : "Loading"));
const bar = (tag, title, ...controls) => element("div", "bar", element(tag, "", title), controls);

export function panel(id, title, ...content) {
  const close = button("Close", () => select({ [id]: null }));
  return Object.assign(element("div", "panel", bar("h3", title, close), content), { id });
}

function log(service) {
  const nodes = nodesOf(service);
  const node = nodes.length > 1 ? (nodes.find((name) => name === query.get("node")) ?? nodes[0]) : null;
  const id = `log/${service.name}/${node ?? ""}`;
  const shown = byId(id);
  const isPaused = shown != null && (shown.scrollTop < -4 || (!getSelection().isCollapsed && shown.contains(getSelection().anchorNode)));
  const entry = read(["logs", service.name, node].filter(Boolean), isPaused ? Infinity : 1000);
  // Colour codes are for terminals.
  const text = isPaused ? shown.textContent : entry.data?.text.replace(/\x1b\[[\d;]*m/g, "");
  const follow = () => {
    getSelection().removeAllRanges();
    shown.scrollTop = 0;
  };
  const tabs = node && nodes.map((name) => button(name, () => select({ node: name }), { ariaPressed: name === node }));
  return [
    bar("h4", "Log", isPaused ? button("Follow", follow) : !entry.error && muted("following"), tabs),
    text ? Object.assign(element("div", "log", element("pre", "", text)), { id, tabIndex: 0 }) : null,
    (!text || entry.error) && notice(entry, "Empty"),
  ];
}

function changes(revision) {
  const values = ({ before, after }) => ((before ?? after) == null ? "" : `: ${before ?? "unset"} → ${after ?? "unset"}`);
  const lines = revision.changes.map((change) => element("div", "", change.field, values(change)));
  return lines.length > 0 ? lines : muted("No setting differs");
}

export function servicePanel(service) {
  const revisions = read(["revisions", service.name], 5000);
  const revisionRow = (revision) => [revision.number, time(revision.replaced_unix_ms), changes(revision), rollBack(service, revision, changes)];
  const failures = detailsOf(service).data?.failures ?? [];
  const failureRow = (failure) => [time(failure.at_unix_ms), failure.node, failure.times, failure.text];
  return panel(
    "logs",
    `Service ${service.label}`,
    element("div", "", graphs("service", service.name)),
    log(service),
    failures.length > 0 && [bar("h4", "Failures"), table("", ["Time", "Node", "Count", "Cause"], failures, failureRow)],
    bar("h4", "Revisions"),
    table("", ["Revision", "Replaced", "A rollback changes", ""], revisions.data?.revisions ?? [], revisionRow) ?? notice(revisions, "None before the present one"),
  );
}

function timeline({ snapshots, more }) {
  const times = snapshots.map((snapshot) => snapshot.taken_unix_ms);
  const [first, last] = [Math.min(...times), Math.max(...times)];
  const ticks = snapshots.map(({ name, nodes, taken_unix_ms }) => {
    const tick = element("span", nodes.length > 1 ? "tick" : "tick single");
    tick.style.left = `${(100 * (taken_unix_ms - first)) / Math.max(last - first, 1)}%`;
    tick.title = `${name}, ${time(taken_unix_ms)}, on ${nodes.join(", ")}`;
    return tick;
  });
  const legend = `${ticks.length} of ${ticks.length + more} snapshots; a short tick is on one node only`;
  return [element("div", "timeline", ticks), element("div", "ends", [time(first), legend, time(last)].map(muted))];
}

function backupsOf(volume) {
  const entry = read(["backups"], 5000);
  return { ...entry, repository: entry.data?.enabled && entry.data.repositories.find((row) => row.volume === volume.name) };
}

export function lastBackup(volume) {
  const { data, repository } = backupsOf(volume);
  if (!repository) return muted(data ? "off" : "?");
  const { age_ms, error, check_error, overdue } = repository;
  const isSound = age_ms != null && error == null && check_error == null;
  return mark(overdue ? "critical" : isSound ? "completed" : "warning", age_ms == null ? "none yet" : `${span(age_ms)} ago`);
}

// Such as `3,7d,4w`.
function retention(keep) {
  const periods = { "": "latest", h: "hourly", d: "daily", w: "weekly", m: "monthly", y: "yearly" };
  return keep.replace(/(\d+)([hdwmy]?)/g, (_, count, unit) => `${count} ${periods[unit]}`).replaceAll(",", ", ");
}

function backups(volume) {
  const { repository, ...entry } = backupsOf(volume);
  if (!repository) return notice(entry, entry.data?.enabled ? "Off for this volume" : "Off: see 'flocker backup enable'");
  const checked = repository.checked_ms_ago == null ? "not yet" : `${span(repository.checked_ms_ago)} ago`;
  const row = ({ bytes, every_ms, keep }) => [lastBackup(volume), bytes != null && size(bytes), span(every_ms), retention(keep), checked];
  const alone = volume.project && volume.key ? `-p ${volume.project} ${volume.key}` : `/${volume.name}`;
  // The members of a database cluster go back together.
  const [what, target] = volume.isInDatabaseCluster && volume.project ? ["its project", `-p ${volume.project}`] : ["it", alone];
  return [
    table("", ["Last backup", "Size", "Every", "Retention", "Checked"], [repository], row),
    [repository.error, repository.check_error].filter(Boolean).map((text) => element("p", "bad", text)),
    repository.age_ms != null && element("p", "", muted(`To restore ${what}: `), element("code", "", `flocker backup restore ${target} --replace`)),
  ];
}

export function volumePanel(volume) {
  const entry = read(["snapshots", volume.name], 5000);
  const snapshots = (!entry.error && entry.data?.snapshots) || [];
  const row = ({ name, labels = [], taken_unix_ms, bytes, nodes }) => [[name, ...labels].join(", "), time(taken_unix_ms), size(bytes), nodes.join(", ")];
  return panel(
    "snapshots",
    `Volume ${volume.label}`,
    bar("h4", volume.member ? `Snapshots of its group ${volume.name}` : "Snapshots", snapshots.length > 0 && restore(volume, snapshots)),
    snapshots.length > 0 ? timeline(entry.data) : notice(entry, "None yet"),
    table("", ["Snapshot", "Taken", "Size", "Nodes"], snapshots, row, MAX_SNAPSHOT_ROWS),
    bar("h4", "Backups"),
    backups(volume),
  );
}
