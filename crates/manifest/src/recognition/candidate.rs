//! What recognition reads of one service.

use std::collections::{BTreeMap, BTreeSet};

use flocker_model::{ContainerSpec, Endpoints};

use super::kinds::{KINDS, WITH_QUORUM};

/// The longest name that is derived from an image. It leaves room for a number.
const MAX_SOFTWARE: usize = 48;
/// The text of one service, beyond which further files without a known setting are ignored.
const MAX_TEXT_BYTES: usize = 1 << 20;

/// A service. Its texts are in lower case, with hyphens for underscores.
#[derive(Debug)]
pub struct Candidate {
    pub(super) name: String,
    /// Its host names and addresses.
    pub(super) hosts: BTreeSet<String>,
    /// Its own names for other services.
    pub(super) links: BTreeMap<String, String>,
    networks: BTreeSet<String>,
    /// Its image's name, without registry, tag and a trailing number.
    pub(super) software: String,
    programs: String,
    /// Its program and subcommand, which tell apart the services of one image.
    pub(super) role: Vec<String>,
    /// Its command, its variables, and the files with a known setting.
    pub(super) settings: String,
    /// Its health check and its other files.
    pub(super) other_text: String,
    pub(super) instances: usize,
    pub(super) may_be_member: bool,
}

fn normal(text: &str) -> String {
    text.to_ascii_lowercase().replace('_', "-").replace(['\n', '\t', ';'], " ")
}

/// A name without the number at its end.
pub(super) fn stem(name: &str) -> &str {
    name.trim_end_matches(|c: char| c.is_ascii_digit()).trim_end_matches('-')
}

fn image_name(container: &ContainerSpec) -> &str {
    container.image.rsplit('/').next().unwrap_or_default()
}

fn software(container: &ContainerSpec) -> String {
    let name = image_name(container).chars().take_while(|c| ![':', '@'].contains(c));
    let name = name.map(|c| if c.is_ascii_alphanumeric() { c.to_ascii_lowercase() } else { '-' });
    match stem(&name.take(MAX_SOFTWARE).collect::<String>()) {
        "" => "cluster".to_owned(),
        name => name.to_owned(),
    }
}

fn programs(container: &ContainerSpec, command: &[String]) -> String {
    let first = container.entrypoint.iter().flatten().chain(command).next();
    normal(&format!("{} {}", image_name(container), first.map_or("", String::as_str)))
}

/// Whether this software is known to stop when one of two members is down.
#[must_use]
pub fn needs_majority(container: &ContainerSpec, command: &[String]) -> bool {
    let programs = programs(container, command);
    WITH_QUORUM.iter().any(|name| programs.contains(name))
}

/// Joins words, but not those that disable one of Redis's commands.
fn join_settings<'a>(mut words: impl Iterator<Item = &'a str>) -> String {
    let mut joined = String::from(" ");
    while let Some(word) = words.next().map(normal) {
        if word.ends_with("rename-command") {
            words.next();
        } else if !word.contains("disable-commands=") {
            joined.extend([&word, " "]);
        }
    }
    joined
}

impl Candidate {
    /// `None` if the service runs no known software.
    #[must_use]
    pub fn new(
        endpoints: &Endpoints,
        container: &ContainerSpec,
        settings: (&[String], &BTreeMap<String, String>),
        instances: usize,
    ) -> Option<Self> {
        Some(Self::of(endpoints, container, settings, instances)).filter(Self::is_known)
    }

