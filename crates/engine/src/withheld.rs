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
    "cannot log in",
    "save failed",
];

/// Ends an error whose full text is in the service's log.
const SEE_LOG: &str = "; see the service's log";

/// How release 0.5 began each text that quotes a private value, and what is said in its place.
const QUOTING_STEPS: &[(&str, &str)] = &[
    ("Docker cannot create the container: ", "Docker cannot create the container"),
    ("Docker cannot populate the new volume: ", "Docker cannot populate the new volume"),
    ("Docker refuses volume ", "Docker refuses a volume"),
    ("cannot start image '", "cannot start its image"),
    ("the Docker setting '", "a Docker setting is invalid"),
    ("': cannot run ", "': cannot run the program"),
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
    format!("{}{SEE_LOG}", log(step, &Private::new(text), &mut std::io::stderr()))
}

/// A stored failure without the command or the output that release 0.5 may have put into it.
#[must_use]
pub fn stored_failure(text: &str) -> String {
    let steps = QUOTING_STEPS.iter().filter_map(|(start, step)| Some((text.find(start)?, *step)));
    let steps = steps.filter(|_| !text.contains(SEE_LOG));
    let hook = text.find("' failed (").map(|end| {
        let start = if text.starts_with('\'') { None } else { text.find(": '") };
        (start.map_or(0, |at| at + 2).min(end), "the command failed")
    });
    let check = text.find("its health check failed (").and_then(|start| {
        let length = text.get(start..)?.find("): ")?;
        Some((start + length + 1, ""))
    });
    let is_probe =
        |at: &usize| text.get(*at..).and_then(|rest| rest.split(' ').nth(2)) == Some("on");
    let probe = text.find("GET /").filter(is_probe).map(|at| (at, "its health path failed"));
    let first = steps.chain(hook).chain(check).chain(probe).min();
    let Some((at, step)) = first else { return text.to_owned() };
    let (before, quoting) = text.split_at_checked(at).unwrap_or_default();
    log(&format!("{before}{step}"), &Private::new(quoting.to_owned()), &mut std::io::sink())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_that_an_earlier_release_stored_loses_what_it_quotes() {
        for (stored, expected) in [
            (
                "skipped a snapshot of db: 'sh -c echo: 'hunter2'' failed (exit code 1): see /a",
                "skipped a snapshot of db: the command failed",
            ),
            ("'hunter2' failed (exit code 1): see /a", "the command failed"),
            (
                "service 'a': Docker cannot start image 'b': hunter2: executable file not found",
                "service 'a': Docker cannot start its image: executable file not found",
            ),
            (
                "service 'a': cannot run /hunter2: Permission denied",
                "service 'a': cannot run the program: permission denied",
            ),
            (
                "its health check failed (exit code 1): hunter2: connection refused",
                "its health check failed (exit code 1): connection refused",
            ),
            ("on a: GET /?key=hunter2 on 10.0.0.1:80", "on a: its health path failed"),
        ] {
            assert_eq!(stored_failure(stored), expected);
            assert_eq!(stored_failure(expected), expected);
        }
        let present = "Docker cannot start image 'b': error mounting; see the service's log";
        assert_eq!(stored_failure(present), present);
    }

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
