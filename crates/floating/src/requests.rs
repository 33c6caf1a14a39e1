//! Adds and removes floating addresses, and waits until the nodes have followed.

use std::net::IpAddr;
use std::time::Duration;

use data_encoding::BASE64;
use flocker_agent::context::capabilities::{Capability, require};
use flocker_agent::context::lookup::nodes::find;
use flocker_agent::context::lookup::require_member;
use flocker_agent::context::{Context, barrier};
use flocker_agent::node::program::{Credentials, check_command};
use flocker_api::{AddressList, AddressRequest, AddressSettings, ApiError, ErrorCode};
use flocker_base::sync::locked;
use flocker_gossip::map::Annotation;
use rand::Rng as _;

use crate::annotations::{ADDRESS, ADDRESS_REPORT};
use crate::diagnosis::{finding, list};
use crate::records::{Fitness, Floating, Spec, new_lease, sealing_name};
use crate::{read, voters};

const MAX_ADDRESSES: usize = 16;
const MAX_NODES: usize = 64;
const MAX_INTERFACE_BYTES: usize = 15;
const TIMEOUT: Duration = Duration::from_secs(20);

pub async fn handle(cx: &Context, request: AddressRequest) -> Result<AddressList, ApiError> {
    require_member(cx)?;
    barrier::catch_up(cx).await;
    match request {
        AddressRequest::Add { address, settings } => add(cx, address, settings).await?,
        AddressRequest::Remove { address } => remove(cx, address).await?,
    }
    Ok(AddressList { addresses: list(cx) })
}

fn usage(text: String) -> ApiError {
    ApiError::new(ErrorCode::Usage, text).hint("nothing was changed")
}

fn write(cx: &Context, change: Annotation) -> Result<(), ApiError> {
    cx.map.edit_annotated(&[], &[change]).map_err(|error| ApiError::internal(error.to_string()))
}

fn validate(address: IpAddr, settings: &AddressSettings) -> Result<(), String> {
    let is_special = match address {
        IpAddr::V4(v4) => v4.is_broadcast() || v4.is_link_local(),
        IpAddr::V6(v6) => v6.is_unicast_link_local() || v6.to_ipv4_mapped().is_some(),
    };
    if is_special || address.is_unspecified() || address.is_loopback() || address.is_multicast() {
        return Err(format!("{address} is not a routable unicast address"));
    }
    let is_name = |name: &str| {
        (1..=MAX_INTERFACE_BYTES).contains(&name.len())
            && name.bytes().all(|byte| byte.is_ascii_graphic() && !b"/:".contains(&byte))
    };
    if !settings.interface.as_deref().is_none_or(is_name) {
        return Err(format!(
            "an interface's name has 1 to {MAX_INTERFACE_BYTES} characters, and no space, '/' or ':'"
        ));
    }
    if settings.nodes.as_ref().is_some_and(|nodes| nodes.len() > MAX_NODES) {
        return Err(format!("an address names at most {MAX_NODES} nodes"));
    }
    if let Some(file) = settings.credentials.as_ref().filter(|file| !file.bytes().is_empty()) {
        settings.command.as_ref().ok_or("credentials need a command")?;
        Credentials::parse(file.bytes())?;
    }
    settings.command.as_deref().map_or(Ok(()), check_command)
}

/// Keeps the interface and the command if they are left out, and removes them if they are empty.
fn with_stored(mut settings: AddressSettings, old: Option<&Spec>) -> AddressSettings {
    let interface = settings.interface.take().or_else(|| old?.interface.clone());
    settings.interface = interface.filter(|name| !name.is_empty());
    let command = settings.command.take().or_else(|| old?.command.clone());
    settings.command = command.filter(|text| !text.is_empty());
    settings
}

fn spec(cx: &Context, settings: AddressSettings, old: Option<&Spec>) -> Result<Spec, ApiError> {
    let AddressSettings { nodes, interface, command, credentials, .. } = settings;
    let mut region = old.map(|old| old.region.clone());
    for name in nodes.iter().flatten() {
        let node = find(&cx.map_view(), name.as_str())?;
        let region = region.get_or_insert_with(|| node.region.clone());
        if node.name != *name || node.removed || node.witness || node.region != *region {
            return Err(usage(format!("{name} is not the name of a full node in region {region}")));
        }
    }
    let seal = |file: &[u8]| {
        let key = cx.certificate.sealing_key().map_err(ApiError::internal)?;
        let sealed = key.seal(&sealing_name(), file, cx.random32());
        sealed.map_err(|error| ApiError::internal(error.to_string()))
    };
    let credentials = match credentials {
        None => old.filter(|_| command.is_some()).and_then(|old| old.credentials.clone()),
        Some(file) if file.bytes().is_empty() => None,
        Some(file) => Some(BASE64.encode(&seal(file.bytes())?)),
    };
    let voters = old.map(|old| old.voters.clone()).or_else(|| voters(cx, &[]));
    let too_few = || ApiError::new(ErrorCode::Busy, "a new address needs three nodes that respond");
    let revision = locked(&cx.random).next_u64();
    Ok(Spec {
        lease: old.map_or_else(|| new_lease(cx.random10()), |old| old.lease),
        revision,
        voters: voters.ok_or_else(too_few)?,
        region: region.unwrap_or_else(|| cx.node.region.clone()),
        nodes: nodes.or_else(|| Some(old?.nodes.clone())).unwrap_or_default(),
        interface,
        command,
        credentials,
    })
}

