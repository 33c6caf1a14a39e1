//! The generator's choices. In a simulation, the system's random bytes come from the seed.

use std::ops::Range;
use std::time::Duration;

use rand::seq::IteratorRandom as _;

pub(crate) use rand::{random_bool as chance, random_range as within};

pub(crate) fn pick<T>(choices: impl IntoIterator<Item = T>) -> T {
    try_pick(choices).expect("there is a choice")
}

pub(crate) fn try_pick<T>(choices: impl IntoIterator<Item = T>) -> Option<T> {
    choices.into_iter().choose(&mut rand::rng())
}

pub(crate) fn millis(range: Range<u64>) -> Duration {
    Duration::from_millis(within(range))
}

/// A time in the range, in which each order of magnitude is as likely as the others.
pub(crate) fn seconds(range: Range<f64>) -> Duration {
    Duration::from_secs_f64(within(range.start.ln()..range.end.ln()).exp())
}
