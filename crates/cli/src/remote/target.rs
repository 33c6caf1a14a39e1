//! Decides which agent a command means. Pure, apart from the contexts that it asks for.

use flocker_api::{ApiError, ErrorCode};

use super::contexts::{Contexts, LOCAL, MAX_HOSTS};
use super::{Host, Nodes};

/// What either the flags or the environment say.
#[derive(Clone, Debug, Default)]
pub(crate) struct Choice {
    pub(crate) host: Option<String>,
    pub(crate) context: Option<String>,
    pub(crate) socket: bool,
}

impl Choice {
    pub(crate) fn of_environment() -> Self {
        let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
        Self {
            host: variable("FLOCKER_HOST"),
            context: variable("FLOCKER_CONTEXT"),
            socket: variable("FLOCKER_SOCKET").is_some(),
        }
    }

    fn count(&self) -> usize {
        [self.host.is_some(), self.context.is_some(), self.socket].iter().filter(|it| **it).count()
    }

    /// Whether it names another machine.
    pub(crate) fn is_remote(&self) -> bool {
        self.host.is_some() || self.context.as_deref().is_some_and(|name| name != LOCAL)
    }
}

/// The agent that a command means.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Target {
    /// The one on this machine, because nothing else is chosen.
    Default,
    /// The one on this machine, by the user's choice.
    Local,
    Remote(Nodes),
}

/// Flags go before the environment, and that before the current context. Two choices on one level are
/// an error: a guess could change the wrong cluster.
pub(crate) fn choose(
    flags: &Choice,
    environment: &Choice,
    contexts: impl FnOnce() -> Result<Contexts, ApiError>,
) -> Result<Target, ApiError> {
    let (choice, names) = match flags.count() {
        0 => (environment, "FLOCKER_HOST, FLOCKER_CONTEXT and FLOCKER_SOCKET"),
        _ => (flags, "--host, --context and --socket"),
    };
    if choice.count() > 1 {
        return Err(ApiError::new(ErrorCode::Usage, format!("{names} are mutually exclusive"))
            .hint("use only one of them"));
    }
    if let Some(text) = &choice.host {
        let hosts = text.split(',').map(|one| one.trim().parse()).collect::<Result<Vec<Host>, _>>();
        let hosts = hosts.map_err(|why| {
            ApiError::new(ErrorCode::Usage, format!("invalid host: {why}")).hint(
                "use ssh://[USER@]HOST[:PORT] or https://HOST[:PORT], and commas between several",
            )
        })?;
        if hosts.len() > MAX_HOSTS {
            return Err(ApiError::new(
                ErrorCode::Usage,
                format!("at most {MAX_HOSTS} hosts can be listed"),
            ));
        }
        return Ok(Target::Remote(Nodes { context: None, hosts, cluster: None }));
    }
    if choice.socket || choice.context.as_deref() == Some(LOCAL) {
        return Ok(Target::Local);
    }
    let contexts = contexts()?;
    match choice.context.as_ref().or(contexts.current.as_ref()) {
        Some(name) => contexts.nodes(name).map(Target::Remote),
        None => Ok(Target::Default),
    }
}

#[cfg(test)]
mod tests {
    use flocker_base::ClusterId;

    use super::*;

    fn chosen(flags: &Choice, environment: &Choice) -> String {
        let mut all = Contexts { current: Some("prod".to_owned()), ..Contexts::default() };
        for name in ["prod", "test"] {
            let host = name.parse().expect("a host");
            all.add(name, ClusterId::from_bytes([1; 16]), &host).expect("added");
        }
        match choose(flags, environment, || Ok(all)) {
            Ok(Target::Remote(nodes)) => nodes.hosts[0].to_string(),
            Ok(other) => format!("{other:?}"),
            Err(error) => format!("{:?}", error.code),
        }
    }

    #[test]
    fn flags_go_before_the_environment_and_that_before_the_current_context() {
        let none = Choice::default();
        let host = Choice { host: Some("a".to_owned()), ..Choice::default() };
        let socket = Choice { socket: true, ..Choice::default() };
        let context = |name: &str| Choice { context: Some(name.to_owned()), ..Choice::default() };
        let both = Choice { socket: true, ..host.clone() };
        for (flags, environment, wanted) in [
            (&none, &none, "ssh://prod"),
            (&none, &socket, "Local"),
            (&none, &context("test"), "ssh://test"),
            (&socket, &host, "Local"),
            (&host, &socket, "ssh://a"),
            (&context("local"), &host, "Local"),
            (&context("typo"), &none, "NotFound"),
            (&both, &none, "Usage"),
            (&none, &both, "Usage"),
        ] {
            assert_eq!(chosen(flags, environment), wanted, "{flags:?} {environment:?}");
        }
    }
}
