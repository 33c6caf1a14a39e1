//! No earlier code starts on half-converted data, and no client reads such data, unless an operator has asked for it.

use std::time::Duration;

use flocker_simulator::now;

use super::Check;
use crate::cluster::{self, within};
use crate::effects::Effect;
use crate::history::{History, history};
use crate::machine::containers::Container;
use crate::machine::startup::Bug;
use crate::projects::Service;

/// Longer than any conversion.
const PATIENCE: Duration = Duration::from_secs(80);

/// A conversion that has left its data half converted.
#[derive(Clone, Copy)]
pub(crate) struct Unfinished {
    pub(crate) release: u32,
    /// When the container started that began it.
    pub(crate) began: Duration,
}

pub(crate) fn on_begin(service: Service) {
    history().converted.insert(service);
}

/// Judges the data on which a server starts. Returns whether it is earlier code on half-converted data.
pub(crate) fn on_start(container: &Container, unfinished: Option<Unfinished>) -> bool {
    let mut history = history();
    let (service, release) = (container.service, container.release);
    let overtaken = unfinished.filter(|own| is_earlier(&history, service, release, *own));
    if let Some(unfinished) = overtaken {
        judge(&mut history, service, unfinished, &format!("release {release} starts on"));
    } else if history.converted.contains(&service) {
        history.hold(Check::NoHalfConvertedData);
    }
    overtaken.is_some()
}

/// A client has read half-converted data.
pub(crate) fn on_read(container: &Container, unfinished: Unfinished) {
    judge(&mut history(), container.service, unfinished, "clients read");
}

/// Whether a service has run this release before another began the conversion. Later code can finish that.
fn is_earlier(history: &History, service: Service, release: u32, unfinished: Unfinished) -> bool {
    let mut earlier = history.starts.iter().filter(|(at, ..)| *at < unfinished.began);
    release != unfinished.release
        && earlier.any(|(_, own, other)| *own == service && *other == release)
}

/// Whether an operator may have chosen earlier code, or a snapshot from the middle of the conversion, since it began.
fn is_requested(history: &History, service: Service, unfinished: Unfinished) -> bool {
    let commands = |effect| history.causes_on(effect, service, unfinished.began);
    commands(Effect::SetBack).next().is_some()
        || commands(Effect::Redefine).any(|action| action.text.contains("rollback"))
}

fn judge(history: &mut History, service: Service, unfinished: Unfinished, what: &str) {
    if is_requested(history, service, unfinished) {
        return history.excuse(Check::NoHalfConvertedData);
    }
    let Unfinished { release, began } = unfinished;
    let text = format!(
        "{what} the data of {service}, which release {release} has half converted since {began:.1?}"
    );
    history.violate(Check::NoHalfConvertedData, service.project, text);
}

/// Fails with a conversion that is under way, and that will succeed.
pub(crate) fn none_is_working() -> Result<(), String> {
    let is_working = |own: &Container| own.is_converting() && own.bug() != Some(Bug::FailsHalfWay);
    match cluster::containers().into_iter().find(is_working) {
        Some(own) => Err(format!("{} still converts its data at {:.1?}", own.service, now())),
        None => Ok(()),
    }
}

/// Waits as an operator does while a migration is working.
pub(crate) async fn wait() {
    within(PATIENCE, async || none_is_working()).await.ok();
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::projects::SHOP;

    #[test]
    fn only_code_that_ran_before_another_began_to_convert_is_earlier() {
        let service = Service { project: SHOP, name: "db" };
        let mut history = History::default();
        for (second, release) in [(1, 4), (5, 2), (10, 2), (20, 3), (30, 4)] {
            history.starts.push((Duration::from_secs(second), service, release));
        }
        let unfinished = Unfinished { release: 2, began: Duration::from_secs(10) };
        for (release, expected) in [(4, true), (2, false), (3, false)] {
            assert_eq!(is_earlier(&history, service, release, unfinished), expected, "{release}");
        }
    }
}
