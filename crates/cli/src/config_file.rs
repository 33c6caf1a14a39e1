//! The agent's configuration file: one `NAME = VALUE` a line, where `NAME` is a flag of `flocker up`.
//! Its settings become arguments, so they are checked exactly as flags are. Flags and environment
//! variables take precedence.

use std::ffi::OsString;
use std::fmt::Write as _;
use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Args as _, Command};
use flocker_api::{ApiError, ErrorCode, Schema};
use flocker_base::settings_file;
use serde::Serialize;

use crate::args::Up;
use crate::{defaults, error};

/// Where the file is, unless `--config` names another.
pub(crate) const DEFAULT_PATH: &str = "/etc/flocker/flocker.conf";
/// The largest file, in bytes.
const MAX_FILE: u64 = 64 * 1024;
/// Flags that are not settings. Tokens are secrets, and the file is not.
const NOT_SETTINGS: [&str; 5] = ["config", "join", "token", "exit-with-parent", "help"];

/// A name and its value.
pub(crate) type Setting = (String, String);

fn command() -> Command {
    let mut command = Up::augment_args(Command::new("up").no_binary_name(true));
    command.build();
    command
}

fn flags(command: &Command) -> impl Iterator<Item = (&str, &Arg)> {
    let named = command.get_arguments().filter_map(|arg| Some((arg.get_long()?, arg)));
    named.filter(|(name, _)| !NOT_SETTINGS.contains(name))
}

/// The argument that says what a setting does; `None` for a switch that is off.
fn argument(arg: &Arg, (name, value): &Setting) -> Option<String> {
    match (arg.get_action().takes_values(), value.to_ascii_lowercase().as_str()) {
        (false, "false") => None,
        (false, "true") => Some(format!("--{name}")),
        _ => Some(format!("--{name}={value}")),
    }
}

/// The value in the text after `=`.
fn unquote(text: &str) -> Result<&str, &'static str> {
    match settings_file::value(text) {
        // Up to release 0.3, quotes and comments became part of a path. A node's data may be there.
        _ if Path::new(text.trim()).is_dir() => Ok(text.trim()),
        None => Err("the closing quote is missing"),
        Some((value, _)) if value.contains('\u{fffd}') => Err("the value is not in UTF-8"),
        Some((value, _)) if value.starts_with(['“', '„', '‘']) => Err("use straight quotes"),
        Some((value, rest)) if rest.is_empty() || rest.starts_with('#') => Ok(value),
        Some(_) => Err("text follows the closing quote"),
    }
}

/// A value as it must be written to be read again; `None` if it cannot be.
fn quote(value: &str) -> Option<String> {
    let forms = ["", "\"", "'"].map(|quote| format!("{quote}{value}{quote}"));
    forms.into_iter().find(|form| settings_file::value(&format!(" {form}")) == Some((value, "")))
}

/// An error is the number of the line and what is wrong with it.
fn parse(file: impl AsRef<[u8]>) -> Result<Vec<Setting>, (usize, String)> {
    let (command, mut settings) = (command(), Vec::new());
    for (number, line) in settings_file::lines(file.as_ref()) {
        let (name, value) = line.split_once('=').ok_or((number, "expected NAME = VALUE".into()))?;
        let value = unquote(value).map_err(|why| (number, why.to_owned()))?;
        let setting = (name.trim().to_owned(), value.to_owned());
        let Some((_, arg)) = flags(&command).find(|(name, _)| *name == setting.0) else {
            let near = flocker_manifest::did_you_mean(&setting.0, flags(&command).map(|it| it.0));
            let near = near.map(|near| format!("; {near}")).unwrap_or_default();
            return Err((number, format!("unknown setting '{}'{near}", setting.0)));
        };
        if let Err(error) = command.clone().try_get_matches_from(argument(arg, &setting)) {
            use clap::error::ErrorKind::{ArgumentConflict, MissingRequiredArgument};
            // Those depend on other lines, and are found when all are put together.
            if !matches!(error.kind(), MissingRequiredArgument | ArgumentConflict) {
                return Err((number, error::of_usage(&error, &[]).message));
            }
        }
        settings.push(setting);
    }
    Ok(settings)
}