    /// A service that runs any software.
    #[must_use]
    pub fn of(
        endpoints: &Endpoints,
        container: &ContainerSpec,
        (command, variables): (&[String], &BTreeMap<String, String>),
        instances: usize,
    ) -> Self {
        let names = endpoints.networks.values().flatten().chain([&endpoints.name]);
        let addresses = container.options.behaviour().addresses.into_values();
        let addresses = addresses.map(|address| address.to_string());
        let words = container.entrypoint.iter().flatten().chain(command);
        let is_verb = |word: &&String| word.chars().all(|c| c.is_ascii_alphabetic());
        let variables: Vec<_> =
            variables.iter().map(|(name, value)| format!("{name}={value}")).collect();
        let check = container.check.iter().flat_map(|check| &check.test);
        Self {
            name: normal(&endpoints.name),
            hosts: names.map(|name| normal(name)).chain(addresses).collect(),
            links: endpoints.links.iter().map(|(alias, to)| (normal(alias), normal(to))).collect(),
            networks: endpoints.networks.keys().cloned().collect(),
            software: software(container),
            programs: programs(container, command),
            role: words.clone().take(2).take_while(is_verb).cloned().collect(),
            settings: join_settings(
                words.chain(&variables).flat_map(|word| word.split_whitespace()),
            ),
            other_text: join_settings(check.flat_map(|word| word.split_whitespace())),
            instances,
            may_be_member: true,
        }
    }

    /// Keeps the service out of every cluster, unless `may_be_member`. What it says of others still counts.
    #[must_use]
    pub fn eligible(self, may_be_member: bool) -> Self {
        Self { may_be_member, ..self }
    }

    /// Adds a configuration file, without its comments: those of a stock file mention every setting.
    pub(crate) fn add_file(&mut self, text: &str) {
        let mut parts = text.trim_start_matches('\u{feff}').split("<!--");
        let first = parts.next().into_iter();
        let parts = first.chain(parts.filter_map(|part| Some(part.split_once("-->")?.1)));
        let lines = parts.flat_map(|part| part.split(['\n', '\r'])).map(str::trim);
        let lines =
            lines.filter(|line| ![";", "//", "%", "-- "].iter().any(|mark| line.starts_with(mark)));
        let text =
            join_settings(lines.flat_map(|line| {
                line.split_whitespace().take_while(|word| !word.starts_with('#'))
            }));
        let kinds = KINDS.iter().filter(|kind| self.runs(kind.programs));
        let markers =
            kinds.flat_map(|kind| kind.peers.iter().chain(kind.shared).chain(&kind.distinct));
        if markers.flat_map(|marker| marker.split('+')).any(|part| text.contains(part)) {
            self.settings.push_str(&text);
        } else if self.other_text.len() < MAX_TEXT_BYTES {
            self.other_text.push_str(&text);
        }
    }

    /// The word or address after a marker. A setting that is switched off has none.
    pub(super) fn value(&self, marker: &str) -> Option<&str> {
        value_in(&self.settings, marker)
    }

    pub(super) fn has_any(&self, markers: &[&str]) -> bool {
        markers.iter().any(|marker| self.value(marker).is_some())
    }

    /// Whether one of these is switched on in any of its texts.
    pub(super) fn enables(&self, markers: &[&str]) -> bool {
        let value =
            |marker: &&str| self.value(marker).or_else(|| value_in(&self.other_text, marker));
        markers.iter().filter_map(value).any(|value| value != "0")
    }

    pub(super) fn runs(&self, programs: &[&str]) -> bool {
        programs.iter().any(|name| self.programs.contains(name))
    }

    pub(super) fn is_known(&self) -> bool {
        KINDS.iter().any(|kind| self.runs(kind.programs))
    }

    /// A service without networks uses its node's, or another service's.
    pub(super) fn reaches(&self, other: &Self) -> bool {
        self.networks.is_empty()
            || other.networks.is_empty()
            || !self.networks.is_disjoint(&other.networks)
    }
}

fn value_in<'a>(text: &'a str, marker: &str) -> Option<&'a str> {
    let rest = marker.split('+').try_fold("", |_, part| Some(text.split_once(part)?.1))?;
    let rest = rest.trim_start_matches(|c: char| !c.is_ascii_alphanumeric());
    let value = rest.split(|c: char| !c.is_ascii_alphanumeric() && !"-.:/,".contains(c)).next()?;
    Some(value.trim_end_matches(',')).filter(|value| !["no", "false", "off"].contains(value))
}
