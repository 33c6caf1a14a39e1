//! What to type here for a command of Docker, Compose or Swarm. It only suggests, and never runs one.

const SPELLINGS: &[(&str, &str)] = &[
    ("build", "deploy"),
    ("container", "service"),
    ("context create", "context add"),
    ("info", "status"),
    ("inspect", "service show"),
    ("kill", "stop"),
    ("node inspect", "node show"),
    ("rm", "service rm"),
    ("scale", "service scale"),
    ("secret create", "secret set"),
    ("service create", "deploy"),
    ("service inspect", "service show"),
    ("service ps", "service show"),
    ("service rollback", "rollback"),
    ("service update", "deploy"),
    ("stack rm", "down"),
    ("stack", "deploy"),
    ("swarm join-token", "token create"),
    ("swarm", "node add"),
    ("up --build", "deploy"),
    ("up -d", "deploy"),
    ("volume inspect", "volume show"),
];

/// A hint for arguments that could not be parsed, if they are a command of Docker's.
pub(crate) fn hint(words: &[&str]) -> Option<String> {
    let begins = |theirs: &str| words.starts_with(&theirs.split(' ').collect::<Vec<_>>());
    let (_, ours) = SPELLINGS.iter().find(|(theirs, _)| begins(theirs))?;
    Some(format!("in Flocker this is 'flocker {ours}'"))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::args::Cli;

    fn exists(words: &str) -> bool {
        let root = Cli::command();
        words.split(' ').try_fold(&root, |command, word| command.find_subcommand(word)).is_some()
    }

    #[test]
    fn each_hint_leads_from_a_missing_command_to_an_existing_one() {
        for (theirs, ours) in SPELLINGS {
            assert!(!exists(theirs) && exists(ours), "{theirs}");
            let words: Vec<&str> = theirs.split(' ').chain(["web"]).collect();
            assert!(
                hint(&words).expect(theirs).ends_with(&format!("'flocker {ours}'")),
                "{theirs}"
            );
        }
        assert_eq!(hint(&["stauts"]), None);
    }
}
