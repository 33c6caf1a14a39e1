//! Words a notification for each kind of receiver. Names and log lines stay text: they reach no header,
//! and no markup of the receiver's. Pure.

use flocker_base::{ClusterId, Name, WallTime};
use http::Request;
use http::header::CONTENT_TYPE;
use serde::Serialize;
use serde_json::json;

use crate::agent::api::status::causes::{Fault, Problem};
use crate::api::{ReceiverKind, Severity};

/// Together these keep a message within ntfy's 4,096 bytes.
const MAX_LINE_BYTES: usize = 500;
const MAX_EFFECTS: usize = 5;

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
        let title = format!("Flocker cluster {}", cluster.short());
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
            ReceiverKind::Slack => {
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
    let kept = text.char_indices().take_while(|(at, c)| at + c.len_utf8() <= MAX_LINE_BYTES);
    kept.map(|(_, c)| if is_special(c) { ' ' } else { c }).collect()
}
