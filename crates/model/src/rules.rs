//! Where a service may run, where it prefers to, and why it last moved.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use flocker_base::{Name, StoreId, WallTime};
use serde::{Deserialize, Serialize};

use crate::options::is_default;
use crate::{LabelKey, MAX_LABEL_VALUE};

/// The most constraints, preferences or spread attributes of one service.
pub const MAX_RULES: usize = 16;

/// Compose's `deploy.placement` and the reservations of `deploy.resources`. They are stored
/// separately from the service's definition, so changing them does not restart it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct PlacementRules {
    /// The constraints that a node must match to run the service or hold a replica of its volume.
    #[serde(skip_serializing_if = "is_default")]
    pub constraints: Vec<NodeMatch>,
    /// Nodes that match more of these are preferred.
    #[serde(skip_serializing_if = "is_default")]
    pub prefer: Vec<NodeMatch>,
    /// The stateful services whose nodes are preferred.
    #[serde(skip_serializing_if = "is_default")]
    pub near: Vec<Name>,
    /// The stateful services whose nodes are avoided.
    #[serde(skip_serializing_if = "is_default")]
    pub apart: Vec<Name>,
    /// It prefers the region that most of these services are in, and among equals that of the first. `deploy` sets
    /// this to services of the project that have volumes.
    #[serde(skip_serializing_if = "is_default")]
    pub region_of: Vec<Name>,
    /// Instances are spread evenly over the values of these attributes, in order of precedence.
    #[serde(skip_serializing_if = "is_default")]
    pub spread: Vec<NodeAttribute>,
    /// The maximum number of instances per node.
    #[serde(skip_serializing_if = "is_default")]
    pub max_per_node: Option<u16>,
    /// The resources that each instance reserves on its node.
    #[serde(skip_serializing_if = "is_default")]
    pub reserves: Resources,
    /// Overrides the cluster's mode, unless that is [`RebalanceMode::Off`].
    #[serde(skip_serializing_if = "is_default")]
    pub rebalance: Option<RebalanceMode>,
    /// The nodes that have no files in a host path that the service reads, each with that path. They may hold a
    /// replica, but cannot run the service. Agents derive this from the nodes' reports.
    #[serde(skip)]
    pub lacking_files: BTreeMap<StoreId, String>,
}

impl PlacementRules {
    /// Whether no rule is set.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        is_default(self)
    }

    /// Turns `near`, `apart` and `region_of` into preferences for where those services are now.
    #[must_use]
    pub fn located(
        mut self,
        nodes_of: impl Fn(&Name) -> Vec<StoreId>,
        region_of: impl Fn(StoreId) -> Option<Name>,
    ) -> Self {
        let regions: Vec<Name> =
            self.region_of.iter().flat_map(&nodes_of).filter_map(region_of).collect();
        let count = |region: &&Name| regions.iter().filter(|it| it == region).count();
        let most = regions.iter().rev().max_by_key(count);
        self.prefer.extend(most.and_then(|it| format!("node.region == {it}").parse().ok()));
        for (services, operator) in [(&mut self.near, "=="), (&mut self.apart, "!=")] {
            let nodes = std::mem::take(services).into_iter().flat_map(|it| nodes_of(&it));
            self.prefer
                .extend(nodes.filter_map(|it| format!("node.id {operator} {it}").parse().ok()));
        }
        self
    }

    /// Checks the limits, and that the constraints do not exclude each other.
    ///
    /// # Errors
    /// The first problem.
    pub fn check(&self) -> Result<(), RuleError> {
        let (near, apart) = (&self.near, &self.apart);
        let lists =
            [self.constraints.len(), self.prefer.len(), self.spread.len(), near.len(), apart.len()];
        if lists.iter().chain([&self.region_of.len()]).any(|it| *it > MAX_RULES) {
            return Err(RuleError::TooMany);
        }
        if let Some(both) = near.iter().find(|it| apart.contains(it)) {
            return Err(RuleError::Contradiction(format!("near {both}"), format!("apart {both}")));
        }
        for (index, first) in self.constraints.iter().enumerate() {
            let mut later = self.constraints.iter().skip(index + 1).chain(&self.prefer);
            if let Some(second) = later.find(|it| first.contradicts(it)) {
                return Err(RuleError::Contradiction(first.to_string(), second.to_string()));
            }
        }
        Ok(())
    }
}

