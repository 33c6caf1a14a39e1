//! The unready instances on this node that may be working, as their monitors report them.

use std::collections::BTreeMap;
use std::sync::Mutex;

use flocker_base::ServiceId;
use flocker_base::sync::locked;

/// By service and instance: the description of its work, once that has been observed.
#[derive(Debug, Default)]
pub struct Working(Mutex<BTreeMap<(ServiceId, ServiceId), Option<String>>>);

impl Working {
    pub(crate) fn insert(&self, service: ServiceId, instance: ServiceId, text: Option<String>) {
        locked(&self.0).insert((service, instance), text);
    }

    pub(crate) fn remove(&self, service: ServiceId, instance: ServiceId) {
        locked(&self.0).remove(&(service, instance));
    }

    pub(crate) fn contains(&self, service: ServiceId) -> bool {
        locked(&self.0).keys().any(|(of, _)| *of == service)
    }

    /// What an instance of the service was last seen doing, as the predicate of a sentence.
    pub fn describe(&self, service: ServiceId) -> Option<String> {
        locked(&self.0)
            .iter()
            .filter(|((of, _), _)| *of == service)
            .find_map(|(_, text)| text.clone())
    }
}
