//! How many of a service are to run: `instances` in `x-flocker`, or Compose's `deploy.replicas`.

use super::error::Problem;
use super::keys::DEPLOY;
use super::read::{self, Fields};
use super::yaml::Entry;

/// Most instances of one service.
pub const MAX_INSTANCES: u16 = 1_000;

/// The number, if one is given; both ways of saying it must say the same.
pub(super) fn instances(
    deploy: Option<Entry>,
    own: Option<Entry>,
    path: &str,
) -> Result<Option<u16>, Problem> {
    let replicas = match deploy {
        Some(entry) => {
            let path = format!("{path}.deploy");
            let replicas = Fields::open(entry.value, &path, &DEPLOY)?.take("replicas");
            replicas.map(|entry| number(&entry, &format!("{path}.replicas"))).transpose()?
        }
        None => None,
    };
    let Some(own) = own else { return Ok(replicas) };
    let path = format!("{path}.x-flocker.instances");
    let instances = number(&own, &path)?;
    if replicas.is_some_and(|replicas| replicas != instances) {
        let what = "'deploy.replicas' specifies a different number";
        return Err(Problem::new(own.line, &path, what).hint("remove one of the two"));
    }
    Ok(Some(instances))
}

fn number(entry: &Entry, path: &str) -> Result<u16, Problem> {
    let text = read::text(&entry.value, path)?;
    match text.parse::<u16>() {
        Ok(number @ 1..=MAX_INSTANCES) => Ok(number),
        _ => {
            let what = format!("'{}' is not a valid number of instances", read::shown(text));
            let hint = format!(
                "use a whole number from 1 to {MAX_INSTANCES}; 'flocker service rm' removes a service"
            );
            Err(Problem::new(entry.line, path, what).hint(hint))
        }
    }
}