/// Reads a file. Only the default one may be missing.
fn read(path: &Path) -> Result<Vec<Setting>, ApiError> {
    let mut bytes = Vec::new();
    match File::open(path).and_then(|file| file.take(MAX_FILE + 1).read_to_end(&mut bytes)) {
        Err(it) if it.kind() == io::ErrorKind::NotFound && path == Path::new(DEFAULT_PATH) => {}
        Err(it) => return Err(error::of_io(format!("cannot read {}: {it}", path.display()), &it)),
        Ok(length) if length as u64 > MAX_FILE => {
            let text = format!("{} is larger than {MAX_FILE} bytes", path.display());
            return Err(ApiError::new(ErrorCode::Usage, text));
        }
        Ok(_) => {}
    }
    parse(bytes).map_err(|(line, why)| {
        ApiError::new(ErrorCode::Usage, format!("{}:{line}: {why}", path.display()))
            .hint("'flocker up --help' lists the settings")
    })
}

fn is_given(matches: &ArgMatches, arg: &Arg) -> bool {
    let source = matches.value_source(arg.get_id().as_str());
    source.is_some_and(|source| source != ValueSource::DefaultValue)
}

/// The arguments for those settings that `given` does not override.
fn arguments(settings: &[Setting], given: &ArgMatches) -> Vec<String> {
    let command = command();
    let wanted = |setting: &Setting| {
        let (_, arg) = flags(&command).find(|(name, _)| *name == setting.0)?;
        if is_given(given, arg) { None } else { argument(arg, setting) }
    };
    settings.iter().filter_map(wanted).collect()
}

/// What the file adds to the arguments of `flocker up`. The default file belongs to the machine's own
/// agent: one with another state directory, or another user's, does not read it.
pub(crate) fn arguments_for_up(given: &ArgMatches) -> Result<Vec<OsString>, ApiError> {
    let path = match given.get_one::<PathBuf>("config") {
        Some(path) => path.as_path(),
        None if defaults::is_root() && !given.contains_id("state_dir") => Path::new(DEFAULT_PATH),
        None => return Ok(Vec::new()),
    };
    Ok(arguments(&read(path)?, given).into_iter().map(OsString::from).collect())
}

/// The socket of the Docker that this machine's agent uses.
pub(crate) fn docker_socket() -> PathBuf {
    own_setting("docker").map_or_else(|| defaults::DOCKER_SOCKET.into(), PathBuf::from)
}

/// The HTTPS port of this machine's agent.
pub(crate) fn https_port() -> u16 {
    own_setting("https-port").and_then(|port| port.parse().ok()).unwrap_or(443)
}

fn own_setting(setting: &str) -> Option<String> {
    let settings = read(Path::new(DEFAULT_PATH)).ok()?;
    settings.into_iter().find(|(name, _)| name == setting).map(|(_, value)| value)
}

fn values(matches: &ArgMatches, arg: &Arg) -> Vec<String> {
    let raw = matches.get_raw(arg.get_id().as_str()).into_iter().flatten();
    raw.map(|value| value.to_string_lossy().into_owned()).collect()
}

fn matches(arguments: &[String]) -> Result<ArgMatches, ApiError> {
    command()
        .try_get_matches_from(arguments)
        .map_err(|error| error::of_usage(&error, &[]).hint("'flocker up --help' lists the options"))
}

/// Checks flags of `flocker up`, and converts them to settings.
pub(crate) fn settings_of(arguments: &[String]) -> Result<Vec<Setting>, ApiError> {
    let (command, matches, mut settings) = (command(), matches(arguments)?, Vec::new());
    for arg in command.get_arguments() {
        if matches.value_source(arg.get_id().as_str()) != Some(ValueSource::CommandLine) {
            continue;
        }
        let name = arg.get_long().unwrap_or_default();
        for value in values(&matches, arg) {
            if NOT_SETTINGS.contains(&name)
                || value.contains(char::is_control)
                || quote(&value).is_none()
            {
                let text = format!("--{name} cannot be written to a configuration file as given");
                return Err(ApiError::new(ErrorCode::Usage, text));
            }
            settings.push((name.to_owned(), value));
        }
    }
    Ok(settings)
}

/// Settings as the lines of a file.
pub(crate) fn lines(settings: &[Setting]) -> String {
    settings.iter().map(|(name, value)| line(name, value)).collect()
}

fn line(name: &str, value: &str) -> String {
    format!("{name} = {}\n", quote(value).as_deref().unwrap_or(value))
}

/// The options that an agent would start with.
#[derive(Debug, Serialize)]
pub(crate) struct Effective {
    file: PathBuf,
    settings: Vec<Sourced>,
}

#[derive(Debug, Serialize)]
struct Sourced {
    name: String,
    values: Vec<String>,
    /// `file`, `environment` or `default`.
    source: &'static str,
}

