// Draws the cluster from the API's documents. Text enters the page only as text nodes, never as markup.

const REFRESH_MS = 2000;
const MAX_PROBLEMS = 10;
const MAX_ROWS = 50;
const MAX_CHIPS = 8;
// With more nodes than this, each shows counts instead of its volumes.
const MAX_DETAILED_NODES = 12;
const MARKS = { good: "●", warn: "◐", bad: "○" };
const GOOD = ["live", "active", "running", "completed"];
const BAD = ["suspected", "needs-decision", "failed", "unhealthy", "critical", "unknown"];

const state = { status: null, events: [], backups: { enabled: false } };
// The data of the selected volume and service. Their names are in the address, so that they survive a reload.
const details = { snapshots: null, logs: null };
const query = new URLSearchParams(location.search);
const drawn = new Map();
const byId = (id) => document.getElementById(id);

function element(tag, className, ...children) {
  const made = document.createElement(tag);
  made.className = className;
  made.append(...children.flat().filter((child) => child != null));
  return made;
}

// Replaces a section only if it has changed, which keeps the focus and the selection.
function show(id, ...children) {
  const content = element("div", "", ...children);
  if (!drawn.get(id)?.isEqualNode(content)) {
    drawn.set(id, content);
    byId(id).replaceChildren(content);
  }
}

function mark(word, text = word) {
  const level = GOOD.includes(word) ? "good" : BAD.includes(word) ? "bad" : "warn";
  return element("span", level, `${MARKS[level]} ${text}`);
}

function table(title, headings, items, row, limit = MAX_ROWS) {
  if (items.length === 0) return [];
  const line = (tag, cells) => element("tr", "", cells.map((cell) => element(tag, "", cell ?? "?")));
  const rows = items.slice(0, limit).map((item) => line("td", row(item)));
  const more = items.length > limit ? element("p", "muted", `and ${items.length - limit} more`) : null;
  return [element("h2", "", `${title} (${items.length})`), element("table", "", line("th", headings), rows), more];
}

const longSpan = (minutes) => (minutes < 120 ? `${Math.round(minutes)} min` : `${Math.round(minutes / 60)} h`);
const span = (ms) => (ms < 1000 ? `${ms} ms` : ms < 120000 ? `${Math.round(ms / 1000)} s` : longSpan(ms / 60000));
const time = (ms) => new Date(ms).toLocaleString();
const lag = (replica) => (replica.lag_ms == null ? "lag ?" : replica.lag_ms === 0 ? "in sync" : `${span(replica.lag_ms)} behind`);
const matches = (...texts) => texts.some((text) => text?.toLowerCase().includes(byId("filter").value.toLowerCase()));
const worstFirst = (items, isGood) => items.toSorted((a, b) => isGood(a) - isGood(b));
const placesOf = (service) => (service.instances ?? [service]).map((it) => it.node).filter(Boolean);

function nodeCard(node, volumes, dense) {
  const masters = volumes.filter((it) => it.master === node.name);
  const replicas = volumes.filter((it) => it.master !== node.name && it.replicas.some((copy) => copy.node === node.name));
  const chips = [
    ...masters.map((it) => element("span", "chip master", `${it.name}: master`)),
    ...replicas.map((it) => element("span", "chip", `${it.name}: ${lag(it.replicas.find((copy) => copy.node === node.name))}`)),
  ];
  const live = node.liveness === "live";
  const counts = node.witness ? "witness" : `${masters.length} master, ${replicas.length} replica`;
  return element(
    "div",
    live ? "node" : "node down",
    element("strong", "", mark(node.liveness, live ? node.name : `${node.name}: ${node.liveness}`)),
    element("div", "muted", counts),
    dense ? null : chips.slice(0, MAX_CHIPS),
  );
}

function drawRegions({ nodes, volumes }) {
  const shown = nodes.filter((it) => it.liveness !== "removed" && matches(it.name, it.region));
  const dense = shown.length > MAX_DETAILED_NODES;
  const regions = [...Map.groupBy(shown, (it) => it.region)].map(([region, members]) =>
    element("div", "region", element("h3", "", region), element("div", "nodes", members.map((it) => nodeCard(it, volumes, dense)))),
  );
  show("regions", element("h2", "", `Nodes (${shown.length})`), element("div", dense ? "regions dense" : "regions", regions));
}

function drawTimeline() {
  if (!query.has("snapshots")) return show("snapshots");
  const heading = element("h2", "", `Snapshots of ${query.get("snapshots")}`);
  const list = details.snapshots;
  if (!list?.snapshots?.length) return show("snapshots", heading, element("p", "muted", list?.error ?? (list ? "None yet" : "Loading")));
  const times = list.snapshots.map((it) => it.taken_unix_ms);
  const [first, last] = [Math.min(...times), Math.max(...times)];
  const ticks = list.snapshots.map((it) => {
    const tick = element("span", it.nodes.length > 1 ? "tick" : "tick single");
    tick.style.left = `${(100 * (it.taken_unix_ms - first)) / Math.max(last - first, 1)}%`;
    tick.title = `${it.name}, ${time(it.taken_unix_ms)}, on ${it.nodes.join(", ")}`;
    return tick;
  });
  const legend = `${ticks.length} of ${ticks.length + list.more} snapshots; a short tick is on one node only`;
  const ends = [time(first), legend, time(last)].map((text) => element("span", "", text));
  show("snapshots", heading, element("div", "timeline", ticks), element("div", "ends muted", ends));
}