/// Why placement rules are invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RuleError {
    /// It is not a comparison.
    #[error("a rule must have the form 'ATTRIBUTE == VALUE' or 'ATTRIBUTE != VALUE'")]
    Form,
    /// Nodes have no such attribute.
    #[error(
        "'{0}' is not one of node.hostname, node.id, node.region, node.zone, node.platform.arch and node.labels.NAME"
    )]
    Attribute(String),
    /// The label's name is invalid.
    #[error(transparent)]
    Label(#[from] crate::LabelError),
    /// The value is invalid.
    #[error("a value must be 1 to {MAX_LABEL_VALUE} bytes, with no '=' or control characters")]
    Value,
    /// A list is too long.
    #[error("a service can have at most {MAX_RULES} rules of each kind")]
    TooMany,
    /// No node can match both.
    #[error("'{0}' contradicts '{1}'")]
    Contradiction(String, String),
}

/// A property of a node that a rule can test.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(try_from = "String", into = "String")]
pub enum NodeAttribute {
    /// Its name.
    Name,
    /// Its store id.
    Id,
    /// Its region.
    Region,
    /// Its zone.
    Zone,
    /// One of its labels.
    Label(LabelKey),
}

impl FromStr for NodeAttribute {
    type Err = RuleError;

    fn from_str(text: &str) -> Result<Self, RuleError> {
        let text = text.trim().to_ascii_lowercase();
        match (text.as_str(), text.strip_prefix("node.labels.")) {
            (_, Some(key)) => Ok(Self::Label(LabelKey::new(key.escape_debug().to_string())?)),
            ("node.hostname" | "node.name", _) => Ok(Self::Name),
            ("node.id", _) => Ok(Self::Id),
            ("node.region", _) => Ok(Self::Region),
            ("node.zone", _) => Ok(Self::Zone),
            _ => Err(RuleError::Attribute(text.escape_debug().take(80).collect())),
        }
    }
}

impl fmt::Display for NodeAttribute {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Name => f.write_str("node.hostname"),
            Self::Id => f.write_str("node.id"),
            Self::Region => f.write_str("node.region"),
            Self::Zone => f.write_str("node.zone"),
            Self::Label(key) => write!(f, "node.labels.{key}"),
        }
    }
}

/// A comparison such as `node.labels.disk == ssd`. As in Docker Swarm, it ignores case, and a node
/// without the attribute matches only `!=`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(try_from = "String", into = "String")]
pub struct NodeMatch {
    /// What is compared.
    pub attribute: NodeAttribute,
    is_equal: bool,
    value: String,
}

impl NodeMatch {
    /// Whether a node with this value of the attribute matches.
    #[must_use]
    pub fn accepts(&self, value: Option<&str>) -> bool {
        value.is_some_and(|it| it.eq_ignore_ascii_case(&self.value)) == self.is_equal
    }

    fn contradicts(&self, other: &Self) -> bool {
        let excludes = |a: &Self, b: &Self| a.is_equal && !b.accepts(Some(&a.value));
        self.attribute == other.attribute && (excludes(self, other) || excludes(other, self))
    }
}

impl FromStr for NodeMatch {
    type Err = RuleError;

    fn from_str(text: &str) -> Result<Self, RuleError> {
        let split = |operator, is_equal| Some((text.split_once(operator)?, is_equal));
        let ((attribute, value), is_equal) =
            split("!=", false).or_else(|| split("==", true)).ok_or(RuleError::Form)?;
        let (attribute, value) = (attribute.parse()?, value.trim());
        let is_invalid = |it: char| it == '=' || it.is_control();
        if !(1..=MAX_LABEL_VALUE).contains(&value.len()) || value.contains(is_invalid) {
            return Err(RuleError::Value);
        }
        Ok(Self { attribute, is_equal, value: value.to_owned() })
    }
}

impl fmt::Display for NodeMatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.attribute, if self.is_equal { "==" } else { "!=" }, self.value)
    }
}

macro_rules! stored_as_text {
    ($($rule:ty),*) => {$(
        impl TryFrom<String> for $rule {
            type Error = RuleError;

            fn try_from(text: String) -> Result<Self, RuleError> {
                text.parse()
            }
        }

        impl From<$rule> for String {
            fn from(rule: $rule) -> Self {
                rule.to_string()
            }
        }
    )*};
}

