// Fetches and caches the documents that are on display. A slow one does not delay the others.

// Browsers open six connections to a server, and an action needs one.
const MAX_REQUESTS = 4;
const RETRY_MS = 2000;
// A document that is rarely fetched is costly, so it is also rarely retried.
const retryMs = (maxAgeMs) => (Number.isFinite(maxAgeMs) ? Math.max(RETRY_MS, maxAgeMs / 10) : RETRY_MS);

const entries = new Map();
const wanted = new Map();
let draw = () => {};
let requests = 0;

// The selection is in the address, so that it survives a reload.
export const query = new URLSearchParams(location.search);

export async function request(path, action) {
  const headers = { Authorization: `Bearer ${location.hash.slice(1)}` };
  const response = await fetch(path, { headers, method: action ? "POST" : "GET", body: JSON.stringify(action) }).catch(() => {
    throw new Error("no answer from 'flocker ui'");
  });
  if (!response.ok) throw new Error(await response.text());
  return response.json();
}

// Returns the last `data` and `error`. The document is fetched again after `maxAgeMs`, or when `version` changes.
export function read(parts, maxAgeMs, version) {
  const path = parts.map(encodeURIComponent).join("/");
  if (!entries.has(path)) entries.set(path, { at: -Infinity });
  wanted.set(path, { maxAgeMs, version });
  return entries.get(path);
}

export const isAdmin = () => read(["permissions"], Infinity).data?.admin === true;

async function load(path, entry, version) {
  entry.isLoading = true;
  requests += 1;
  const outcome = await request(`/data/${path}`).then((data) => ({ data, error: null }), (error) => ({ error: error.message }));
  Object.assign(entry, outcome, { at: performance.now(), version, isLoading: false });
  requests -= 1;
  update();
}

export function update() {
  wanted.clear();
  draw();
  for (const path of entries.keys()) if (!wanted.has(path)) entries.delete(path);
  // Details of services and jobs are many and costly for the agent, so they come last and one at a time.
  const isDetail = (path) => /^(service|jobs)\//.test(path);
  const loadsDetail = () => [...entries].some(([path, entry]) => entry.isLoading && isDetail(path));
  const byUrgency = ([a], [b]) => isDetail(a) - isDetail(b) || entries.get(a).at - entries.get(b).at || 0;
  for (const [path, { maxAgeMs, version }] of [...wanted].sort(byUrgency)) {
    const entry = entries.get(path);
    const isDue = entry.version !== version || performance.now() - entry.at >= (entry.error ? retryMs(maxAgeMs) : maxAgeMs);
    const hasTurn = requests < MAX_REQUESTS && !(isDetail(path) && loadsDetail());
    if (isDue && hasTurn && !entry.isLoading && !document.hidden) load(path, entry, version);
  }
}

export function invalidate() {
  for (const entry of entries.values()) entry.at = -Infinity;
  update();
}

// A null value removes its parameter.
export function select(parameters) {
  for (const [name, value] of Object.entries(parameters)) {
    if (value == null) query.delete(name);
    else query.set(name, value);
  }
  history.replaceState(null, "", `?${query}${location.hash}`);
  update();
}

export function start(drawPage) {
  draw = drawPage;
  setInterval(update, 500);
  addEventListener("hashchange", () => location.reload());
  update();
}
