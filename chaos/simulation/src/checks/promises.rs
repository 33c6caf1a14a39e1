//! Success means that it happened, and a refusal changed nothing.

use std::time::Duration;

use flocker_simulator::now;
use tokio::time::sleep;

use super::{Check, STOPPING, data, restored};
use crate::cluster::{self, TICK};
use crate::effects::Effect;
use crate::faults::PARTITION;
use crate::history::{Action, Outcome, history};
use crate::machine::containers::Container;
use crate::operations::SET_UP;
use crate::projects::Service;

/// How long the effects of a command may go on after it has returned.
const AFTERMATH: Duration = Duration::from_secs(40);

/// What is true at some moment between a command's start and its success. Another command may undo it at once.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Promise {
    /// No server of the project runs another release.
    Released(u32),
    Stopped(Service),
    Restarted(Service),
    /// If the service runs, then on this node.
    On(Service, usize),
    /// Nothing serves on this node.
    Drained(usize),
    Imported(Service),
    /// It restarts, and not before its data is back.
    Restored(Service),
    /// The same for all of its project, whose data is that of one instant.
    ProjectRestored(Service),
    /// A one-off container runs.
    Ran,
}

pub(crate) struct Watch {
    number: usize,
    action: Action,
    /// The node that has got the command.
    via: usize,
    promise: Option<Promise>,
    /// Until it has been seen to hold.
    pending: Option<Promise>,
    /// The nodes whose containers have contradicted it ever since the command has ended.
    dissenters: Vec<usize>,
    before: Vec<Container>,
}

impl Watch {
    pub(crate) fn new(number: usize, via: usize, promise: Option<Promise>) -> Self {
        let action = history().actions[number].clone();
        Self {
            number,
            action,
            via,
            promise,
            pending: promise,
            dissenters: (0..cluster::machines().len()).collect(),
            before: cluster::containers(),
        }
    }

