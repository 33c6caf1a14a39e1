// Graphs of the last day. The page draws empty frames, and `plotGraphs` fills them with uPlot.

import { element, muted, size, span, time } from "./dom.js";
import { read } from "./store.js";

const MINUTE_MS = 60000;
const DAY_MS = 24 * 60 * MINUTE_MS;
// A short history is not stretched over the whole width.
const MIN_RANGE_MS = 30 * MINUTE_MS;
// An older value is not shown as the present one.
const CURRENT_MS = 3 * MINUTE_MS;
const HEIGHT = 120;
const METRICS = [
  { field: "cpu_milli", title: "CPU", format: (milli) => `${(milli / 10).toFixed(milli < 100 ? 1 : 0)}%` },
  { field: "memory_bytes", title: "Memory", format: size },
  { field: "disk_bytes", title: "Disk", format: size },
  { field: "requests", title: "Requests a minute", format: (count) => count.toLocaleString() },
  { field: "lag_ms", title: "Replication lag", format: span },
];

// By the key of their frame.
const wanted = new Map();
const plots = new Map();

// `kind` is `node` or `service`.
export function graphs(kind, name) {
  const { data, error } = read([`${kind}-usage`, name], 20000);
  if (!data) return element("p", error ? "bad" : "muted", error ?? "Loading");
  const now = read(["status"], 2000).data.at_unix_ms;
  const figure = (metric) => {
    const last = data.points.findLast((point) => point[metric.field] != null);
    if (!last) return null;
    const frame = element("div", "graph");
    frame.dataset.foreign = `${kind}/${name}/${metric.field}`;
    wanted.set(frame.dataset.foreign, { metric, points: data.points, now });
    const value = now - last.at_unix_ms < CURRENT_MS ? metric.format(last[metric.field]) : "–";
    return element("figure", "", element("figcaption", "", muted(metric.title), " ", value), frame);
  };
  return [
    element("div", "graphs", METRICS.map(figure)),
    data.points.length === 0 && element("p", "muted", "Nothing has been measured yet. A sample is taken each minute."),
    data.silent.length > 0 && element("p", "warn", `Without the samples of ${data.silent.join(", ")}`),
  ];
}

// A minute without a sample is a gap.
function columns(points, field, now) {
  const values = new Map(points.map((point) => [point.at_unix_ms, point[field]]));
  const last = Math.max(points.at(-1).at_unix_ms, now - (now % MINUTE_MS));
  const first = Math.max(last - DAY_MS, Math.min(points[0].at_unix_ms, last - MIN_RANGE_MS));
  const times = Array.from({ length: (last - first) / MINUTE_MS + 1 }, (_, index) => first + index * MINUTE_MS);
  return [times, times.map((at) => values.get(at) ?? null)];
}

function create(frame, { format }) {
  const { color: line, borderTopColor: grid, textDecorationColor: label } = getComputedStyle(frame);
  const axis = { stroke: label, font: "11px system-ui", grid: { stroke: grid, width: 1 }, ticks: { show: false } };
  const clock = (ms) => new Date(ms).toLocaleTimeString([], { hour: "2-digit", minute: "2-digit", hourCycle: "h23" });
  const describe = (plot) => {
    const [at, value] = plot.data.map((column) => column[plot.cursor.idx]);
    plot.over.title = value == null ? "" : `${time(at)}: ${format(value)}`;
  };
  const options = {
    width: frame.clientWidth,
    height: HEIGHT,
    ms: 1,
    legend: { show: false },
    cursor: { y: false },
    hooks: { setCursor: [describe] },
    scales: { y: { range: (_plot, _least, most) => [0, Math.max(4, most * 1.1)] } },
    axes: [
      { ...axis, size: 24, values: (_plot, ticks) => ticks.map(clock) },
      { ...axis, size: 58, space: 24, values: (_plot, ticks) => ticks.map(format) },
    ],
    series: [{}, { stroke: line, width: 1.5, points: { size: 3, fill: line } }],
  };
  return new globalThis.uPlot(options, [[], []], frame);
}

const isZoomed = ({ data: [times], scales: { x } }) => x.min > times[0] || x.max < times.at(-1);

export function plotGraphs() {
  for (const [frame, { plot }] of plots) {
    if (frame.isConnected) continue;
    plot.destroy();
    plots.delete(frame);
  }
  for (const frame of document.querySelectorAll(".graph")) {
    const { metric, points, now } = wanted.get(frame.dataset.foreign) ?? {};
    if (!metric) continue;
    if (!plots.has(frame)) plots.set(frame, { plot: create(frame, metric) });
    const shown = plots.get(frame);
    if (shown.points !== points && !isZoomed(shown.plot)) shown.plot.setData(columns(points, metric.field, now));
    if (shown.plot.width !== frame.clientWidth) shown.plot.setSize({ width: frame.clientWidth, height: HEIGHT });
    shown.points = points;
  }
  wanted.clear();
}
