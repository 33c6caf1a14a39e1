//! Limits and reservations. Most can be set in the service or in its `deploy.resources`.

use flocker_model::{ContainerSpec, Resources};

use super::diagnostics::Log;
use super::section::{self, Section};
use super::{hardware, settings};
use crate::error::Problem;
use crate::read;
use crate::yaml::Node;

/// Docker refuses a lower limit.
const MIN_MEMORY: u64 = 6 << 20;
const MAX_MEMORY: u64 = 1 << 50;
const MAX_CPUS: f64 = 4096.0;

/// Sets the container's limits and devices, and returns the reservations that placement counts.
pub(super) fn read(
    service: &mut Section,
    mut resources: Section,
    spec: &mut ContainerSpec,
    log: &mut Log,
) -> Resources {
    let mut limits = resources.section("limits", log);
    let mut reserved = resources.section("reservations", log);
    spec.memory = service.either("mem_limit", &mut limits, "memory", log, memory).flatten();
    spec.cpus = service.either("cpus", &mut limits, "cpus", log, cpus).flatten();
    // An invalid size is reported below.
    let bytes = reserved.peek("memory").and_then(|node| settings::bytes(node, "").ok());
    let reserves = Resources {
        cpu_milli: reserved.value("cpus", log, cpus).flatten().unwrap_or(0).into(),
        memory: bytes.and_then(|bytes| u64::try_from(bytes).ok()).unwrap_or(0),
    };
    let host_config = &mut spec.options.host_config;
    let mut pass_on = |key, other, synonym, field: &str, number: fn(&Node, &str) -> _| {
        let value = service.either(key, other, synonym, log, |node, path| {
            if section::is_empty(node) { Ok(None) } else { Result::map(number(node, path), Some) }
        });
        host_config.extend(value.flatten().map(|value: i64| (field.to_owned(), value.into())));
    };
    pass_on("pids_limit", &mut limits, "pids", "PidsLimit", settings::integer);
    pass_on("mem_reservation", &mut reserved, "memory", "MemoryReservation", settings::bytes);
    reserved.ignore(&["generic_resources"], "it applies to Docker Swarm", log);
    host_config.extend(hardware::read(service, reserved.items("devices", log), log));
    [limits, reserved, resources].into_iter().for_each(|fields| fields.finish(log));
    reserves
}

/// A memory limit in bytes; `None` for 0 and -1, which mean no limit.
pub(super) fn memory(node: &Node, path: &str) -> Result<Option<u64>, Problem> {
    match u64::try_from(settings::bytes(node, path)?) {
        Ok(0) | Err(_) => Ok(None),
        Ok(bytes @ MIN_MEMORY..MAX_MEMORY) => Ok(Some(bytes)),
        Ok(_) => Err(section::invalid(node, path, "a valid memory size", "")
            .hint("use a size such as '512m', and at least '6m'")),
    }
}

/// A number of CPUs in thousandths; `None` for 0, which means no limit.
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "it is within bounds")]
fn cpus(node: &Node, path: &str) -> Result<Option<u32>, Problem> {
    match read::text(node, path)?.parse::<f64>() {
        Ok(0.0) => Ok(None),
        Ok(cpus @ 0.01..=MAX_CPUS) => Ok(Some((cpus * 1000.0).round() as u32)),
        _ => Err(section::invalid(node, path, "a valid number of CPUs", "0.5")),
    }
}
