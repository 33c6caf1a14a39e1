//! Reads a server's settings from its container's command, variables and files: what a login needs, and what the
//! server may refuse to tell (<https://valkey.io/topics/valkey.conf/>).

use std::collections::BTreeMap;

use flocker_engine::server::{Invocation, Server};

const MAX_FILES: usize = 16;
const MAX_LOGINS: usize = 16;
const MAX_PASSWORD_BYTES: usize = 1024;
/// The variables through which Bitnami's images and Redis Stack take options.
const OPTION_VARIABLES: [&str; 3] = ["REDIS_ARGS", "REDIS_EXTRA_FLAGS", "VALKEY_EXTRA_FLAGS"];

/// It has passwords, and so no `Debug`.
#[derive(Clone, Default)]
pub(super) struct Settings {
    /// Each with its name in lower case and its arguments. Later ones win.
    directives: Vec<(String, Vec<String>)>,
    /// What an entry point may have made the password of.
    guesses: Vec<String>,
}

impl Settings {
    pub(super) async fn read(server: &dyn Server) -> Self {
        Self::of(&server.invocation().await, |path| async move { server.read(&path).await }).await
    }

    async fn of<F: Future<Output = Option<String>>>(
        invocation: &Invocation,
        read: impl Fn(String) -> F,
    ) -> Self {
        let Invocation { command, environment, mounts } = invocation;
        let extra = OPTION_VARIABLES.iter().filter_map(|name| environment.get(*name));
        let words =
            Vec::from_iter(command.iter().chain(extra).flat_map(|word| split(word, environment)));
        let mut directives = options(&words);
        let mut files =
            Vec::from_iter(words.iter().filter(|word| word.ends_with(".conf")).cloned());
        files.extend(included(&directives));
        for _ in 0..MAX_FILES {
            let Some(path) = files.pop() else { break };
            let found = lines(&read(path).await.unwrap_or_default());
            files.extend(included(&found));
            directives.splice(..0, found);
        }

        let mut variables =
            Vec::from_iter(environment.iter().filter(|(name, _)| is_password(name)));
        variables.sort_by_key(|(name, _)| !name.contains("REDIS") && !name.contains("VALKEY"));
        let (paths, values): (Vec<_>, Vec<_>) =
            variables.into_iter().partition(|(name, _)| name.ends_with("_FILE"));
        let mut guesses = Vec::from_iter(values.into_iter().map(|(_, value)| value.clone()));
        let substituted = command.iter().flat_map(|word| word.split("cat ").skip(1));
        let substituted = substituted.filter_map(|rest| rest.split([')', '`']).next());
        let secrets =
            mounts.iter().map(String::as_str).filter(|path| path.starts_with("/run/secrets/"));
        let paths =
            paths.into_iter().map(|(_, path)| path.as_str()).chain(substituted).chain(secrets);
        for path in Vec::from_iter(paths.take(MAX_FILES)) {
            let text = read(expand(path.trim_matches(['"', '\'', ' ']), environment)).await;
            guesses.extend(text.map(|text| text.trim_end().to_owned()));
        }
        // A script may write a configuration file, which is gone or has a name that it does not mention.
        for word in command {
            let written = word
                .split("requirepass ")
                .skip(1)
                .filter_map(|rest| rest.split_whitespace().next());
            guesses.extend(
                written.map(|word| expand(word.trim_matches(['"', '\'', ';']), environment)),
            );
        }
        Self { directives, guesses }
    }

    /// The arguments of each directive with this name, the last first.
    fn all(&self, name: &'static str) -> impl Iterator<Item = &[String]> {
        self.directives
            .iter()
            .rev()
            .filter(move |(own, _)| own == name)
            .map(|(_, words)| &words[..])
    }

    /// Whether it has a `save` rule, as it does by default.
    pub(super) fn saves(&self) -> bool {
        self.all("save").next().is_none_or(|rule| rule.iter().any(|word| !word.is_empty()))
    }

    pub(super) fn appends(&self) -> bool {
        matches!(self.all("appendonly").next(), Some([value, ..]) if value.eq_ignore_ascii_case("yes"))
    }

