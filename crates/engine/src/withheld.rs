//! Text from Docker, its runtime or a service's own commands. They are given the service's definition and may quote
//! any of it, so the text goes to the service's log. An error must never get more of it than phrases of a fixed list.

use std::io::Write;

use flocker_base::Private;
use flocker_base::private::HIDDEN;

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

/// What may come before a value of a definition. The first is any quotation that no word introduces, such as a hook.
const BEFORE_VALUES: &[&str] = &[": '", "': cannot run ", "volume's owner to ", "GET /"];

/// What this release says in place of such a value.
const HARMLESS_VALUES: &[&str] = &["the program: ", "the service's user: "];

/// The steps whose next colon may be followed by a program's output.
const STEPS_WITH_OUTPUT: &[&str] = &[
    "Docker cannot create the container",
    "Docker cannot populate the new volume",
    "Docker refuses volume ",
    "cannot start image '",
    "the Docker setting '",
    "its health check failed",
    "did not save its data",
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

/// A stored failure up to the first place where release 0.5 may have quoted something. All that follows is private,
/// except for the known phrases. The end of a quotation is never looked for, because it may have been truncated.
#[must_use]
pub fn stored_failure(text: &str) -> String {
    let is_private = |at: &usize| !HARMLESS_VALUES.iter().any(|it| text[*at..].starts_with(it));
    let values = BEFORE_VALUES
        .iter()
        .filter_map(|mark| Some(text.find(mark)? + mark.trim_end_matches(['\'', '/']).len()))
        .chain(text.starts_with('\'').then_some(0))
        .filter(is_private)
        .map(|at| (at, HIDDEN));
    let outputs = STEPS_WITH_OUTPUT.iter().filter(|_| !text.contains(SEE_LOG)).filter_map(|step| {
        let start = text.find(step)?;
        Some((start + text[start..].find(": ")?, ""))
    });
    let Some((at, placeholder)) = values.chain(outputs).min() else { return text.to_owned() };
    let (harmless, private) = text.split_at(at);
    log(
        &format!("{harmless}{placeholder}"),
        &Private::new(private.to_owned()),
        &mut std::io::sink(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_that_an_earlier_release_stored_loses_what_it_quotes() {
        for (stored, expected) in [
            (
                "skipped a snapshot of db: 'sh -c echo: 'hunter2'' failed (exit code 1): see /a",
                "skipped a snapshot of db: (hidden)",
            ),
            ("'hunter2' failed (exit code 1): see /a", "(hidden)"),
            ("volume db: before-snapshot: 'psql -p hunt", "volume db: before-snapshot: (hidden)"),
            ("on a: GET /?key=hunt", "on a: GET (hidden)"),
            (
                "cannot change the new volume's owner to hunter2: Operation not permitted",
                "cannot change the new volume's owner to (hidden): operation not permitted",
            ),
            (
                "read replica a did not save its data: hunter2 (exit code 1)",
                "read replica a did not save its data",
            ),
            (
                "service 'a': Docker cannot start image 'b': hunter2: executable file not found",
                "service 'a': Docker cannot start image 'b': executable file not found",
            ),
            (
                "service 'a': cannot run /hunter2: Permission denied",
                "service 'a': cannot run (hidden): permission denied",
            ),
            (
                "its health check failed (exit code 1): hunter2: connection refused",
                "its health check failed (exit code 1): connection refused",
            ),
            ("on a: GET /?key=hunter2 on 10.0.0.1:80", "on a: GET (hidden)"),
        ] {
            assert_eq!(stored_failure(stored), expected);
            assert_eq!(stored_failure(expected), expected);
        }
        for present in [
            "Docker cannot start image 'b': error mounting; see the service's log",
            "cannot start service 'a': cannot run the program: no such file or directory",
            "before-snapshot: the command failed (exit code 1): see /a",
        ] {
            assert_eq!(stored_failure(present), present);
        }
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