impl Schema for Effective {
    const SCHEMA: &'static str = "flocker.config/1";
}

impl Effective {
    pub(super) fn load(file: Option<PathBuf>) -> Result<Self, ApiError> {
        let file = file.unwrap_or_else(|| DEFAULT_PATH.into());
        let matches = matches(&arguments(&read(&file)?, &matches(&[])?))?;
        let sourced = |(name, arg): (&str, &Arg)| Sourced {
            name: name.to_owned(),
            values: values(&matches, arg),
            source: match matches.value_source(arg.get_id().as_str()) {
                Some(ValueSource::CommandLine) => "file",
                Some(ValueSource::EnvVariable) => "environment",
                _ => "default",
            },
        };
        Ok(Self { file, settings: flags(&command()).map(sourced).collect() })
    }

    /// As a configuration file, with a section for each source.
    pub(super) fn text(&self) -> String {
        let mut text = String::new();
        let file = format!("From {}", self.file.display());
        for (source, heading, prefix) in [
            ("file", file.as_str(), ""),
            ("environment", "From the environment", ""),
            ("default", "Defaults; for those without a value see 'flocker up --help'", "#"),
        ] {
            let mut settings = self.settings.iter().filter(|it| it.source == source).peekable();
            if settings.peek().is_some() {
                let _ = writeln!(text, "{}# {heading}", if text.is_empty() { "" } else { "\n" });
            }
            for Sourced { name, values, .. } in settings {
                if values.is_empty() {
                    let _ = writeln!(text, "{prefix}{name} =");
                }
                for value in values {
                    let _ = write!(text, "{prefix}{}", line(name, value));
                }
            }
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(text: &str) -> Vec<String> {
        text.split_whitespace().map(str::to_owned).collect()
    }

    #[test]
    fn flags_override_the_file() {
        let text =
            "# c\nname = a\n region=eu \nwitness = true\nbandwidth = us=1MB/s\nbandwidth = 2MB/s";
        let given = matches(&words("--name b")).expect("valid");
        assert_eq!(
            arguments(&parse(text).expect("valid"), &given),
            words("--region=eu --witness --bandwidth=us=1MB/s --bandwidth=2MB/s")
        );
    }

    #[test]
    fn a_mistake_is_reported_with_its_line() {
        for (line, part) in [
            ("regoin = eu", "did you mean 'region'"),
            ("lease = 1h", "--lease"),
            ("witness = yes", "--witness"),
            ("region", "NAME = VALUE"),
            ("state-dir = '/a", "quote is missing"),
            ("seeds = 'a', 'b'", "follows the closing"),
            ("token = secret", "unknown setting"),
        ] {
            let (number, why) = parse(format!("name = a\n{line}")).expect_err(line);
            assert!(number == 2 && why.contains(part), "{why}");
        }
    }

    #[test]
    fn flags_survive_as_a_file() {
        let settings = settings_of(&words("--witness --seeds a,b --lease 5s")).expect("valid");
        assert_eq!(lines(&settings), "witness = true\nlease = 5s\nseeds = a\nseeds = b\n");
        assert_eq!(parse(lines(&settings)), Ok(settings));
        assert!(settings_of(&["--docker=/a\nwitness = true".to_owned()]).is_err());
        assert!(settings_of(&words("--token secret")).is_err());
    }

    #[test]
    fn quotes_comments_and_encodings_do_not_change_a_setting() {
        let given = matches(&[]).expect("valid");
        for text in [
            "state-dir = \"/a#b\" # disk",
            "state-dir = /a#b\t# disk",
            "\u{feff}# first\rstate-dir='/a#b'\rwitness = FALSE\r",
        ] {
            let wide = [0xfeff].into_iter().chain(text.encode_utf16()).flat_map(u16::to_le_bytes);
            for file in [Vec::from(text), wide.collect()] {
                assert_eq!(arguments(&parse(file).expect(text), &given), ["--state-dir=/a#b"]);
            }
        }
        let settings = settings_of(&["--state-dir=/a #\"b".to_owned()]).expect("valid");
        assert_eq!(parse(lines(&settings)), Ok(settings));
    }

    #[test]
    fn a_directory_that_was_created_with_a_comment_in_its_name_stays_in_use() {
        let directory = tempfile::Builder::new().suffix(" # disk").tempdir().expect("a directory");
        let path = directory.path().to_str().expect("UTF-8");
        assert_eq!(unquote(path), Ok(path));
    }
}
