//! Completes the names of projects, services, volumes, secrets and nodes. An argument's value name says which.

use std::time::Duration;

use clap::{CommandFactory as _, Parser as _};
use clap_complete::Shell;
use flocker_manifest::loader::{self, Loaded, Options};

use crate::args::Cli;
use crate::commands::{Context, deploy};
use crate::names::project_of;
use crate::output::{self, Ended};

/// A shell waits no longer for a cluster.
const TIMEOUT: Duration = Duration::from_secs(3);

const BASH: &str = r#"_flocker() {
    local name words
    COMPREPLY=()
    read -ra words <<<"${COMP_LINE:0:COMP_POINT}x"
    [[ $2 == -* || ${words[${#words[@]}-1]} == *:* ]] || while read -r name; do
        [[ $name == "$2"* ]] && COMPREPLY+=("$name")
    done < <("$1" complete-names -- "${words[@]:1:${#words[@]}-2}" 2>/dev/null)
    [[ ${COMPREPLY[0]-} == *: ]] && compopt -o nospace 2>/dev/null
    ((${#COMPREPLY[@]})) || _flocker_generated "$@"
}

_flocker_generated() {"#;

const ZSH: &str = r#"_flocker() {
    local -a names
    [[ $PREFIX == -* ]] || names=(${(f)"$($words[1] complete-names -- ${(Q)words[2,CURRENT-1]} 2>/dev/null)"})
    compadd -S '' -- ${(M)names:#*:} || compadd -a names || _flocker_generated "$@"
}

_flocker_generated() {"#;

const FISH: &str =
    "complete -c flocker -a '(flocker complete-names -- (commandline -opc)[2..] 2>/dev/null)'\n";

/// A generated script that also asks for names.
pub(super) fn extend(shell: Shell, script: &str) -> String {
    match shell {
        Shell::Bash => script.replacen("_flocker() {", BASH, 1),
        Shell::Zsh => script.replacen("_flocker() {", ZSH, 1),
        Shell::Fish => [script, FISH].concat(),
        _ => script.to_owned(),
    }
}

#[derive(Debug)]
struct Position {
    command: String,
    value_name: String,
    /// The global options so far, which choose the cluster and the project.
    options: Vec<String>,
}

/// What follows these words.
fn position(words: &[String]) -> Option<Position> {
    let mut root = Cli::command();
    root.build();
    let (mut command, mut words, mut options, mut count) = (&root, words.iter(), Vec::new(), 0);
    let argument = loop {
        let Some(word) = words.next() else {
            let last = command
                .get_positionals()
                .last()
                .filter(|last| last.get_num_args().is_some_and(|range| range.max_values() > 1));
            break command.get_positionals().nth(count).or(last)?;
        };
        let (flag, value) =
            word.split_once('=').map_or((word.as_str(), None), |(flag, value)| (flag, Some(value)));
        let option =
            command.get_opts().filter(|option| !option.is_require_equals_set()).find(|option| {
                option.get_long().is_some_and(|long| flag == format!("--{long}"))
                    || option.get_short().is_some_and(|short| flag == format!("-{short}"))
            });
        if let Some(option) = option {
            let Some(value) = value.or_else(|| words.next().map(String::as_str)) else {
                break option;
            };
            let is_global = root.get_arguments().any(|global| global.get_id() == option.get_id());
            options.extend(is_global.then(|| format!("{flag}={value}")));
        } else if let Some(subcommand) = command.find_subcommand(word) {
            command = subcommand;
        } else if !word.starts_with('-') {
            count += 1;
        }
    };
    let value_name = argument.get_value_names()?.iter().take(count + 1).next_back()?.to_string();
    Some(Position { command: command.get_name().to_owned(), value_name, options })
}

/// Prints nothing if the names cannot be found.
pub(crate) async fn print(words: &[String]) -> Result<(), Ended> {
    let found = tokio::time::timeout(TIMEOUT, Box::pin(find(words))).await.ok().flatten();
    output::result(&found.into_iter().flatten().map(|name| name + "\n").collect::<String>())
}

fn texts<T: ToString>(names: impl IntoIterator<Item = T>) -> Vec<String> {
    names.into_iter().map(|name| name.to_string()).collect()
}

async fn find(words: &[String]) -> Option<Vec<String>> {
    let Position { command, value_name, options } = position(words)?;
    let kind = ["SERVICE", "VOLUME", "SECRET", "NODE", "PROJECT"]
        .into_iter()
        .find(|kind| value_name.contains(kind))?;
    if kind == "SERVICE"
        && ["deploy", "pull", "run"].contains(&command.as_str())
        && let Some(services) = in_file()
    {
        return Some(services);
    }
    let has_socket = options.iter().any(|option| option.starts_with("--socket"));
    let cli = Cli::try_parse_from([texts(["flocker", "version"]), options].concat()).ok()?;
    let context = Context::new(cli.global, has_socket);
    context.connect().await.ok()?;
    let all = context.names().await.ok()?;
    let names = match (kind, project_of(&all, &context.scope().ok()?).ok()?) {
        ("SERVICE", Some(project)) => texts(project.services.keys()),
        ("SERVICE", None) => texts(&all.services),
        ("VOLUME", Some(project)) => texts(project.volumes.keys()),
        ("VOLUME", None) => texts(&all.volumes),
        ("SECRET", project) => texts(project?.secrets.keys()),
        ("PROJECT", _) => texts(all.projects.iter().map(|project| &project.name)),
        _ => {
            texts(context.client(TIMEOUT).status().await.ok()?.nodes.iter().map(|node| &node.name))
        }
    };
    let end = if value_name.contains("SERVICE:") { ":" } else { "" };
    Some(names.into_iter().map(|name| name + end).collect())
}

fn in_file() -> Option<Vec<String>> {
    let options = Options { profiles: texts(["*"]), ..deploy::options(None).ok()? };
    let Loaded::Project(project, _) = loader::load(&options).ok()?.0 else { return None };
    Some(texts(project.deployment.services.iter().map(|draft| &draft.name)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_words_so_far_decide_what_is_completed() {
        for (line, expected) in [
            ("exec -it -u root", Some("SERVICE")),
            ("run web", Some("COMMAND")),
            ("-p shop stop web db", Some("SERVICE -p=shop")),
            ("move web --context=live --to", Some("NODE --context=live")),
            ("ps -p", Some("PROJECT")),
            ("service show web", None),
            ("volume", None),
        ] {
            let found = position(&texts(line.split(' ')));
            let found =
                found.map(|found| [vec![found.value_name], found.options].concat().join(" "));
            assert_eq!(found.as_deref(), expected, "{line}");
        }
    }
}
