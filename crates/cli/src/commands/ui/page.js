// Draws the cluster: problems, nodes, projects and events.

import { drain, move, restart } from "./actions.js";
import { detailsOf, instancesOf, lastBackup, nodesOf, panel, servicePanel, volumePanel } from "./details.js";
import { button, byId, element, isGood, limited, mark, muted, show, size, span, table, time } from "./dom.js";
import { graphs, plotGraphs } from "./graphs.js";
import { byProject } from "./projects.js";
import { jobOf, routesOf, schedules } from "./routes.js";
import { isAdmin, query, read, select, start, update } from "./store.js";
import { timelinePanel } from "./timeline.js";

const MAX_PROBLEMS = 10;
const MAX_PROJECTS = 20;
const MAX_EVENTS = 50;
const MAX_CHIPS = 8;
// With more nodes than this, each shows counts instead of its volumes.
const MAX_DETAILED_NODES = 12;

function lag(replica, { unsaved }) {
  const behind = replica.lag_ms == null ? "lag unknown" : replica.lag_ms > 0 && `${span(replica.lag_ms)} behind`;
  const saved = unsaved && (unsaved.age_ms == null ? "last save unknown" : `saved ${span(unsaved.age_ms)} ago`);
  return [behind, saved].filter(Boolean).join(", ") || "in sync";
}
const matches = (...texts) => texts.some((text) => text?.toLowerCase().includes(byId("filter").value.toLowerCase()));
const worstFirst = (items, isWell) => items.toSorted((a, b) => isWell(a) - isWell(b));
const isDown = (status, name) => !status.nodes.some((node) => node.name === name && node.liveness === "live");
const heading = (title, items) => items.length > 0 && element("h2", "", `${title} (${items.length})`);

// The CPU and memory of the instances that pass `test`. Unknown values are not shown as zero.
function usage(nodes, test, isIdle) {
  const { data, error } = read(["stats"], 5000);
  const instances = data?.instances.filter(test) ?? [];
  if (!data || error || nodes.some((node) => data.silent.includes(node)) || (instances.length === 0 && !isIdle)) return [muted("–"), muted("–")];
  const sum = (field) => instances.reduce((total, instance) => total + instance[field], 0);
  return [`${(sum("cpu_milli") / 10).toFixed(1)}%`, size(sum("memory_bytes"))];
}

function nodeLoad({ name, pool }, services) {
  const [cpu, memory] = usage([name], ({ node }) => node === name, !services.some((service) => service.state === "running" && nodesOf(service).includes(name)));
  const figure = (label, value) => element("div", "", element("dt", "", label), element("dd", "", value));
  const disk = pool ? `${Math.round((100 * pool.used_bytes) / (pool.used_bytes + pool.free_bytes || 1))}% of ${size(pool.used_bytes + pool.free_bytes)}` : muted("–");
  return element("dl", "", figure("Services' CPU", cpu), figure("Memory", memory), figure("Disk", disk));
}

const toggle = (text, id, name) => button(text, () => select({ [id]: query.get(id) === name ? null : name }), { ariaPressed: query.get(id) === name, className: `open-${id}` });

function nodeCard(node, { volumes, services }, isDense) {
  const replicaOf = (volume) => volume.replicas.find((replica) => replica.node === node.name);
  const masters = volumes.filter((volume) => volume.master === node.name);
  const replicas = volumes.filter((volume) => volume.master !== node.name && replicaOf(volume));
  const chip = (volume) =>
    volume.master === node.name ? element("span", "chip master", `${volume.name}: master`) : element("span", "chip", `${volume.name}: ${lag(replicaOf(volume), volume)}`);
  const isLive = node.liveness === "live";
  const title = element("strong", "", mark(node.liveness, node.name));
  return element(
    "div",
    isLive ? "node" : "node down",
    element("div", "bar", title, node.witness && muted("witness"), node.availability && element("span", "warn", node.availability), isLive && toggle("Graphs", "machine", node.name), drain(node)),
    isLive ? !node.witness && nodeLoad(node, services) : element("p", "bad", "Down", node.suspected_for_ms != null && ` for ${span(node.suspected_for_ms)}`),
    isDense || !isLive ? muted(`${masters.length} master, ${replicas.length} replica`) : limited([...masters, ...replicas], MAX_CHIPS, chip),
  );
}

function drawNodes(status) {
  const shown = status.nodes.filter((node) => node.liveness !== "removed" && matches(node.name, node.region));
  const cards = (nodes) => element("div", "nodes", nodes.map((node) => nodeCard(node, status, shown.length > MAX_DETAILED_NODES)));
  const regions = [...Map.groupBy(shown, (node) => node.region)];
  const region = ([name, nodes]) => element("div", "region", regions.length > 1 && element("h3", "", name), cards(nodes));
  const selected = shown.find((node) => node.name === query.get("machine"));
  show("nodes", heading("Nodes", shown), regions.map(region), selected && element("article", "", panel("machine", `Node ${selected.name}, the whole machine`, graphs("node", selected.name))));
}

function link(id, { label, name, project }, parameters) {
  const open = () => {
    select({ logs: null, snapshots: null, node: null, member: null, [id]: name, project, ...parameters });
    byId(id)?.scrollIntoView({ block: "center" });
  };
  return button(label, open, { className: "link" });
}