    /// What a command has been renamed to. Empty if it is disabled.
    pub(super) fn name_of<'a>(&'a self, command: &'a str) -> &'a str {
        let renamed = self.all("rename-command").find_map(|words| match words {
            [old, new, ..] if old.eq_ignore_ascii_case(command) => Some(new.as_str()),
            _ => None,
        });
        renamed.unwrap_or(command)
    }

    /// The arguments for `AUTH` that are worth trying, the likeliest first.
    pub(super) fn logins(&self) -> Vec<Vec<String>> {
        let required =
            self.all("requirepass").filter_map(|words| Some(vec![words.first()?.clone()]));
        let mut users = Vec::from_iter(self.all("user").filter_map(<[_]>::split_first));
        // An application's user may be allowed `INFO`, but not `BGSAVE`.
        users.sort_by_key(|(_, rules)| {
            let is_unrestricted = rules.iter().any(|rule| rule == "+@all" || rule == "allcommands");
            (!is_unrestricted, rules.iter().any(|rule| rule.starts_with('-')))
        });
        let named = users.iter().flat_map(|(user, rules)| {
            let passwords = rules.iter().filter_map(|rule| rule.strip_prefix('>'));
            passwords.map(|password| vec![(*user).clone(), password.to_owned()])
        });
        let guessed = self.guesses.iter().map(|password| vec![password.clone()]);
        // A user's password may be given as a hash.
        let combined = users.iter().flat_map(|(user, _)| {
            self.guesses.iter().map(|password| vec![(*user).clone(), password.clone()])
        });
        let mut logins = Vec::new();
        for login in required.chain(named).chain(guessed).chain(combined) {
            let is_usable = login.iter().all(|word| (1..=MAX_PASSWORD_BYTES).contains(&word.len()));
            if is_usable && !logins.contains(&login) {
                logins.push(login);
            }
            if logins.len() == MAX_LOGINS {
                break;
            }
        }
        logins
    }
}

fn is_password(variable: &str) -> bool {
    variable.contains("PASS") || variable.contains("CLI_AUTH")
}

/// The words in one word of a command, which may be a shell's script.
fn split(word: &str, environment: &BTreeMap<String, String>) -> Vec<String> {
    let is_script =
        word.contains(char::is_whitespace) && (word.contains("--") || word.contains(".conf"));
    match shlex::split(word).filter(|_| is_script) {
        Some(words) => words.iter().map(|word| expand(word, environment)).collect(),
        None => vec![word.to_owned()],
    }
}

/// Replaces `$NAME` and `${NAME...}` where the variable is set.
fn expand(word: &str, environment: &BTreeMap<String, String>) -> String {
    let mut parts = word.split('$');
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let braced = part.strip_prefix('{').and_then(|inner| inner.split_once('}'));
        let inner = braced.map_or(part, |(inner, _)| inner);
        let end =
            inner.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(inner.len());
        let rest = braced.map_or(&inner[end..], |(_, rest)| rest);
        match environment.get(&inner[..end]) {
            Some(value) => text.extend([value.as_str(), rest]),
            None => text.extend(["$", part]),
        }
    }
    text
}

/// Each `--name` with the words up to the next one.
fn options(words: &[String]) -> Vec<(String, Vec<String>)> {
    let groups = words.chunk_by(|_, next| !next.starts_with("--")).filter_map(<[_]>::split_first);
    groups
        .filter_map(|(name, rest)| Some((name.strip_prefix("--")?.to_lowercase(), rest.to_vec())))
        .collect()
}

/// The directives of a configuration or ACL file.
fn lines(text: &str) -> Vec<(String, Vec<String>)> {
    let directive = |line: &str| {
        // Only a whole line is a comment, and `#` also begins a password's hash.
        let words = if line.contains(['"', '\'']) {
            shlex::split(line)?
        } else {
            line.split_whitespace().map(str::to_owned).collect()
        };
        let (name, arguments) = words.split_first().filter(|(name, _)| !name.starts_with('#'))?;
        Some((name.to_lowercase(), arguments.to_vec()))
    };
    text.lines().filter_map(directive).collect()
}

