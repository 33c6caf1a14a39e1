//! `links` of a service: others that it reaches by name.

use std::collections::BTreeMap;

use flocker_base::Name;

use super::error::Problem;
use super::read;
use super::yaml::Entry;

/// The services by the names that this one has for them. Each is written as `db` or `db:database`.
pub(super) fn read(entry: Entry, path: &str) -> Result<BTreeMap<String, Name>, Problem> {
    let mut links = BTreeMap::new();
    for (index, item) in read::list(entry.value, path)?.into_iter().enumerate() {
        let path = format!("{path}[{index}]");
        let text = read::text(&item, &path)?;
        let (service, alias) = text.split_once(':').unwrap_or((text, text));
        let service = Name::new(service)
            .map_err(|error| Problem::new(item.line, &path, error.to_string()))?;
        if links.insert(self::alias(alias, item.line, &path)?, service).is_some() {
            let what = format!("two links have the name '{alias}'");
            return Err(Problem::new(item.line, &path, what)
                .hint("give one of them a different alias, such as 'db:database'"));
        }
    }
    Ok(links)
}

/// The name that a service has for another.
pub(super) fn alias(text: &str, line: usize, path: &str) -> Result<String, Problem> {
    if flocker_model::is_host_name(text) {
        return Ok(text.to_owned());
    }
    let what = format!("'{}' is not a valid host name", read::shown(text));
    Err(Problem::new(line, path, what).hint("use a name such as 'database'"))
}