    pub(crate) async fn during<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        while self.pending.is_some() {
            self.look(false);
            if let Ok(result) = tokio::time::timeout(TICK * 2, &mut work).await {
                return result;
            }
        }
        work.await
    }

    /// A service that does not run counts only after the command, which may stop it on the way.
    fn look(&mut self, has_ended: bool) {
        let mut all = cluster::containers();
        all.retain(|own| {
            self.action.concerns(own.service.project)
                && !own.is_fenced
                && !own.is_stopping
                && !own.is_replaced()
        });
        let Some(promise) = self.pending else { return };
        let began = self.action.began;
        let contradicts = |own: &&Container| match promise {
            Promise::Released(release) => !own.is_job() && own.release != release,
            Promise::Stopped(service) => own.service == service,
            Promise::Restarted(service)
            | Promise::Restored(service)
            | Promise::ProjectRestored(service) => own.service == service && own.started < began,
            Promise::On(service, node) => own.service == service && own.node != node,
            Promise::Drained(node) => own.node == node && own.serves(),
            Promise::Imported(service) => {
                own.service == service && !own.data().join("imported").exists()
            }
            Promise::Ran => false,
        };
        let dissenters = Vec::from_iter(all.iter().filter(contradicts).map(|own| own.node));
        // A later release can make other nodes dissent, once these have stopped doing so.
        if has_ended && self.dissenters.iter().any(|node| dissenters.contains(node)) {
            self.dissenters.retain(|node| dissenters.contains(node));
        }
        let is_shown = match promise {
            Promise::Released(_) => has_ended,
            Promise::Stopped(_) => true,
            Promise::Restarted(service)
            | Promise::Restored(service)
            | Promise::ProjectRestored(service)
            | Promise::On(service, _)
            | Promise::Imported(service) => {
                has_ended || all.iter().any(|own| own.service == service)
            }
            Promise::Drained(node) => !cluster::machines()[node].has_address(),
            Promise::Ran => {
                history().starts.iter().any(|(at, own, _)| own.name == "task" && *at >= began)
            }
        };
        if is_shown && dissenters.is_empty() {
            self.pending = None;
        }
    }

    /// The command has succeeded, with this output.
    pub(crate) async fn verify(mut self, output: String) {
        let ended = now();
        if let Some(Promise::Restored(service) | Promise::ProjectRestored(service)) = self.promise {
            self.verify_single_start(service);
        }
        if let Some(Promise::ProjectRestored(_)) = self.promise {
            restored::verify(self.number, &output);
        }
        while self.pending.is_some() && now() < ended + STOPPING {
            self.look(true);
            sleep(TICK).await;
        }
        let Some(promise) = self.promise else { return };
        let Action { project, began, text, .. } = self.action;
        let mut history = history();
        if self.pending.is_none() {
            return history.hold(Check::SuccessHappened);
        }
        // A node that is cut off keeps its members and stateless services.
        let outlasts_lease = match promise {
            Promise::Stopped(service) | Promise::Restarted(service) => {
                service.volume().is_none() || service.is_member()
            }
            Promise::Released(_) | Promise::Drained(_) => true,
            _ => false,
        };
        if let Promise::Drained(node) = promise {
            self.dissenters = vec![node];
        }
        let is_out_of_reach = |node: &usize| {
            let ends = [self.via, *node];
            let since = data::disturbed_since(&history, &ends, ended).min(began);
            let is_cut_off = history.causes(Effect::Fault, "", since, now()).any(|fault| {
                let inside = ends.iter().filter(|end| fault.effects.nodes.contains(end)).count();
                // A partition leaves the nodes of one side connected.
                inside == 1 || (inside == 2 && fault.name != PARTITION)
            });
            ends.iter().any(|end| history.is_gone(*end, now())) || (outlasts_lease && is_cut_off)
        };
        if !self.dissenters.is_empty() && self.dissenters.iter().all(is_out_of_reach) {
            return history.excuse(Check::SuccessHappened);
        }
        let has_rival = history.causes(Effect::Redefine, project, began, now()).count() > 1;
        let check = if has_rival && matches!(promise, Promise::Released(_)) {
            Check::OneRelease
        } else {
            Check::SuccessHappened
        };
        history.violate(
            check,
            project,
            format!("#{} '{text}' succeeded, but {promise:?} was never true", self.number),
        );
    }

    fn verify_single_start(&self, service: Service) {
        let began = self.action.began;
        let mut history = history();
        let starts =
            history.starts.iter().filter(|(at, own, _)| *at >= began && *own == service).count();
        let is_alone = history
            .beside(&history.actions[self.number])
            .all(|other| other.outcome == Outcome::Refused);
        let previous =
            history.actions[..self.number].iter().rfind(|other| other.outcome != Outcome::Refused);
        if starts > 1
            && is_alone
            && previous.is_some_and(|other| {
                other.name == "down"
                    && other.project == service.project
                    && other.outcome == Outcome::Done
            })
        {
            let text = format!("{service} ran before #{} had restored its data", self.number);
            history.violate(Check::SuccessHappened, service.project, text);
        }
    }

    /// The command was refused. If nothing else has happened, all containers still serve.
    pub(crate) fn verify_refusal(self) {
        let after = cluster::containers();
        let remains =
            |old: &&Container| after.iter().any(|new| new.group == old.group && new.serves());
        let mut history = history();
        // A broken release stops itself.
        let served = self.before.iter().filter(|old| old.serves() && old.bug().is_none());
        let stopped: Vec<&Container> = served.filter(|old| !remains(old)).collect();
        let is_explained = |old: &&&Container| {
            history.actions.iter().any(|other| {
                other.outcome != Outcome::Refused
                    && other.name != SET_UP
                    && other.concerns(old.service.project)
                    && history.effective_until(other).saturating_add(AFTERMATH) >= self.action.began
            })
        };
        match stopped.iter().find(|old| !is_explained(old)) {
            Some(old) => {
                let text = format!(
                    "#{} '{}' was refused, but stopped {}",
                    self.number, self.action.text, old.service
                );
                history.violate(Check::RefusalChangedNothing, old.service.project, text);
            }
            None if stopped.is_empty() => history.hold(Check::RefusalChangedNothing),
            None => history.excuse(Check::RefusalChangedNothing),
        }
    }
}