function drawLog() {
  if (!query.has("logs")) return show("logs");
  const log = details.logs;
  // Colour codes are for terminals.
  const text = log?.text?.replace(/\x1b\[[\d;]*m/g, "");
  const body = text ? element("div", "log", element("pre", "", text)) : element("p", "muted", log?.error ?? (log ? "Empty" : "Loading"));
  show("logs", element("h2", "", `Log of ${query.get("logs")}`), body);
}

function link(section, name) {
  const button = element("button", "", name);
  button.addEventListener("click", () => select(section, name));
  return button;
}

function lastBackup(volume) {
  const row = state.backups.enabled && state.backups.repositories.find((it) => it.volume === volume.name);
  if (!row) return element("span", "muted", "off");
  const isGood = row.age_ms != null && row.error == null && row.check_error == null;
  return mark(row.overdue ? "critical" : isGood ? "completed" : "warning", row.age_ms == null ? "none yet" : `${span(row.age_ms)} ago`);
}

function volumeRow(volume) {
  const replicas = volume.replicas.filter((it) => it.node !== volume.master).map((it) => `${it.node} (${lag(it)})`);
  const failover = volume.can_fail_over ? "yes" : element("span", "warn", `no (${volume.why_not ?? "?"})`);
  return [link("snapshots", volume.name), mark(volume.state), volume.master, replicas.join(", ") || "none", failover, lastBackup(volume)];
}

function draw() {
  const { status } = state;
  if (status == null) return;
  byId("head").textContent = `Cluster ${status.cluster.id.slice(-8)} as seen from ${status.viewed_from} at ${time(status.at_unix_ms)}`;
  const problem = (it) => [mark(it.severity), it.text, element("code", "", it.command)];
  show(
    "problems",
    status.attention.length === 0 ? element("p", "", mark("live", "No problems")) : null,
    table("Problems", ["Severity", "Problem", "Command"], status.attention, problem, MAX_PROBLEMS),
    table("Operations", ["Operation", "Step", "Elapsed"], status.operations, (it) => [it.text, it.step, span(it.elapsed_ms)]),
  );
  drawRegions(status);
  drawTimeline();
  drawLog();
  const volumes = status.volumes.filter((it) => matches(it.name, ...it.replicas.map((copy) => copy.node)));
  const sorted = worstFirst(volumes, (it) => it.state === "active" && it.can_fail_over);
  show("volumes", table("Volumes", ["Name", "State", "Master", "Replicas", "Fails over", "Last backup"], sorted, volumeRow));
  const services = worstFirst(status.services.filter((it) => matches(it.name, ...placesOf(it))), (it) => GOOD.includes(it.state));
  const routes = (service) => status.routes.filter((it) => it.service === service.name).map((it) => it.route);
  const serviceRow = (it) => [link("logs", it.name), mark(it.state), placesOf(it).join(", "), routes(it).join(", ")];
  show("services", table("Services", ["Name", "State", "Nodes", "Routes"], services, serviceRow));
  const events = state.events.filter((it) => matches(it.subject, it.text)).reverse();
  show("events", table("Events", ["Time", "Event"], events, (it) => [time(it.at), it.text]));
}

async function get(path) {
  const response = await fetch(`/data/${path}`, { headers: { Authorization: `Bearer ${location.hash.slice(1)}` } });
  if (!response.ok) throw new Error(await response.text());
  return response.json();
}

async function load(section) {
  const name = query.get(section);
  if (name == null) return;
  const data = await get(`${section}/${encodeURIComponent(name)}`).catch((error) => ({ error: error.message }));
  if (name === query.get(section)) details[section] = data;
}

async function select(section, name) {
  query.set(section, name);
  history.replaceState(null, "", `?${query}${location.hash}`);
  details[section] = null;
  await load(section);
  draw();
  byId(section).scrollIntoView({ block: "nearest" });
}

async function refresh() {
  let failure = null;
  try {
    state.status = await get("status");
    state.backups = await get("backups");
    state.events = (await get("events")).events;
    await Promise.all(Object.keys(details).map(load));
    draw();
  } catch (error) {
    failure = error;
  }
  byId("error").hidden = failure == null;
  byId("error").textContent = failure == null ? "" : `Not up to date: ${failure.message}`;
  document.querySelector("main").classList.toggle("stale", failure != null);
  setTimeout(refresh, REFRESH_MS);
}

byId("filter").addEventListener("input", draw);
refresh();
