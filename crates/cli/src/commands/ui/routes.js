// A project's routes with their rules and certificates, and its schedules with their results.

import { element, failure, mark, muted, span, table, time } from "./dom.js";
import { read } from "./store.js";

const MAX_RUNS = 5;
// A certificate is renewed long before this.
const EXPIRY_WARNING_MS = 7 * 86400000;

const hostOf = (url) => url.match(/^https?:\/\/([^/:]+)/)?.[1];

function certificateOf(url) {
  const host = hostOf(url);
  const covers = (entry) => entry.host === host || entry.host === host?.replace(/^[^.]+/, "*");
  return read(["certificates"], 60000).data?.hosts.find(covers);
}

// Only an HTTP route without a wildcard can be opened.
function link(url) {
  if (!hostOf(url) || url.includes("*")) return url;
  return Object.assign(element("a", "", url), { href: url, target: "_blank", rel: "noreferrer" });
}

function rules({ redirect, basic_auth, allow, forward_auth, strip_prefix } = {}) {
  const all = [
    redirect && `redirects to ${redirect.to}`,
    basic_auth && "password",
    allow && `only from ${allow.join(", ")}`,
    forward_auth && `asks ${forward_auth.service}`,
    strip_prefix && "strips its path",
  ];
  return all.filter(Boolean).map((text) => element("span", "chip", text));
}

function certificate(url, now) {
  const found = certificateOf(url);
  if (!found) return null;
  if (read(["certificates"], 60000).error) return element("div", "small", mark("warning", "certificate unknown"));
  if (found.expires_unix_ms == null) return element("div", "", mark("warning", "no certificate yet"));
  const left = found.expires_unix_ms - now;
  const [state, text] = left <= 0 ? ["critical", "has expired"] : [left < EXPIRY_WARNING_MS ? "warning" : "active", `expires in ${span(left)}`];
  return Object.assign(element("div", "small", mark(state, `certificate ${text}`)), { title: time(found.expires_unix_ms) });
}

export function routesOf(service, status) {
  const own = status.routes.filter((route) => route.service === service.name);
  return own.map(({ route }) => element("div", "", link(route), " ", rules(status.route_rules?.[route]), certificate(route, status.at_unix_ms)));
}

const jobsOf = (project) => (project == null ? {} : read(["jobs", project], 30000));

export function jobOf({ project, name }) {
  const jobs = jobsOf(project).data?.jobs ?? {};
  return Object.hasOwn(jobs, name) ? jobs[name] : null;
}

function result(run) {
  const state = run.exit_code === 0 ? "completed" : (run.exit_code ?? run.error) == null ? "starting" : "failed";
  const text = run.error ?? (run.exit_code == null ? "running" : `exit code ${run.exit_code}`);
  return element("div", "", mark(state, text), " ", muted(time(run.started_unix_ms)), run.duration_ms != null && muted(`, ${span(run.duration_ms)}`));
}

export function schedules(project, services) {
  const row = (service) => {
    const { schedule, off, next_unix_ms, runs } = jobOf(service);
    const next = next_unix_ms == null ? muted(off ? "off in this copy" : "stopped") : time(next_unix_ms);
    return [service.label, element("code", "", schedule), next, runs.length > 0 ? runs.slice(0, MAX_RUNS).map(result) : muted("none yet")];
  };
  return [table("schedules", ["Job", "Schedule", "Next run", "Last runs"], services.filter(jobOf), row), failure("the schedules", jobsOf(project))];
}
