//! Text from Docker, its runtime or a service's own commands. They are given the service's definition and may quote
//! any of it, so the text goes to the service's log. An error must never get more of it than phrases of a fixed list.

use std::io::Write;

use flocker_base::Private;

/// The phrases that an error may repeat, the more general ones first.
const CAUSES: &[&str] = &[
    "failed to mount local volume",
    "error mounting",
    "executable file not found",
    "exec format error",
    "unable to find user",
    "unable to find group",
    "chdir to cwd",
    "sysctl",
    "rlimit",
    "apparmor",
    "seccomp",
    "unknown capability",
    "invalid runtime name",
    "could not select device driver",
    "error gathering device information",
    "failed to initialize logging driver",
    "unknown log opt",
    "minimum memory limit",
    "range of cpus",
    "port is already allocated",
    "address already in use",
    "no such image",
    "no such file or directory",
    "no such device",
    "not a directory",
    "is a directory",
    "permission denied",
    "operation not permitted",
    "read-only file system",
    "no space left on device",
    "cannot allocate memory",
    "invalid argument",
    "connection refused",
    "no route to host",
    "timed out",
    "not supported",
];

/// The known phrases in a text, if it has any.
pub(crate) fn cause(text: &Private<String>) -> Option<String> {
    let text = text.expose().to_lowercase();
    let found = Vec::from_iter(CAUSES.iter().copied().filter(|cause| text.contains(cause)));
    (!found.is_empty()).then(|| found.join(": "))
}

/// Writes a text to a service's log, and returns what an error may say of it.
pub(crate) fn log(step: &str, text: &Private<String>, log: &mut dyn Write) -> String {
    // One write, because the service appends to the same file. A full disk must not hide the failure itself.
    log.write_all(format!("flocker: {step}: {}\n", text.expose()).as_bytes()).ok();
    cause(text).map_or_else(|| step.to_owned(), |cause| format!("{step}: {cause}"))
}

/// The same in a launcher or a container's shim, whose standard error is the service's log.
pub(crate) fn log_to_stderr(step: &str, text: String) -> String {
    format!("{}; see the service's log", log(step, &Private::new(text), &mut std::io::stderr()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_gets_only_known_phrases_and_the_log_gets_all() {
        for (text, expected) in [
            (
                r#"runc create failed: exec: "serve -p hunter2": executable file not found in $PATH"#,
                "cannot start: executable file not found",
            ),
            ("hunter2: Permission denied", "cannot start: permission denied"),
            ("hunter2 is unheard of", "cannot start"),
        ] {
            let mut written = Vec::new();
            let error = log("cannot start", &Private::new(text.to_owned()), &mut written);
            assert_eq!(error, expected);
            assert_eq!(written, format!("flocker: cannot start: {text}\n").into_bytes());
        }
    }
}