async fn add(cx: &Context, address: IpAddr, settings: AddressSettings) -> Result<(), ApiError> {
    let old = ADDRESS.readable(&cx.map_view(), &address);
    let settings = with_stored(settings, old.as_ref());
    validate(address, &settings).map_err(usage)?;
    require(cx, Capability::FloatingAddresses)?;
    if cx.members.borrow().nodes.values().any(|node| node.facts.control.ip() == address) {
        return Err(usage(format!("{address} is a node's own address")));
    }
    if old.is_none() && ADDRESS.keys(&cx.map_view()).count() >= MAX_ADDRESSES {
        return Err(usage(format!("a cluster has at most {MAX_ADDRESSES} floating addresses")));
    }
    let new = spec(cx, settings, old.as_ref())?;
    let deadline = cx.now() + TIMEOUT;
    let mut changes = cx.cluster_changes();
    write(cx, ADDRESS.set(&address, &new))?;
    while let Some(floating) = read(cx, address).filter(|floating| floating.spec == new) {
        if let Some(report) = floating.server().map(|node| &floating.reports[&node])
            && [report.assessed, report.applied] == [new.revision; 2]
            && report.fitness < Fitness::Unable
        {
            return Ok(());
        }
        let why = finding(cx, &floating).map(|found| found.text);
        let why =
            why.unwrap_or_else(|| format!("floating address {address} lacks its new settings"));
        if is_impossible(&floating) {
            let undo = old.map(|old| ADDRESS.set(&address, &old));
            write(cx, undo.unwrap_or_else(|| ADDRESS.remove(&address)))?;
            return Err(ApiError::new(ErrorCode::CannotPlace, why).hint("the change was undone"));
        }
        if cx.now() >= deadline {
            let hint = "it is stored, and the nodes keep trying: see 'flocker address ls'";
            return Err(ApiError::new(ErrorCode::TimedOut, why).hint(hint));
        }
        changes.changed_within(deadline.saturating_since(cx.now())).await;
    }
    Err(ApiError::new(ErrorCode::Busy, format!("another command has changed {address}")))
}

/// Whether all nodes have answered, and none will take the address.
fn is_impossible(floating: &Floating) -> bool {
    let assessed = |node| floating.reports.get(node).map(|report| report.assessed);
    floating.holder().is_none()
        && floating.nodes.iter().all(|node| assessed(node) == Some(floating.spec.revision))
        && (floating.fitter_than(Fitness::Stopping).is_empty() || !floating.awaited().is_empty())
}

async fn remove(cx: &Context, address: IpAddr) -> Result<(), ApiError> {
    if !ADDRESS.contains(&cx.map_view(), &address) {
        return Err(ApiError::not_found(format!("there is no floating address {address}"))
            .hint("list them: flocker address ls"));
    }
    let last = read(cx, address).and_then(|floating| floating.last_holder());
    write(cx, ADDRESS.remove(&address))?;
    let Some(node) = last else { return Ok(()) };
    let has_let_go = || {
        let report = ADDRESS_REPORT.readable(&cx.map_view(), &(address, node));
        report.is_none_or(|report| !report.holds).then_some(())
    };
    if cx.map_changes().until(TIMEOUT, has_let_go).await.is_none() {
        let text = format!("{} has not confirmed the removal of {address}", cx.name_of(node));
        return Err(ApiError::new(ErrorCode::TimedOut, text)
            .hint("it gives the address up as soon as it hears of the removal"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_keeps_the_settings_that_are_left_out() {
        let old = Spec {
            lease: new_lease([0; 10]),
            revision: 1,
            voters: [0, 1, 2].map(|byte| flocker_base::StoreId::from_bytes([byte; 16])).into(),
            region: flocker_base::Name::new("eu").unwrap(),
            nodes: Vec::new(),
            interface: Some("old".to_owned()),
            command: Some("old".to_owned()),
            credentials: None,
        };
        for (given, expected) in [(None, Some("old")), (Some("new"), Some("new")), (Some(""), None)]
        {
            let mut settings = AddressSettings::default();
            settings.interface = given.map(str::to_owned);
            settings.command = given.map(str::to_owned);
            let settings = with_stored(settings, Some(&old));
            assert_eq!([settings.interface.as_deref(), settings.command.as_deref()], [expected; 2]);
        }
    }

    #[test]
    fn special_addresses_and_bad_interface_names_are_refused() {
        let is_valid = |address: &str, interface: &str| {
            let mut settings = AddressSettings::default();
            settings.interface = Some(interface.to_owned());
            validate(address.parse().unwrap(), &settings).is_ok()
        };
        assert!(is_valid("192.0.2.9", "eth0.7") && is_valid("2001:db8::9", "eth0"));
        for address in ["::", "127.0.0.2", "224.0.0.1", "fe80::1", "::ffff:192.0.2.9"] {
            assert!(!is_valid(address, "eth0"), "{address}");
        }
        for interface in ["", "a b", "eth0:1", "sixteen-letters-"] {
            assert!(!is_valid("192.0.2.9", interface), "{interface}");
        }
    }
}
