//! The keys that ask for a node's hardware: GPUs and other device requests, and block I/O limits.

use serde_json::{Value as Json, json};

use super::diagnostics::Log;
use super::section::{self, Section};
use super::settings::{bytes, integer};
use crate::read;
use crate::yaml::{Node, Value};

/// Key of `blkio_config`, field of `HostConfig`, and the key and field of each device's value.
const DEVICE_LIMITS: &[(&str, &str, (&str, &str))] = &[
    ("device_read_bps", "BlkioDeviceReadBps", ("rate", "Rate")),
    ("device_read_iops", "BlkioDeviceReadIOps", ("rate", "Rate")),
    ("device_write_bps", "BlkioDeviceWriteBps", ("rate", "Rate")),
    ("device_write_iops", "BlkioDeviceWriteIOps", ("rate", "Rate")),
    ("weight_device", "BlkioWeightDevice", ("weight", "Weight")),
];

/// The fields of `HostConfig` for `gpus`, `blkio_config` and the `reserved` devices.
pub(super) fn read(
    service: &mut Section,
    reserved: Vec<(Node, String)>,
    log: &mut Log,
) -> Vec<(String, Json)> {
    let mut fields = block_io(service.section("blkio_config", log), log);
    let gpus = if service.peek("gpus").and_then(Node::as_str) == Some("all") {
        service.take("gpus");
        vec![(Node { line: service.line, value: Value::Null }, service.at("gpus"))]
    } else {
        service.items("gpus", log)
    };
    let gpus = gpus.into_iter().map(|item| (item, true));
    let all = reserved.into_iter().map(|it| (it, false)).chain(gpus);
    let requests: Vec<Json> = all
        .map(|((item, path), is_gpu)| request(Section::open(item, &path, log), is_gpu, log))
        .collect();
    if !requests.is_empty() {
        let what = "the service starts only on nodes that have these devices";
        log.note(service.line, &service.path, what);
        fields.push(("DeviceRequests".to_owned(), requests.into()));
    }
    fields
}

fn request(mut fields: Section, is_gpu: bool, log: &mut Log) -> Json {
    let mut capabilities = fields.texts("capabilities", log);
    if is_gpu && !capabilities.iter().any(|it| it == "gpu") {
        capabilities.push("gpu".to_owned());
    }
    if capabilities.is_empty() {
        log.refuse(fields.line, &fields.path, "'capabilities' is missing", "add it, such as [gpu]");
    }
    let ids = fields.texts("device_ids", log);
    // -1 stands for all.
    let count = match fields.take("count") {
        None => Some(if ids.is_empty() { -1 } else { 0 }),
        Some(_) if !ids.is_empty() => {
            let what = "'count' and 'device_ids' are mutually exclusive";
            log.refuse(fields.line, &fields.path, what, "remove one of the two");
            None
        }
        Some(entry) if entry.value.as_str() == Some("all") => Some(-1),
        Some(entry) => log.check(integer(&entry.value, &fields.at("count"))),
    };
    let driver = fields.text("driver", log).unwrap_or_default();
    let options = fields.value("options", log, section::pairs);
    fields.finish(log);
    json!({
        "Driver": driver,
        "Count": count,
        "DeviceIDs": ids,
        "Capabilities": [capabilities],
        "Options": options.map(Json::from_iter),
    })
}

fn block_io(mut config: Section, log: &mut Log) -> Vec<(String, Json)> {
    let weight = config.value("weight", log, integer);
    let mut fields = Vec::from_iter(weight.map(|it| ("BlkioWeight".to_owned(), it.into())));
    for (key, field, (value_key, value_field)) in DEVICE_LIMITS {
        let mut devices = Vec::new();
        for (item, path) in config.items(key, log) {
            let mut device = Section::open(item, &path, log);
            let (file, line) = (device.required("path", log), device.line);
            let value = device.required(value_key, log).map(|text| Node::scalar(line, text));
            let value = value.and_then(|it| log.check(bytes(&it, &read::below(&path, value_key))));
            device.finish(log);
            devices.push(json!({"Path": file, *value_field: value}));
        }
        fields.extend((!devices.is_empty()).then(|| ((*field).to_owned(), devices.into())));
    }
    config.finish(log);
    fields
}
