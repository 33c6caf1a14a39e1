//! The exceptions that an administrator gives a token, each written as `KIND=VALUE`.

use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

/// With a token's key, it must fit the key of an annotation.
const MAX_VALUE_BYTES: usize = 200;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    Host,
    Port,
    Network,
    Volume,
    Secret,
    Service,
    Image,
    Name,
    /// A project whose volumes may be cloned.
    Clone,
    Path,
    Device,
    Capability,
    /// A Compose key, with any value.
    Key,
}

const KINDS: [(Kind, &str); 13] = [
    (Kind::Host, "host"),
    (Kind::Port, "port"),
    (Kind::Network, "network"),
    (Kind::Volume, "volume"),
    (Kind::Secret, "secret"),
    (Kind::Service, "service"),
    (Kind::Image, "image"),
    (Kind::Name, "name"),
    (Kind::Clone, "clone"),
    (Kind::Path, "path"),
    (Kind::Device, "device"),
    (Kind::Capability, "capability"),
    (Kind::Key, "key"),
];

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Grant {
    kind: Kind,
    value: String,
}

impl Kind {
    pub fn of(self, value: impl fmt::Display) -> Grant {
        let value = value.to_string();
        let value = match self {
            Self::Host => value.to_ascii_lowercase(),
            Self::Capability => value.to_ascii_uppercase().trim_start_matches("CAP_").to_owned(),
            _ => value,
        };
        Grant { kind: self, value }
    }

    /// A pattern of paths would allow a link that a container has put below one of them.
    const fn takes_patterns(self) -> bool {
        !matches!(self, Self::Port | Self::Path | Self::Device | Self::Capability | Self::Key)
    }
}

impl Grant {
    pub fn allows(&self, needed: &Self) -> bool {
        let (own, other) = (self.value.as_str(), needed.value.as_str());
        self.kind == needed.kind
            && match self.kind {
                Kind::Port => ports(own).zip(ports(other)).is_some_and(|(own, other)| {
                    own.contains(other.start()) && own.contains(other.end())
                }),
                Kind::Path => own == other || other.strip_suffix(":ro") == Some(own),
                kind if kind.takes_patterns() => matches(own, other),
                _ => own == other,
            }
    }
}

fn ports(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    Some(first.parse().ok()?..=last.parse().ok()?).filter(|range| !range.is_empty())
}

/// A `*` in the pattern stands for any text.
pub fn matches(pattern: &str, text: &str) -> bool {
    let Some((first, rest)) = pattern.split_once('*') else { return pattern == text };
    let (middle, last) = rest.rsplit_once('*').unwrap_or(("", rest));
    let between = text.strip_prefix(first).and_then(|text| text.strip_suffix(last));
    let find = |left: &'_ str| {
        middle.split('*').try_fold(left, |left, part| Some(left.split_once(part)?.1)).is_some()
    };
    between.is_some_and(find)
}

impl FromStr for Grant {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = |why: &str| format!("'{:.80}' is not a grant: {why}", text.escape_debug());
        let (word, value) = text.trim().split_once('=').unwrap_or_default();
        let Some(&(kind, _)) = KINDS.iter().find(|(_, own)| *own == word) else {
            let kinds = KINDS.map(|(_, word)| word).join(", ");
            return Err(invalid(&format!("write KIND=VALUE, with one of {kinds}")));
        };
        let keys = crate::settings::grantable_keys();
        let why = match kind {
            _ if value.is_empty()
                || value.len() > MAX_VALUE_BYTES
                || value.contains(char::is_control) =>
            {
                format!(
                    "its value must have 1 to {MAX_VALUE_BYTES} bytes, and no control characters"
                )
            }
            _ if value.contains('*') && !kind.takes_patterns() => {
                format!("{word} takes no pattern")
            }
            Kind::Port if ports(value).is_none() => {
                "write a port or a range, such as 80-90".to_owned()
            }
            Kind::Path | Kind::Device if !value.starts_with('/') => {
                "write an absolute path".to_owned()
            }
            Kind::Key if !keys.contains(&value) => {
                format!("the keys are {}", Vec::from_iter(keys).join(", "))
            }
            _ => return Ok(kind.of(value)),
        };
        Err(invalid(&why))
    }
}

impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let word = KINDS.iter().find(|(kind, _)| *kind == self.kind).map_or("", |(_, word)| word);
        write!(f, "{word}={}", self.value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_matches_the_whole_text() {
        for (pattern, text, expected) in [
            ("shop", "shop", true),
            ("shop", "shop-1", false),
            ("shop-pr-*", "shop-pr-12", true),
            ("shop-pr-*", "shop", false),
            ("*", "", true),
            ("a*a", "a", false),
            ("a*b*c", "a-b-b-c", true),
            ("a*b*c*d", "a-c-b-d", false),
        ] {
            assert_eq!(matches(pattern, text), expected, "{pattern} {text}");
        }
    }

    #[test]
    fn a_grant_allows_only_what_it_names() {
        for (grant, needed, expected) in [
            ("host=*.Example.com", Kind::Host.of("a.example.com"), true),
            ("host=*.example.com", Kind::Host.of("example.com"), false),
            ("host=*", Kind::Network.of("a"), false),
            ("port=80-90", Kind::Port.of("80-81"), true),
            ("port=80", Kind::Port.of("80-81"), false),
            ("path=/srv", Kind::Path.of("/srv:ro"), true),
            ("path=/srv:ro", Kind::Path.of("/srv"), false),
            ("path=/srv", Kind::Path.of("/srv/../etc"), false),
            ("capability=cap_net_admin", Kind::Capability.of("NET_ADMIN"), true),
        ] {
            assert_eq!(grant.parse::<Grant>().expect(grant).allows(&needed), expected, "{grant}");
        }
        for bad in ["", "host", "host=", "root=1", "port=9-1", "path=srv", "path=/*", "key=image"] {
            assert!(bad.parse::<Grant>().is_err(), "{bad}");
        }
    }
}
