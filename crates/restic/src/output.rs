//! Interprets what restic prints. Pure.

use std::io;

use bytes::Bytes;
use serde_json::Value;

use crate::{ResticError, Update};

/// The longest line: a list of snapshots, or a cluster's definitions.
pub(crate) const MAX_LINE: usize = 256 << 20;
/// The longest cause in an error, in characters.
const MAX_CAUSE: usize = 400;
/// While the repository is being opened, this many failed requests end the call.
const MAX_OPENING_FAILURES: u32 = 3;
/// Parts of restic's messages about stored data that is corrupt or lost.
const DAMAGE: [&str; 5] = [
    "ciphertext verification failed",
    "invalid data returned",
    "repository contains errors",
    "not found in repository",
    "is too short",
];

#[derive(Debug, Default)]
pub(crate) struct Output {
    result: Bytes,
    /// The files and bytes that are done.
    done: [u64; 2],
    opening_failures: u32,
    first_error: Option<String>,
    last_error: String,
    is_damaged: bool,
    /// Whether the location has refused to delete a file. `prune`, and `forget` before 0.19, then exit with 0.
    has_undeleted: bool,
}

impl Output {
    /// Takes a line of the standard output, and returns the progress if there has been any.
    pub(super) fn line(&mut self, line: Bytes) -> Option<Update> {
        if !line.starts_with(br#"{"message_type":"status""#) {
            if line.starts_with(b"{") || line.starts_with(b"[") {
                self.result = line;
            }
            return None;
        }
        let status: Value = serde_json::from_slice(&line).ok()?;
        let sum = |names: &[&str]| names.iter().filter_map(|name| status[name].as_u64()).sum();
        let done = [sum(&["files_done", "files_restored"]), sum(&["bytes_done", "bytes_restored"])];
        let has_advanced = std::mem::replace(&mut self.done, done) != done;
        has_advanced.then(|| Update::Bytes { done: done[1], total: sum(&["total_bytes"]) })
    }

    /// Takes a line of the standard error, and returns the cause if it announces a retry.
    pub(super) fn error(&mut self, line: &str) -> io::Result<Option<String>> {
        let parsed: Value = serde_json::from_str(line).unwrap_or_default();
        let message =
            parsed["message"].as_str().or(parsed["error"]["message"].as_str()).unwrap_or(line);
        let text = message.trim().lines().next().unwrap_or_default().trim_start_matches("Fatal: ");
        self.is_damaged |= DAMAGE.iter().any(|part| text.contains(part));
        self.has_undeleted |=
            text.starts_with("unable to remove ") && text.ends_with(" from the repository");
        if let Some((request, rest)) = text.split_once(" returned error, retrying after ") {
            rest.split_once(": ").map_or(rest, |(_, cause)| cause).clone_into(&mut self.last_error);
            // Later on, there is work to lose.
            let is_opening = self.done == [0, 0]
                && ["<config/", "<key/", "Save(<lock/"].iter().any(|file| request.contains(file));
            self.opening_failures += u32::from(is_opening);
            if self.opening_failures >= MAX_OPENING_FAILURES {
                return Err(io::Error::other("check the location and the credentials"));
            }
            return Ok((!is_opening).then(|| self.last_error.clone()));
        }
        // restic would succeed, and an older snapshot would pass for the latest.
        if text.starts_with("Ignoring ") && text.contains("failed to load snapshot") {
            text.clone_into(&mut self.last_error);
            return Err(io::Error::other(
                "if this persists, move that file out of snapshots/ to use the other backups",
            ));
        }
        if !text.is_empty() {
            self.first_error.get_or_insert_with(|| text.to_owned());
            text.clone_into(&mut self.last_error);
        }
        Ok(None)
    }

    /// The outcome, given the exit code or why there is none.
    pub(super) fn finish(
        self,
        ended: io::Result<i32>,
        url: &str,
        redact: impl Fn(&str) -> String,
    ) -> Result<Bytes, ResticError> {
        let mut causes: Vec<String> =
            self.first_error.into_iter().chain([self.last_error]).collect();
        let ended = ended.map_err(|why| causes.push(why.to_string()));
        causes.retain(|cause| !cause.is_empty());
        causes.dedup();
        let states = ["already exists", "already initialized", "already contains"];
        let exists = causes.iter().any(|cause| {
            cause.starts_with("create ") && states.iter().any(|state| cause.contains(state))
        });
        let shorten = |cause: &String| {
            redact(cause.rsplit("Fatal: ").next().unwrap_or(cause))
                .chars()
                .filter(|letter| !letter.is_control())
                .take(MAX_CAUSE)
                .collect()
        };
        let cause = causes.iter().map(shorten).collect::<Vec<String>>().join("; ");
        Err(match ended {
            Ok(0 | 3) if self.has_undeleted => {
                ResticError::Undeleted { url: url.to_owned(), cause }
            }
            Ok(0) => return Ok(self.result),
            Ok(3) => ResticError::Partial(cause),
            Ok(10) => ResticError::Missing(url.to_owned()),
            Ok(11) => ResticError::Locked(url.to_owned()),
            Ok(12) => ResticError::WrongKey(url.to_owned()),
            _ if exists => ResticError::Exists(url.to_owned()),
            _ if self.is_damaged => ResticError::Other(format!("{url} is damaged: {cause}")),
            _ => ResticError::Other(format!("cannot use {url}: {cause}")),
        })
    }
}
