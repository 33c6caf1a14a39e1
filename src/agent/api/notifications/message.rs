//! Words a notification for each kind of receiver. A problem's text reaches no header and no markup of the
//! receiver's, and loses the parts that may hold a password. Pure.

use flocker_base::{ClusterId, Name, WallTime};
use http::Request;
use http::header::CONTENT_TYPE;
use serde::Serialize;
use serde_json::json;

use super::address::Address;
use crate::agent::api::status::causes::{Fault, Problem};
use crate::api::{ReceiverKind, Severity};
use crate::engine::CHECK_FAILED;

/// Together these keep a message within ntfy's 4,096 bytes.
const MAX_LINE_BYTES: usize = 500;
const MAX_EFFECTS: usize = 5;
/// Leaves room for the title in Discord's 2,000 characters.
const MAX_DISCORD_BYTES: usize = 1800;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum State {
    Firing,
    Resolved,
    Test,
}

#[derive(Clone, Debug)]
pub(super) struct Message {
    pub(super) state: State,
    pub(super) fault: Fault,
    pub(super) severity: Severity,
    pub(super) text: String,
    effects: Vec<String>,
    command: Option<String>,
}

impl Message {
    pub(super) fn new(state: State, fault: Fault, severity: Severity, text: &str) -> Self {
        Self { state, fault, severity, text: line(text), effects: Vec::new(), command: None }
    }

    pub(super) fn test() -> Self {
        Self::new(
            State::Test,
            Fault::Other(String::new()),
            Severity::Warning,
            "notifications reach this receiver",
        )
    }

    pub(super) fn firing(problem: &Problem) -> Self {
        let Problem { fault, entry, effects: all, .. } = problem;
        let mut effects: Vec<_> =
            all.iter().take(MAX_EFFECTS).map(|effect| line(&effect.text)).collect();
        effects.extend(
            (all.len() > MAX_EFFECTS).then(|| format!("and {} more", all.len() - MAX_EFFECTS)),
        );
        // A message is read later, when a promotion may no longer be right.
        let command =
            entry.command.as_deref().filter(|_| !matches!(fault, Fault::NoMaster(_))).map(line);
        Self {
            effects,
            command,
            ..Self::new(State::Firing, fault.clone(), entry.severity, &entry.text)
        }
    }

    /// The same for the beginning and the end of a problem.
    pub(super) fn id(&self) -> String {
        format!("{:.16}", blake3::hash(json!(self.fault).to_string().as_bytes()).to_hex().as_str())
    }

    pub(super) fn request(
        &self,
        kind: ReceiverKind,
        address: &Address,
        cluster: ClusterId,
        node: &Name,
        at: WallTime,
    ) -> http::Result<Request<String>> {
        let (word, priority) = match (self.state, self.severity) {
            (State::Firing, Severity::Critical) => ("Critical", "urgent"),
            (State::Firing, Severity::Warning) => ("Warning", "high"),
            (State::Resolved, _) => ("Resolved", "default"),
            (State::Test, _) => ("Test", "default"),
        };
        let title = format!("Flocker cluster {} ({node})", cluster.short());
        let mut text = format!("{word}: {}", self.text);
        text.extend(self.effects.iter().map(|effect| format!("\n- {effect}")));
        text.extend(self.command.iter().map(|command| format!("\nNext: {command}")));
        let post = |content| Request::post("/").header(CONTENT_TYPE, content);
        let document = match kind {
            ReceiverKind::Heartbeat => return Request::get("/").body(String::new()),
            ReceiverKind::Ntfy => {
                return post("text/plain; charset=utf-8")
                    .header("title", title)
                    .header("priority", priority)
                    .body(text);
            }
            _ if address.is_discord() => {
                let text = truncate(&text, MAX_DISCORD_BYTES).replace('`', "'");
                json!({"content": format!("```\n{text}\n```{title}"), "allowed_mentions": {"parse": []}})
            }
            ReceiverKind::Slack => {
                // Other services that accept Slack's format take these for mentions in plain text too.
                for group in ["all", "channel", "everyone", "here"] {
                    text = text.replace(&format!("@{group}"), &format!("@\u{200b}{group}"));
                }
                let text = text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
                json!({"text": format!("{text}\n{title}"), "mrkdwn": false, "unfurl_links": false, "unfurl_media": false})
            }
            _ => json!({
                "schema": "flocker.notification/1", "cluster": cluster, "sent_by": node, "at_unix_ms": at,
                "id": self.id(), "state": self.state, "severity": self.severity,
                "text": self.text, "effects": self.effects, "command": self.command,
            }),
        };
        post("application/json").body(document.to_string())
    }
}

/// One line of limited length, without characters that control or reorder it.
fn line(text: &str) -> String {
    let is_special =
        |c: char| c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    truncate(&redact(text), MAX_LINE_BYTES).replace(is_special, " ")
}

fn truncate(text: &str, bytes: usize) -> &str {
    (0..=bytes).rev().find_map(|end| text.get(..end)).unwrap_or_default()
}

/// Removes a health check's output and a hook's command line. Nodes, also those of earlier releases, report
/// both as part of a text, so they are found by the engine's words around them.
fn redact(text: &str) -> String {
    if let Some((before, rest)) = text.split_once(CHECK_FAILED) {
        let (how, _output) = rest.split_once(')').unwrap_or_default();
        let open = before.matches('(').count().saturating_sub(before.matches(')').count());
        return format!("{before}{CHECK_FAILED}{how}{}", ")".repeat(open + 1));
    }
    let hook = text
        .rsplit_once("' failed (")
        .and_then(|(start, rest)| Some((start.split_once('\'')?.0, rest)));
    hook.map_or_else(
        || text.to_owned(),
        |(before, rest)| format!("{before}a command failed ({rest}"),
    )
}
