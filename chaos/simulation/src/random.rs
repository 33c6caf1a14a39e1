//! The generator's choices. In a simulation, the system's random bytes come from the seed.

use std::cell::RefCell;
use std::ops::Range;
use std::time::Duration;

use rand::distr::uniform::{SampleRange, SampleUniform};
use rand::rngs::StdRng;
use rand::seq::IteratorRandom as _;
use rand::{Rng, RngExt as _, SeedableRng as _};

tokio::task_local! {
    static STEP: RefCell<StdRng>;
}

/// Runs a step with choices of its own, which stay the same when other steps are left out.
pub(crate) async fn seeded<T>(seed: u64, step: impl Future<Output = T>) -> T {
    STEP.scope(RefCell::new(StdRng::seed_from_u64(seed)), step).await
}

fn draw<T>(choose: impl FnOnce(&mut dyn Rng) -> T) -> T {
    if STEP.try_with(|_| ()).is_ok() {
        STEP.with(|generator| choose(&mut *generator.borrow_mut()))
    } else {
        choose(&mut rand::rng())
    }
}

pub(crate) fn chance(probability: f64) -> bool {
    draw(|generator| generator.random_bool(probability))
}

pub(crate) fn within<T: SampleUniform>(range: impl SampleRange<T>) -> T {
    draw(|generator| generator.random_range(range))
}

pub(crate) fn pick<T>(choices: impl IntoIterator<Item = T>) -> T {
    try_pick(choices).expect("there is a choice")
}

pub(crate) fn try_pick<T>(choices: impl IntoIterator<Item = T>) -> Option<T> {
    let choices = Vec::from_iter(choices);
    draw(|generator| choices.into_iter().choose(generator))
}

pub(crate) fn millis(range: Range<u64>) -> Duration {
    Duration::from_millis(within(range))
}

/// A number in the range, in which each order of magnitude is as likely as the others.
pub(crate) fn magnitude(range: Range<f64>) -> f64 {
    within(range.start.ln()..range.end.ln()).exp()
}

/// A time that is chosen like a [`magnitude`].
pub(crate) fn seconds(range: Range<f64>) -> Duration {
    Duration::from_secs_f64(magnitude(range))
}
