//! The copies from which a lost database can be recovered, and the choice among them. Pure.

use std::fmt;
use std::time::Duration;

use flocker_base::Name;
use serde::{Deserialize, Serialize};

/// A replica counts as older than a snapshot only beyond this: an idle primary seldom contacts it.
const AGE_TOLERANCE_SECONDS: u64 = 30;

/// `flocker service replace --from-replica`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FromReplica {
    pub primary: Name,
    /// Defaults to the freshest.
    pub replica: Option<Name>,
    pub node: Option<Name>,
    pub dry_run: bool,
}

/// What a read replica is doing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Role {
    Following,
    /// It tries to reach the primary.
    Waiting,
    /// It accepts writes.
    Promoted,
    /// Its replication has failed, was stopped, or has not begun.
    Broken,
    /// It does not run.
    Down,
    #[default]
    #[serde(other)]
    Unknown,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaState {
    pub role: Role,
    /// How much of the primary's log it has received.
    pub position: Option<u64>,
    /// The time since it last received anything.
    pub age_seconds: Option<u64>,
}

/// The copies of a volume's data.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Copies {
    /// Of the newest snapshot on a live node.
    pub snapshot_age_seconds: Option<u64>,
    /// Empty unless the volume is a fixed primary's.
    pub replicas: Vec<(Name, ReplicaState)>,
}

/// Whose copies are asked for.
#[derive(Debug, Serialize, Deserialize)]
pub enum CopiesOf {
    Service(Name),
    Volume(Name),
}

impl Copies {
    /// The replica with the newest data, or why the operator has to choose.
    pub fn freshest(&self) -> Result<&Name, &'static str> {
        // It may as well have stopped replicating long ago.
        if self.replicas.iter().any(|(_, state)| state.role == Role::Promoted) {
            return Err("a promoted replica may have newer or older data");
        }
        let is_comparable = self.replicas.iter().all(|(_, state)| state.position.is_some());
        if self.replicas.len() > 1 && !is_comparable {
            return Err("the replicas cannot be compared");
        }
        let intact = self.replicas.iter().filter(|(_, state)| state.role != Role::Broken);
        let best = intact.max_by_key(|(_, state)| state.position);
        let (name, state) = best.ok_or("no replica was following the primary")?;
        match state.age_seconds.zip(self.snapshot_age_seconds) {
            Some((own, snapshot)) if own.saturating_sub(snapshot) > AGE_TOLERANCE_SECONDS => {
                Err("the primary's snapshot seems newer than any replica")
            }
            _ => Ok(name),
        }
    }
}

impl fmt::Display for Copies {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let span = |seconds| humantime::format_duration(Duration::from_secs(seconds));
        match self.snapshot_age_seconds {
            Some(age) => write!(f, "the newest snapshot is {} old", span(age))?,
            None => f.write_str("no live node has a snapshot")?,
        }
        for (name, state) in &self.replicas {
            write!(f, "; read replica {name} ")?;
            match (state.role, state.age_seconds.map(span)) {
                (Role::Promoted, _) => f.write_str("accepts writes, and follows no primary"),
                (Role::Broken, _) => f.write_str("was not replicating, so its data may be old"),
                (Role::Down, Some(age)) => write!(f, "is down, with data at least {age} old"),
                (Role::Down, None) => f.write_str("is down"),
                (_, Some(age)) => write!(f, "last heard from the primary {age} ago"),
                (_, None) => f.write_str("does not tell the age of its data"),
            }?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::Role::{Broken, Down, Promoted, Unknown, Waiting};
    use super::*;

    #[test]
    fn the_freshest_replica_is_chosen_unless_there_is_doubt() {
        let state = |role, position, age| ReplicaState { role, position, age_seconds: Some(age) };
        for (states, expected) in [
            (vec![state(Unknown, None, 0)], Some("a")),
            (vec![state(Waiting, Some(9), 70), state(Waiting, Some(8), 50)], Some("a")),
            (vec![state(Waiting, Some(9), 50), state(Promoted, None, 900)], None),
            (vec![state(Broken, Some(9), 0), state(Waiting, Some(8), 50)], Some("b")),
            (vec![state(Promoted, Some(9), 0)], None),
            (vec![state(Waiting, Some(9), 50), state(Down, None, 50)], None),
            (vec![state(Waiting, Some(9), 900)], None),
            (vec![state(Broken, Some(9), 0)], None),
        ] {
            let names = ["a", "b"].map(|name| Name::new(name).unwrap());
            let replicas = names.into_iter().zip(states).collect();
            let copies = Copies { snapshot_age_seconds: Some(60), replicas };
            assert_eq!(copies.freshest().ok().map(Name::as_str), expected, "{copies}");
        }
    }
}
