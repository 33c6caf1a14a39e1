//! What OpenSSH's server reports about the options of keys in `authorized_keys`. Pure.
//!
//! Since release 7.7 it sends, right after a login, one debug message for each line that matched a key on that
//! connection, in the order of the requests (`auth_log_authopts` in its `auth.c`). A message names the options,
//! but not their values. The server itself applies `from` and `expiry-time` whenever it is asked about a key.

use std::collections::BTreeSet;

use super::wire::Fields;

/// What a key without options may do. Every other word of a report is a restriction.
const PERMISSIONS: [&str; 5] =
    ["agent-forwarding", "port-forwarding", "pty", "user-rc", "x11-forwarding"];
/// The word for `verify-required`, which only a signature by the user's own device can satisfy.
const USER_VERIFICATION: &str = "uv";

/// The key with which a node logs in for a user's key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LoginKey {
    /// It stands for this key alone, so the values of its options were written for this key.
    Derived,
    /// It stands for every key.
    Cluster,
}

/// The options of one line.
#[derive(Clone, Debug)]
pub(crate) struct KeyOptions(BTreeSet<String>);

impl KeyOptions {
    /// Reads a debug message. `None` if it is about something else.
    pub(crate) fn read(message: &[u8]) -> Option<Self> {
        // The message's number and a flag come first.
        let text = String::from_utf8_lossy(Fields(message.get(2..)?).bytes().ok()?);
        let (_, options) = text.rsplit_once(": key options:")?;
        // The server writes this word without a space before it.
        let options = options.replace("expires", " ");
        let words = options.split_whitespace().filter(|word| *word != "no-touch-required");
        Some(Self(words.map(str::to_owned).collect()))
    }

    /// Whether a session with the options `login` can do only what these options allow.
    fn allow(&self, login: &Self, key: LoginKey) -> bool {
        self.0.union(&login.0).all(|word| {
            if PERMISSIONS.contains(&word.as_str()) {
                self.0.contains(word)
            } else if self.0.contains(word) {
                key == LoginKey::Derived && word != USER_VERIFICATION && login.0.contains(word)
            } else {
                true
            }
        })
    }
}

/// Whether a login keeps the restrictions of the user's key. The last report is about the login's key. Any of the
/// others may be about the user's. Without reports, only a derived key's line is known to be meant for that user.
pub(crate) fn keeps_restrictions(reports: &[KeyOptions], key: LoginKey) -> bool {
    match reports {
        [] => key == LoginKey::Derived,
        [_] => false,
        [asked @ .., login] => asked.iter().all(|options| options.allow(login, key)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::ssh::wire::{Put as _, message};

    const ALL: &str = " agent-forwarding port-forwarding pty user-rc x11-forwarding";

    fn debug(text: &str) -> Vec<u8> {
        vec![message::DEBUG, 0].put_bytes(text.as_bytes()).put_bytes(b"")
    }

    fn report(words: &str) -> KeyOptions {
        KeyOptions::read(&debug(&format!("/keys:1: key options:{words}"))).expect("a report")
    }

    #[test]
    fn a_login_may_do_no_more_than_the_users_key() {
        let cases: [(&[&str], bool, bool); 13] = [
            (&[ALL, ALL], true, true),
            (&[ALL, " command"], true, true),
            (&[" pty", " pty"], true, true),
            (&[" ptyexpires no-touch-required", " pty"], true, true),
            (&["expires", ""], true, true),
            (&[" pty", ALL], false, false),
            (&[" command", ""], false, false),
            (&[" pty", ALL, ALL], false, false),
            (&[" uv", " uv"], false, false),
            (&[" commandexpires", " command"], false, true),
            (&[" unknown", " unknown"], false, true),
            (&[ALL], false, false),
            (&[], false, true),
        ];
        for (words, with_cluster_key, with_derived_key) in cases {
            let reports = Vec::from_iter(words.iter().copied().map(report));
            let keeps = |key| keeps_restrictions(&reports, key);
            assert_eq!(keeps(LoginKey::Cluster), with_cluster_key, "{words:?}");
            assert_eq!(keeps(LoginKey::Derived), with_derived_key, "{words:?}");
        }
    }

    #[test]
    fn other_messages_are_no_reports() {
        for message in [debug("Forced command."), vec![message::DEBUG], vec![message::DEBUG, 0, 9]]
        {
            assert!(KeyOptions::read(&message).is_none(), "{message:?}");
        }
    }
}
