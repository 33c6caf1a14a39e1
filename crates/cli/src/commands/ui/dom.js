// Builds and updates elements. Text enters the page only as text nodes, never as markup.

const MAX_ROWS = 50;
const MARKS = { good: "●", warn: "◐", bad: "○" };
const GOOD = ["live", "active", "running", "completed"];
const BAD = ["suspected", "needs-decision", "failed", "restarting", "unhealthy", "critical", "unknown"];

export const byId = (id) => document.getElementById(id);
export const isGood = (word) => GOOD.includes(word);
export const muted = (text) => element("span", "muted", text);
export const time = (ms) => new Date(ms).toLocaleString();

export function element(tag, className, ...children) {
  const made = document.createElement(tag);
  if (className) made.className = className;
  made.append(...children.flat(Infinity).filter((child) => child != null && child !== false));
  return made;
}

export const failure = (what, { error }) => error && element("p", "warn", `Cannot read ${what}: ${error}`);

export const button = (text, onclick, properties) => Object.assign(element("button", "", text), { onclick }, properties);

// Changes only what differs, which keeps the focus, the selection and scroll positions.
export function show(id, ...children) {
  patch(byId(id), element("div", "", children));
}

function patch(parent, wanted) {
  const children = [...wanted.childNodes];
  for (const [index, next] of children.entries()) {
    const present = parent.childNodes[index];
    if (!present) parent.append(next);
    else if (!present.cloneNode().isEqualNode(next.cloneNode())) present.replaceWith(next);
    // A library owns the children of such an element.
    else if (!present.dataset?.foreign) patch(Object.assign(present, { onclick: next.onclick }), next);
  }
  while (parent.childNodes.length > children.length) parent.lastChild.remove();
}

export function mark(word, text = word) {
  const level = isGood(word) ? "good" : BAD.includes(word) ? "bad" : "warn";
  return element("span", level, `${MARKS[level]}\u00a0${text}`);
}

export function limited(items, limit, draw) {
  return [items.slice(0, limit).map(draw), more(items, limit)];
}

const more = (items, limit) => items.length > limit && element("p", "muted", `and ${items.length - limit} more`);

// Each cell has its heading as a label, for narrow screens.
export function table(className, headings, items, row, limit = MAX_ROWS) {
  if (items.length === 0) return null;
  const cell = (content, index) => {
    const made = element("td", "", content);
    made.dataset.label = headings[index];
    return made;
  };
  const head = element("thead", "", element("tr", "", headings.map((text) => element("th", "", text))));
  const rows = items.slice(0, limit).map((item) => element("tr", "", row(item).map(cell)));
  return [element("table", className, head, element("tbody", "", rows)), more(items, limit)];
}

export function span(ms) {
  const units = [[86400000, "days"], [3600000, "h"], [60000, "min"], [1000, "s"]];
  const [length, unit] = units.find(([length]) => ms >= 2 * length) ?? [1, "ms"];
  return `${Math.round(ms / length)}\u00a0${unit}`;
}

export function size(bytes) {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(bytes, 1)) / 10));
  const value = bytes / 1024 ** power;
  return `${value.toFixed(power > 0 && value < 10 ? 1 : 0)}\u00a0${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}
