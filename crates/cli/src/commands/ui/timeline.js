// One list of what has happened to a project: releases, restore points, backups, moves and failovers.

import { rollBackProject } from "./actions.js";
import { notice, panel } from "./details.js";
import { element, failure, mark, muted, size, table, time } from "./dom.js";
import { read } from "./store.js";

// Listing backups reads the remote repositories.
const BACKUPS_MAX_AGE_MS = 600000;
// A move's event follows its command by no more than this.
const MOVE_MS = 3600000;

const lines = (texts) => texts.map((text) => element("div", "", text));

function releases(project, all) {
  const state = { current: "active", failed: "failed", applying: "starting", modified: "warning" };
  return all.map((release) => ({
    at: release.created_unix_ms,
    kind: [`Release ${release.number} `, state[release.state] && mark(state[release.state], release.state)],
    text: [muted(release.cause), lines(release.changes)],
    by: release.by,
    action:
      !["current", "applying", "lost"].includes(release.state) &&
      release.cause !== "down" &&
      rollBackProject(project, `release ${release.number}`, { release: release.number }),
  }));
}

function restorePoints(project, all) {
  return all.map((point) => ({
    at: point.taken_unix_ms,
    kind: "Restore point",
    text: [point.name, " ", muted(point.cause), point.missing.length > 0 && element("div", "bad", `No live node has ${point.missing.join(", ")}`)],
    by: point.by,
    action: rollBackProject(project, `restore point ${point.name}`, { point: point.name }),
  }));
}

// The backups of one restore point are one entry.
function backups(project, all) {
  const byName = Map.groupBy(all.filter(({ volume }) => volume != null), ({ point, id }) => point ?? id.slice(0, 8));
  const command = (name) => element("code", "", `flocker backup restore -p ${project} --replace --at ${name}`);
  return [...byName].map(([name, parts]) => ({
    at: parts[0].taken_unix_ms,
    kind: "Backup",
    text: [parts.map(({ volume, bytes }) => `${volume} (${size(bytes)})`).join(", "), element("div", "muted", "To restore the project: ", command(name))],
  }));
}

function masterChanges({ volumes, services }, events, commands) {
  const own = events.filter(({ subject }) => volumes.some(({ name }) => name === subject));
  const mover = ({ at, subject }, before) => {
    const moves = ({ action }) => services.some(({ name, volume }) => volume === subject && action.split(" ").includes(name));
    const since = Math.max(at - MOVE_MS, before.findLast((event) => event.subject === subject && event.kind === "volume.master-changed")?.at ?? 0);
    return commands.findLast((command) => moves(command) && command.result === "succeeded" && command.at_unix_ms >= since && command.at_unix_ms <= at)?.by;
  };
  return own.flatMap((event, index) => {
    if (event.kind === "volume.failed-over") return { at: event.at, kind: element("span", "bad", "Failover"), text: event.text, by: "the cluster" };
    // A failover has an event of this kind too, with another text.
    const isMove = event.kind === "volume.master-changed" && event.text.includes(" moved from ");
    return isMove ? { at: event.at, kind: "Move", text: event.text, by: mover(event, own.slice(0, index)) } : [];
  });
}

export function timelinePanel(project) {
  const { name } = project;
  const history = read(["history", name], 5000);
  const stored = read(["backups"], 5000).data?.enabled ? read(["stored-backups", name], BACKUPS_MAX_AGE_MS) : {};
  const moves = read(["moves", name], 10000);
  const entries = [
    ...releases(name, history.data?.releases ?? []),
    ...restorePoints(name, history.data?.restore_points ?? []),
    ...backups(name, stored.data?.backups ?? []),
    ...masterChanges(project, read(["events"], 2000).data?.events ?? [], moves.data?.entries ?? []),
  ].sort((a, b) => b.at - a.at);
  const row = ({ at, kind, text, by, action }) => [time(at), kind, text, by || muted("–"), action];
  return panel(
    "timeline",
    "Timeline",
    table("history", ["Time", "What", "Details", "By", ""], entries, row) ?? notice(history, "Empty"),
    [failure("releases", entries.length > 0 && history), failure("backups", stored), failure("the audit log", moves)],
  );
}
