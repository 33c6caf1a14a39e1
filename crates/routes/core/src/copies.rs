//! What a clone or a drill remembers of the routes that stay with its original. Pure.

use flocker_manifest::route::rules::{Address, Rules, inherits, url};
use flocker_model::{EngineKind, RouteKey};

/// Notes a route of the file in its service's rules if it may inherit a restriction, so that the routes that are added
/// to the copy get that too. `project` has the rules of the copy's services.
pub fn note_route(engine: &mut EngineKind, key: &RouteKey, project: &[Rules]) {
    let Some(own) = Address::of(key).filter(|_| !inherits(key)) else { return };
    let mut restricted = project.iter().flat_map(Rules::restricted);
    if !own.path.is_empty() || restricted.any(|above| above.is_wildcard_of(own.host)) {
        let mut rules = Rules::of(engine.options());
        rules.0.entry(url(key)).or_default();
        rules.store(engine);
    }
}