function serviceRow(service, status) {
  const { data } = detailsOf(service);
  const ready = instancesOf(service).filter(({ state }) => state === "running").length;
  const isShort = service.state === "running" && ready < service.wanted;
  const word = (service.state === "stopped" && service.reason?.replaceAll("-", " ")) || service.state;
  return [
    link("logs", service),
    data?.definition[0]?.value ?? muted(data ? "process" : "–"),
    service.state === "completed" && jobOf(service)?.runs.length === 0 ? muted("not run yet") : mark(isShort ? "warning" : word, service.wanted > 1 ? `${word} ${ready}/${service.wanted}` : word),
    ...usage(nodesOf(service), (instance) => instance.service === service.name),
    nodesOf(service).map((node) => element("span", "item", node)),
    routesOf(service, status),
    [restart(service), move(service, status)],
  ];
}

function volumeRow(volume, status) {
  const replica = (copy) => element("span", "item", copy.node, " ", isDown(status, copy.node) ? element("span", "bad", "down") : muted(lag(copy, volume)));
  const replicas = volume.replicas.filter(({ node }) => node !== volume.master).map(replica);
  const level = status.member_volumes?.includes(volume.id) ? "muted" : "warn";
  const failover = volume.can_fail_over ? "yes" : element("span", level, "no", volume.why_not && `: ${volume.why_not}`);
  const name = link("snapshots", volume, { member: volume.member });
  return [name, mark(volume.state), volume.master ?? "none", replicas.length > 0 ? replicas : "none", failover, lastBackup(volume)];
}

function projectCard({ name, services, volumes, whole }, status) {
  // Two projects can share a volume.
  const isSelected = (id, record) => record.name === query.get(id) && (query.get("project") ?? name) === name;
  const service = services.find((record) => isSelected("logs", record));
  const volume = volumes.find((record) => isSelected("snapshots", record) && (query.get("member") ?? record.member) === record.member);
  return element(
    "article",
    "",
    element("div", "bar", element("h2", "", name == null ? "Without a project" : [muted("Project "), name]), name != null && toggle("Timeline", "timeline", name)),
    element("div", "", name != null && query.get("timeline") === name && timelinePanel(whole)),
    element("div", "", table("services", ["Service", "Image", "Health", "CPU", "Memory", "Nodes", "Routes", ""], services, (row) => serviceRow(row, status))),
    element("div", "", service && servicePanel(service)),
    element("div", "", table("volumes", ["Volume", "State", "Master", "Replicas", "Fails over", "Last backup"], volumes, (row) => volumeRow(row, status))),
    element("div", "", volume && volumePanel(volume)),
    element("div", "", schedules(name, services)),
  );
}

function drawProjects(status, names) {
  const isWell = ({ state }) => isGood(state);
  // Short lists keep their order, so that a button stays under the pointer.
  const ordered = (items, test) => (items.length > MAX_PROJECTS ? worstFirst(items, test) : items);
  const filter = (records, nodes) => ordered(records.filter((record) => matches(record.project, record.name, record.label, ...nodes(record))), isWell);
  const projects = byProject(status, names.projects)
    .map(({ name, services, volumes }) => ({ name, whole: { name, services, volumes }, services: filter(services, nodesOf), volumes: filter(volumes, ({ replicas }) => replicas.map(({ node }) => node)) }))
    .filter(({ services, volumes }) => services.length + volumes.length > 0);
  const sorted = ordered(projects, ({ services, volumes }) => [...services, ...volumes].every(isWell));
  const empty = byId("filter").value ? "No service or volume matches the filter." : "Nothing is deployed. Run 'flocker deploy' beside a Compose file.";
  show("projects", limited(sorted, MAX_PROJECTS, (project) => projectCard(project, status)), projects.length === 0 && element("p", "muted", empty));
}

function drawProblems({ problems: entries, operations }) {
  const problems = [];
  for (const entry of entries) {
    if (entry.cause && problems.length > 0) problems.at(-1).effects.push(entry);
    else problems.push({ ...entry, effects: [] });
  }
  const describe = ({ text, command }) => [text, command && element("code", "", command)];
  const list = (effects) => effects.length > 0 && element("ul", "", limited(effects, MAX_PROBLEMS, (effect) => element("li", "", describe(effect))));
  const problem = (cause) => element("div", "problem", mark(cause.severity), element("div", "", describe(cause), list(cause.effects)));
  show(
    "problems",
    heading("Problems", problems) || element("p", "", mark("live", "No problems")),
    limited(problems, MAX_PROBLEMS, problem),
    heading("Operations", operations),
    table("", ["Operation", "Step", "Elapsed"], operations, ({ text, step, elapsed_ms }) => [text, step, span(elapsed_ms)]),
  );
}

function draw() {
  const { data: status, error } = read(["status"], 2000);
  const names = read(["names"], 10000, status && [...status.services, ...status.volumes].map(({ id }) => id).join());
  const events = read(["events"], 2000);
  const role = isAdmin() ? "admin" : "read-only";
  const failure = error ?? names.error ?? events.error;
  show("error", failure && `Not up to date: ${failure}`);
  document.querySelector("main").classList.toggle("stale", error != null);
  if (!status) return;
  show("head", `Cluster ${status.cluster.id.slice(-8)} as seen from ${status.viewed_from} at ${time(status.at_unix_ms)} `, element("span", "chip", role));
  drawProblems(status);
  drawNodes(status);
  if (names.data) drawProjects(status, names.data);
  const shown = (events.data?.events ?? []).filter(({ subject, text }) => matches(subject, text)).reverse();
  show("events", heading("Events", shown), table("events", ["Time", "Event"], shown, ({ at, text }) => [time(at), text], MAX_EVENTS));
  plotGraphs();
}

byId("filter").addEventListener("input", update);
start(draw);
