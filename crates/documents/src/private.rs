//! Which settings anyone may see, and how a document hides the values of all others. Pure.
//!
//! Nothing here may judge a value by its look, or a variable by its name.

use flocker_base::private::HIDDEN;

use crate::{
    FieldChange, PlanReply, ProjectOutcome, ReleaseReply, RevisionList, ServiceReply, VolumeReply,
};

/// The query parameter with which a request asks for private values.
pub const SHOW_VALUES: &str = "show-values";

/// What is shown for the new value of a private setting that had another.
const CHANGED: &str = "(changed, hidden)";

/// The settings whose values are names, paths of mounts, numbers or fixed words.
const HARMLESS: &[&str] = &[
    "carry-sessions",
    "certificate",
    "container_name",
    "copies on",
    "cpus",
    "default variables",
    "direct",
    "docker-socket",
    "drain-timeout",
    "engine",
    "expose",
    "failover",
    "first volume",
    "fixed-primary",
    "group",
    "healthcheck from image",
    "healthcheck.interval",
    "healthcheck.retries",
    "healthcheck.start_period",
    "healthcheck.timeout",
    "hook-failure",
    "hook-timeout",
    "image",
    "image_id",
    "instances",
    "job",
    "keep-all",
    "keep-daily",
    "keep-hourly",
    "lag-limit",
    "leads to",
    "links",
    "log-directory",
    "main port",
    "mem_limit",
    "member-of",
    "network of",
    "network_mode",
    "networks",
    "password-files",
    "pinned",
    "placement",
    "platform",
    "primary.follow",
    "primary.name",
    "proxy-protocol",
    "pull_policy",
    "remote-replicas",
    "replicas",
    "restart",
    "restart-on-data-loss",
    "runs snapshot hooks",
    "schedule",
    "secrets",
    "shared-paths",
    "size",
    "snapshot-every",
    "stop_grace_period",
    "storage",
    "volumes",
];

/// The same for the settings whose names go on with a path, a URL or another name.
const HARMLESS_PREFIXES: &[&str] = &[
    "data at ",
    "depends_on.",
    "ipv4_address.",
    "links.",
    "mount ",
    "nocopy ",
    "peers.",
    "route ",
    "secret ",
    "update_config.",
    "writer of ",
];

/// Whether anyone may see the value of this setting. A setting that is not listed is private.
#[must_use]
pub fn is_harmless(setting: &str) -> bool {
    HARMLESS.contains(&setting) || HARMLESS_PREFIXES.iter().any(|start| setting.starts_with(start))
}

/// A document that can hold private values.
pub trait Hide: Sized {
    /// Replaces each private value with a placeholder. Every field stays, and a second call changes nothing.
    fn hide(&mut self);

    /// The document for a reader who has asked for its private values, or has not.
    #[must_use]
    fn hidden_unless(mut self, shows_values: bool) -> Self {
        if !shows_values {
            self.hide();
        }
        self
    }
}

impl Hide for FieldChange {
    fn hide(&mut self) {
        if is_harmless(&self.field) {
            return;
        }
        let after = if self.before.is_some() { CHANGED } else { HIDDEN };
        self.before = self.before.is_some().then(|| HIDDEN.to_owned());
        self.after = self.after.is_some().then(|| after.to_owned());
    }
}

impl Hide for PlanReply {
    fn hide(&mut self) {
        self.changes.iter_mut().flat_map(|change| &mut change.fields).for_each(Hide::hide);
    }
}

impl Hide for ReleaseReply {
    fn hide(&mut self) {
        match &mut self.reply.outcome {
            ProjectOutcome::Planned(plan) => plan.hide(),
            ProjectOutcome::Deployed(_) | ProjectOutcome::Fetching(_) => {}
        }
    }
}

impl Hide for RevisionList {
    fn hide(&mut self) {
        self.revisions.iter_mut().flat_map(|revision| &mut revision.changes).for_each(Hide::hide);
    }
}

impl Hide for ServiceReply {
    fn hide(&mut self) {
        let Self::Details(details) = self else { return };
        for setting in details.definition.iter_mut().filter(|own| !is_harmless(&own.name)) {
            HIDDEN.clone_into(&mut setting.value);
        }
    }
}

impl Hide for VolumeReply {
    fn hide(&mut self) {
        let Self::Details(details) = self else { return };
        hide_words(&mut details.before_snapshot);
        hide_words(&mut details.after_snapshot);
    }
}

/// Replaces a command with one placeholder, unless it is empty.
pub fn hide_words(words: &mut Vec<String>) {
    if !words.is_empty() {
        *words = vec![HIDDEN.to_owned()];
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(field: &str, before: Option<&str>, after: Option<&str>) -> FieldChange {
        FieldChange {
            field: field.to_owned(),
            before: before.map(str::to_owned),
            after: after.map(str::to_owned),
        }
    }

    #[test]
    fn a_value_is_hidden_unless_its_setting_is_listed() {
        for field in [
            "command",
            "entrypoint",
            "healthcheck.test",
            "environment.DB_DSN",
            "environment.image",
            "before-snapshot",
            "primary.test",
            "share at /data",
            "docker.Sysctls",
            "a setting of a later release",
        ] {
            for (given, expected) in [
                ((Some("a"), Some("b")), (Some(HIDDEN), Some(CHANGED))),
                ((None, Some("b")), (None, Some(HIDDEN))),
                ((Some("a"), None), (Some(HIDDEN), None)),
            ] {
                let given = change(field, given.0, given.1);
                let expected = change(field, expected.0, expected.1);
                assert_eq!(given.clone().hidden_unless(true), given);
                assert_eq!(given.hidden_unless(false), expected);
                assert_eq!(expected.clone().hidden_unless(false), expected);
            }
        }
        for field in ["image", "mount /data", "healthcheck.retries"] {
            let given = change(field, Some("a"), Some("b"));
            assert_eq!(given.clone().hidden_unless(false), given);
        }
    }
}
