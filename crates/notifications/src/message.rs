//! Words a notification for each kind of receiver. A problem's text reaches no header and no markup of the
//! receiver's. Only summaries are sent, because a whole text may quote a password. Pure.

use flocker_agent::diagnosis::status::causes::Group;
use flocker_api::{ReceiverKind, Severity};
use flocker_base::{ClusterId, Name, WallTime};
use flocker_documents::finding::{Finding, Kind};
use http::Request;
use http::header::CONTENT_TYPE;
use serde::Serialize;
use serde_json::json;

use crate::address::Address;
use crate::alert::Alert;

/// Together these keep a message within ntfy's 4,096 bytes.
const MAX_LINE_BYTES: usize = 500;
const MAX_EFFECTS: usize = 5;
/// Leaves room for the title in Discord's 2,000 characters.
const MAX_DISCORD_BYTES: usize = 1800;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum State {
    Firing,
    Resolved,
    Test,
}

#[derive(Clone, Debug)]
pub struct Message {
    pub state: State,
    pub alert: Alert,
    pub text: String,
    effects: Vec<String>,
    pub command: Option<String>,
}

impl Message {
    fn new(state: State, alert: Alert, text: &str) -> Self {
        let alert = Alert { text: line(&alert.text), is_confirmed: false, ..alert };
        Self { state, alert, text: line(text), effects: Vec::new(), command: None }
    }

    pub fn test() -> Self {
        let text = "notifications reach this receiver";
        let finding = Finding::warning(Kind::Unknown.of_cluster(), text.to_owned());
        Self::new(State::Test, Alert::new(&finding, None), text)
    }

    pub fn firing(problem: &Group, unconfirmed: Option<&Alert>) -> Self {
        let cause = &problem.cause;
        let all = problem.summaries();
        let mut effects: Vec<_> = all.iter().take(MAX_EFFECTS).map(|effect| line(effect)).collect();
        effects.extend(
            (all.len() > MAX_EFFECTS).then(|| format!("and {} more", all.len() - MAX_EFFECTS)),
        );
        // A message is read later, and lacks the details that a decision needs.
        let command = match cause.id.kind {
            Kind::NoMaster => Some("flocker status"),
            Kind::FieldConflict | Kind::NameConflict => Some("flocker conflict ls"),
            Kind::PendingEdit => Some("flocker pending ls"),
            Kind::Quarantined => Some("flocker quarantine ls"),
            _ => cause.command.as_deref(),
        };
        let command =
            command.or((cause.text != cause.summary).then_some("flocker status")).map(line);
        let alert = Alert::new(cause, unconfirmed);
        Self { effects, command, ..Self::new(State::Firing, alert, &cause.summary) }
    }

    pub(super) fn resolved(alert: &Alert) -> Self {
        Self::new(State::Resolved, alert.clone(), &alert.resolution())
    }

    /// The record that remains once the receiver has confirmed this message.
    pub fn confirmed(&self) -> Option<Alert> {
        (self.state == State::Firing).then(|| Alert { is_confirmed: true, ..self.alert.clone() })
    }

    pub fn request(
        &self,
        kind: ReceiverKind,
        address: &Address,
        cluster: ClusterId,
        node: &Name,
        at: WallTime,
    ) -> http::Result<Request<String>> {
        let (word, priority) = match (self.state, self.alert.severity) {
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
                "id": self.alert.id(), "state": self.state, "severity": self.alert.severity,
                "kind": self.alert.problem().kind, "subject": self.alert.problem().subject,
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
    truncate(text, MAX_LINE_BYTES).replace(is_special, " ")
}

fn truncate(text: &str, bytes: usize) -> &str {
    (0..=bytes).rev().find_map(|end| text.get(..end)).unwrap_or_default()
}