stored_as_text!(NodeAttribute, NodeMatch);

/// An amount of CPU and memory. Its arithmetic saturates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Resources {
    /// Thousandths of a CPU.
    pub cpu_milli: u64,
    /// Bytes of memory.
    pub memory: u64,
}

impl Resources {
    /// The sum of both.
    #[must_use]
    pub const fn plus(self, other: Self) -> Self {
        Self {
            cpu_milli: self.cpu_milli.saturating_add(other.cpu_milli),
            memory: self.memory.saturating_add(other.memory),
        }
    }

    /// What is left without the other.
    #[must_use]
    pub const fn minus(self, other: Self) -> Self {
        Self {
            cpu_milli: self.cpu_milli.saturating_sub(other.cpu_milli),
            memory: self.memory.saturating_sub(other.memory),
        }
    }
}

/// How a node responds to sustained CPU or memory pressure.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum RebalanceMode {
    /// Take no action.
    Off,
    /// Recommend a move that would relieve the pressure.
    #[default]
    Advise,
    /// Perform the recommended move automatically.
    Auto,
}

impl fmt::Display for RebalanceMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Off => "off",
            Self::Advise => "advise",
            Self::Auto => "auto",
        })
    }
}

/// Whether a node accepts work. Later variants accept less. The stored order is fixed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum Availability {
    /// The node accepts services, replicas and voter roles.
    #[default]
    Active,
    /// The node keeps its current work and gets no new work unless no other node can take over.
    Cordoned,
    /// The node is cordoned and its services are moved away. It keeps its replicas and voter roles.
    Drained,
    /// The node is drained, and its replicas and voter roles are also moved away.
    Retired,
}

impl Availability {
    /// Whether the node is not marked.
    #[must_use]
    pub const fn is_active(&self) -> bool {
        matches!(self, Self::Active)
    }
}

impl fmt::Display for Availability {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Active => "active",
            Self::Cordoned => "cordoned",
            Self::Drained => "drained",
            Self::Retired => "drained for removal",
        })
    }
}

/// A service's latest planned move.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastMove {
    /// When it was made.
    pub at: WallTime,
    /// From where to where, and why.
    pub text: String,
    /// The drained node that the service returns to.
    pub home: Option<StoreId>,
    /// For how many minutes after it the service is not moved because of pressure.
    pub rest_minutes: u32,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(text: &str) -> NodeMatch {
        text.parse().expect(text)
    }

    #[test]
    fn a_rule_ignores_case_and_only_inequality_accepts_a_missing_attribute() {
        let (is, is_not) = (rule("Node.Labels.disk==SSD"), rule(" node.labels.disk != ssd "));
        assert_eq!(is.to_string(), "node.labels.disk == SSD");
        let values = [Some("ssd"), Some("hdd"), None];
        assert_eq!(values.map(|it| is.accepts(it)), [true, false, false]);
        assert_eq!(values.map(|it| is_not.accepts(it)), [false, true, true]);
    }

    #[test]
    fn malformed_rules_are_refused() {
        let long = format!("node.zone == {}", "x".repeat(MAX_LABEL_VALUE + 1));
        let values = ["node.zone ==", "node.zone === a", "node.zone == a\u{1b}b", &long];
        for text in values {
            assert_eq!(text.parse::<NodeMatch>(), Err(RuleError::Value), "{text}");
        }
        assert_eq!("node.zone = a".parse::<NodeMatch>(), Err(RuleError::Form));
        assert_eq!("zone == a".parse::<NodeMatch>(), Err(RuleError::Attribute("zone".into())));
        assert!(matches!("node.labels. == a".parse::<NodeMatch>(), Err(RuleError::Label(_))));
    }

    #[test]
    fn rules_that_exclude_each_other_are_refused() {
        let check = |first, second| {
            let constraints = vec![rule(first), rule(second)];
            PlacementRules { constraints, ..PlacementRules::default() }.check().is_ok()
        };
        assert!(!check("node.zone == a", "node.zone == b"));
        assert!(!check("node.zone != a", "node.zone == A"));
        assert!(check("node.zone != a", "node.zone != b"));
        assert!(check("node.zone == a", "node.zone != b"));
        assert!(check("node.zone == a", "node.region == b"));
    }
}
