// The buttons that change the cluster. Each opens a dialog with a preview, and acts only when that is confirmed.

import { button, element, time } from "./dom.js";
import { invalidate, isAdmin, request } from "./store.js";

const failure = (error) => ({ text: "", warnings: [], obstacles: [error.message] });

function describe({ text, warnings, obstacles }) {
  const paragraphs = (className, lines) => lines.filter(Boolean).map((line) => element("p", className, line.trimEnd()));
  return [...paragraphs("", [text]), ...paragraphs("warn", warnings), ...paragraphs("bad", obstacles)];
}

// `action` returns the request for the present values of the inputs in `content`.
function confirm(verb, subject, { content, action }) {
  const report = Object.assign(element("div", "report"), { role: "status" });
  const inputs = element("fieldset", "", content);
  const cancel = button("Cancel", () => dialog.close(), { autofocus: true });
  const accept = button(verb, apply, { className: "primary" });
  const title = element("h2", "", `${verb} ${subject}?`);
  const dialog = element("dialog", "", title, inputs, report, element("div", "buttons", cancel, accept));
  let previewed;

  async function preview() {
    const asked = (previewed = action());
    accept.disabled = true;
    report.replaceChildren("Checking…");
    const answer = await request("/preview", asked).catch(failure);
    if (asked !== previewed) return;
    report.replaceChildren(...describe(answer));
    accept.disabled = answer.obstacles.length > 0;
  }

  async function apply(event) {
    // The second half of a double click on the button that opened the dialog is no confirmation.
    if (event.detail > 1) return;
    accept.remove();
    inputs.disabled = true;
    cancel.textContent = "Close";
    title.textContent = `${verb} ${subject}: in progress`;
    report.replaceChildren("It continues if you close this dialog.");
    const answer = await request("/apply", previewed).catch(failure);
    const hasFailed = answer.obstacles.length > 0;
    title.textContent = `${verb} ${subject}: ${hasFailed ? "not completed" : "done"}`;
    report.replaceChildren(...describe(answer));
    if (hasFailed && !dialog.open) document.body.appendChild(dialog).showModal();
    invalidate();
  }

  Object.assign(dialog, { ariaLabel: title.textContent, onchange: preview, onclose: () => dialog.remove() });
  document.body.appendChild(dialog).showModal();
  preview();
}

function offer(verb, subject, form) {
  return isAdmin() && button(verb, () => confirm(verb, subject, form()), { ariaLabel: `${verb} ${subject}` });
}

export function restart(service) {
  const effect = service.volume ? "It is unavailable until it has started again." : "Its instances are replaced.";
  return offer("Restart", service.title, () => ({
    content: element("p", "", ["completed", "failed"].includes(service.state) ? "It runs again." : effect),
    action: () => ({ restart: { service: service.name } }),
  }));
}

export function move(service, status) {
  const volume = status.volumes.find(({ name }) => name === service.volume);
  const targets = status.nodes.filter((node) => node.liveness === "live" && !node.witness && !node.availability && node.name !== volume?.master);
  if (!volume || targets.length === 0) return null;
  return offer("Move", service.title, () => {
    const target = element("select", "", targets.map((node) => new Option(`${node.name} (${node.region})`, node.name)));
    const others = status.services.filter((other) => other.volume === service.volume && other.name !== service.name);
    const effect = `Its volumes move with it${others.map((other) => `, and so does ${other.name}`).join("")}.`;
    return {
      content: [element("p", "", effect), element("label", "", "To ", target)],
      action: () => ({ move: { service: service.name, to: target.value } }),
    };
  });
}

export function drain(node) {
  const form = (kind, effect) => () => ({ content: element("p", "", effect), action: () => ({ [kind]: { node: node.name } }) });
  const canDrain = !node.witness && !["drained", "retired"].includes(node.availability);
  return [
    canDrain && offer("Drain", node.name, form("drain", "Its services move to other nodes. It keeps its replicas and votes.")),
    node.availability && offer("Undrain", node.name, form("undrain", "It accepts services again.")),
  ];
}

export function rollBack(service, revision, drawChanges) {
  return offer("Roll back", `${service.title} to revision ${revision.number}`, () => {
    const data = Object.assign(element("input"), { type: "checkbox" });
    const effect = ` Also restore its volumes to ${time(revision.replaced_unix_ms)}. This affects services that share them. Later writes are kept as a branch.`;
    return {
      content: [element("p", "", drawChanges(revision)), revision.snapshot && element("label", "", data, effect)],
      action: () => ({ "roll-back": { service: service.name, revision: revision.number, data: data.checked } }),
    };
  });
}

// The choice is made in the dialog, where new snapshots do not shift the list.
export function restore(volume, snapshots) {
  return offer("Restore", volume.title, () => {
    const option = ({ id, name, labels = [], taken_unix_ms }) => new Option(`${time(taken_unix_ms)} (${[name, ...labels].join(", ")})`, id);
    const snapshot = element("select", "", snapshots.map(option));
    return {
      content: element("label", "", "To the snapshot of ", snapshot),
      action: () => ({ restore: { volume: volume.name, member: volume.member, snapshot: snapshot.value } }),
    };
  });
}

// `target` has the number of a release, or the name of a restore point.
export function rollBackProject(project, title, target) {
  const effect = target.point
    ? "The project stops, and gets the definitions and the data of that time. Later writes are kept as a restore point."
    : "The services get the definitions of that release. The volumes keep their present data.";
  return offer("Roll back", `project ${project} to ${title}`, () => ({
    content: element("p", "", effect),
    action: () => ({ "roll-back-project": { project, ...target } }),
  }));
}