fn included(directives: &[(String, Vec<String>)]) -> Vec<String> {
    let includes = directives.iter().filter(|(name, _)| name == "include" || name == "aclfile");
    includes.filter_map(|(_, arguments)| arguments.first().cloned()).collect()
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    const FILES: [(&str, &str); 6] = [
        (
            "/etc/redis.conf",
            "# requirepass no\nsave \"\"\nrename-command CONFIG \"\"\ninclude /etc/more.conf",
        ),
        (
            "/etc/more.conf",
            "RequirePass \"from file\"\nrename-command bgsave keep\ninclude /etc/more.conf",
        ),
        (
            "/users.acl",
            "user app on >weak +@all -@admin\nuser admin on >strong +@all\nuser old on >x +get",
        ),
        ("/hashed.acl", "user admin on #5e88 +@all"),
        ("/run/secrets/redis", "from-secret\n"),
        ("/key", "from-key\n"),
    ];

    fn settings(command: &[&str], variables: &[(&str, &str)], mounts: &[&str]) -> Settings {
        let invocation = Invocation {
            command: command.iter().map(|word| (*word).to_owned()).collect(),
            environment: variables
                .iter()
                .map(|(name, value)| ((*name).into(), (*value).into()))
                .collect(),
            mounts: mounts.iter().map(|path| (*path).to_owned()).collect(),
        };
        let read = |path: String| async move {
            FILES.iter().find(|(own, _)| *own == path).map(|(_, text)| (*text).to_owned())
        };
        Settings::of(&invocation, read).now_or_never().unwrap()
    }

    #[test]
    fn a_password_is_found_wherever_compose_files_put_it() {
        let script = |text| settings(&["sh", "-c", text], &[("KEY", "from-variable")], &[]);
        for (settings, login) in [
            (settings(&["redis-server", "--requirepass", "a $b", "--port", "1"], &[], &[]), "a $b"),
            (settings(&["--requirepass joined"], &[], &[]), "joined"),
            (script("exec redis-server --requirepass \"$KEY\""), "from-variable"),
            (script("redis-server --requirepass ${KEY:?unset}-2 --port 1"), "from-variable-2"),
            (script("redis-server --requirepass \"$(cat /key)\""), "from-key"),
            (script("echo \"requirepass $KEY\" | redis-server -"), "from-variable"),
            (settings(&["redis-server", "/etc/redis.conf"], &[], &[]), "from file"),
            (settings(&["/run.sh"], &[("REDIS_PASSWORD", "bitnami")], &[]), "bitnami"),
            (settings(&["/run.sh"], &[("VALKEY_PASSWORD_FILE", "/key")], &[]), "from-key"),
            (settings(&["/run.sh"], &[("REDIS_ARGS", "--requirepass stack")], &[]), "stack"),
            (settings(&["/run.sh"], &[], &["/data", "/run/secrets/redis"]), "from-secret"),
            (
                settings(&["--aclfile", "/hashed.acl"], &[("REDISCLI_AUTH", "plain")], &[]),
                "admin,plain",
            ),
        ] {
            let logins = Vec::from_iter(settings.logins().iter().map(|words| words.join(",")));
            assert!(logins.iter().any(|found| found == login), "{login} is not in {logins:?}");
        }
        assert_eq!(
            settings(&["--aclfile", "/users.acl"], &[], &[]).logins()[0],
            ["admin", "strong"]
        );
    }

    #[test]
    fn the_command_overrides_the_file() {
        let file = settings(&["redis-server", "/etc/redis.conf"], &[], &[]);
        assert!(!file.saves() && !file.appends());
        assert_eq!(
            ["CONFIG", "BGSAVE", "INFO"].map(|name| file.name_of(name)),
            ["", "keep", "INFO"]
        );
        assert!(settings(&["/etc/redis.conf", "--save", "60", "1"], &[], &[]).saves());
        assert!(settings(&["redis-server"], &[], &[]).saves());
        let script = settings(&["sh", "-c", "redis-server --save '' --appendonly yes"], &[], &[]);
        assert!(!script.saves() && script.appends());
    }
}
