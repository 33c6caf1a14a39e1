//! The HTTPS listener, API tokens and the audit log as text.

use flocker_api::access::{AccessStatus, ApiTokenStatus, AuditEntry};
use flocker_base::Name;
use flocker_protocol::style::Style;

use super::tables::{finish, plain};
use super::values::{clean, time};

pub(crate) fn listeners(status: &AccessStatus, style: &Style) -> String {
    if status.port.is_none() {
        return "the HTTPS API is disabled; 'flocker api enable' opens it\n".to_owned();
    }
    let mut table = plain();
    table.set_header(["NODE", "ADDRESS"]);
    for listener in &status.listeners {
        let closed = || format!("closed: {}", listener.error.as_deref().unwrap_or_default());
        table.add_row([
            listener.node.to_string(),
            clean(&listener.url.clone().unwrap_or_else(closed)),
        ]);
    }
    let next =
        "Next: flocker api-token create NAME --projects PROJECT --role deploy --expires 90d\n";
    finish(&table, style) + if status.tokens.is_empty() { next } else { "" }
}

/// Its role and name, and then what else there is to say. `width` is that of the longest name.
pub(crate) fn token(token: &ApiTokenStatus, width: usize) -> String {
    let listed = |label: &str, all: &[String]| {
        (!all.is_empty()).then(|| format!("{label} {}", all.join(", ")))
    };
    let expiry = |at| format!("{} {}", if token.expired { "expired" } else { "expires" }, time(at));
    let details = [
        listed("projects", &token.projects),
        token.expires.map(expiry),
        token.last_used.map(|at| format!("last used {}", time(at))),
        listed("grants", &token.grants),
    ];
    let details = Vec::from_iter(details.into_iter().flatten()).join("; ");
    let line = format!("{:<6} {:<width$}  {}", token.role, token.name.as_str(), clean(&details));
    format!("{}\n", line.trim_end())
}

pub(crate) fn audit(entries: &[AuditEntry], style: &Style) -> String {
    if entries.is_empty() {
        return "no calls are recorded\n".to_owned();
    }
    let mut table = plain();
    table.set_header(["TIME", "BY", "FROM", "NODE", "PROJECT", "ACTION", "RESULT"]);
    for entry in entries {
        let why = entry
            .reason
            .as_deref()
            .filter(|_| style.wide)
            .or(entry.code.map(|code| code.meaning()));
        let result =
            why.map_or_else(|| entry.result.to_string(), |why| format!("{}: {why}", entry.result));
        let project = entry.project.as_ref().map_or("-", Name::as_str);
        let at = time(entry.at);
        table.add_row(
            [&*at, &entry.by, &entry.origin, entry.node.as_str(), project, &entry.action, &result]
                .map(clean),
        );
    }
    finish(&table, style)
}
