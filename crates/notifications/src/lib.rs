//! Notifications: manages the receivers. An address is encrypted in the map, and only its host may
//! appear in a reply, an error or the log.
//!
//! `tracker` decides what to say, `message` words it, `address` delivers it, and `sender` runs them.

#![allow(missing_docs, reason = "this crate is internal")]

use std::collections::BTreeSet;

use anyhow::{Result, anyhow};
use data_encoding::BASE64;
use flocker_agent::context::Context;
use flocker_agent::context::capabilities::{Capability, lacks, require};
use flocker_agent::context::lookup::require_member;
use flocker_api::{ApiError, ErrorCode, NotifyRequest, ReceiverKind, ReceiverList, ReceiverStatus};
use flocker_base::Name;
use flocker_documents::finding::{Finding, Kind};
use flocker_gossip::map::{Annotation, MapView};
use futures_util::future::join_all;

pub mod address;
pub mod alert;
pub mod annotations;
pub mod message;
pub mod records;
pub mod sender;
pub mod tracker;

use address::Address;
use annotations::{NOTIFY_FAILURE, NOTIFY_RECEIVER, NOTIFY_TOLD};
use message::Message;
use records::{Failure, Receiver, sealing_name};
pub use sender::spawn;

pub const MAX_RECEIVERS: usize = 16;

impl Receiver {
    fn failure(&self, view: &MapView) -> Option<Failure> {
        NOTIFY_FAILURE.readable(view, &self.name)
    }

    fn address(&self, cx: &Context) -> Result<Address> {
        let key = cx.certificate.sealing_key().map_err(|why| anyhow!(why))?;
        Address::parse(&key.open(&sealing_name(), &BASE64.decode(self.sealed.as_bytes())?)?)
    }

    /// The live node with the lowest name sends. After a failure it is the next one's turn, which may
    /// have a better connection.
    pub fn sender(&self, cx: &Context) -> Name {
        let able =
            cx.live_peers().into_iter().filter(|node| !lacks(cx, *node, Capability::Notifications));
        let names: BTreeSet<Name> = able.chain([cx.me]).map(|node| cx.name_of(node)).collect();
        let next = self
            .failure(&cx.map_view())
            .and_then(|failed| names.iter().find(|name| **name > failed.node));
        next.or(names.first()).unwrap_or(&cx.name).clone()
    }

    fn forget(&self, view: &MapView) -> Vec<Annotation> {
        let told = NOTIFY_TOLD.keys(view).filter(|(name, _)| *name == self.name);
        told.map(|key| NOTIFY_TOLD.remove(&key))
            .chain([NOTIFY_FAILURE.remove(&self.name)])
            .collect()
    }

    fn status(self, sender: Name, error: Option<String>) -> ReceiverStatus {
        ReceiverStatus { name: self.name, kind: self.kind, host: self.host, sender, error }
    }
}

pub fn receivers(view: &MapView) -> Vec<Receiver> {
    NOTIFY_RECEIVER.all(view).map(|(_, receiver)| receiver).collect()
}

/// The receivers for which a retry has failed too.
pub fn failures(view: &MapView) -> Vec<Finding> {
    let finding = |receiver: Receiver| {
        let Failure { node, error, .. } =
            receiver.failure(view).filter(|failure| failure.count > 1)?;
        let name = receiver.name;
        let text = format!("notifications to {name} are failing (on {node}: {error})");
        let found = Finding::warning(Kind::ReceiverFailing.of_item(name.as_str()), text);
        Some(found.command(format!("flocker notify test {name}")))
    };
    receivers(view).into_iter().filter_map(finding).collect()
}

pub async fn handle(cx: &Context, request: NotifyRequest) -> Result<ReceiverList, ApiError> {
    require_member(cx)?;
    let view = cx.map_view();
    let find = |name: Name| {
        let found = receivers(&view).into_iter().find(|receiver| receiver.name == name);
        found.ok_or_else(|| {
            ApiError::not_found(format!("there is no receiver {name}"))
                .hint("list them: flocker notify ls")
        })
    };
    let edits = match request {
        NotifyRequest::List => Vec::new(),
        NotifyRequest::Add { name, kind, url } => add(cx, name, kind, url.bytes())?,
        NotifyRequest::Remove { name } => {
            let receiver = find(name)?;
            [receiver.forget(&view), vec![NOTIFY_RECEIVER.remove(&receiver.name)]].concat()
        }
        NotifyRequest::Test { name: Some(name) } => return test(cx, vec![find(name)?]).await,
        NotifyRequest::Test { name: None } => return test(cx, receivers(&view)).await,
    };
    if !edits.is_empty() {
        cx.map
            .edit_annotated(&[], &edits)
            .map_err(|error| ApiError::internal(error.to_string()))?;
    }
    let view = cx.map_view();
    let status = |receiver: Receiver| {
        let (sender, failure) = (receiver.sender(cx), receiver.failure(&view));
        receiver.status(sender, failure.map(|failure| failure.error))
    };
    Ok(ReceiverList { receivers: receivers(&view).into_iter().map(status).collect() })
}

fn add(
    cx: &Context,
    name: Name,
    kind: Option<ReceiverKind>,
    url: &[u8],
) -> Result<Vec<Annotation>, ApiError> {
    let usage = |text: String, hint| ApiError::new(ErrorCode::Usage, text).hint(hint);
    let address = Address::parse(url)
        .map_err(|why| usage(format!("the address is not valid: {why}"), "nothing was changed"))?;
    require(cx, Capability::Notifications)?;
    let view = cx.map_view();
    let all = receivers(&view);
    let old = all.iter().find(|receiver| receiver.name == name);
    let usual = address.usual_kind();
    // A new host that is known to need its own kind would refuse the earlier one.
    let kept = old.filter(|old| old.host == address.host || usual == ReceiverKind::Webhook);
    let kind = kind.or(kept.map(|old| old.kind)).unwrap_or(usual);
    if old.is_none() && all.len() >= MAX_RECEIVERS {
        return Err(usage(
            format!("a cluster has at most {MAX_RECEIVERS} receivers"),
            "remove one: flocker notify rm NAME",
        ));
    }
    if old.is_some_and(|old| old.kind == kind && old.address(cx).is_ok_and(|old| old == address)) {
        return Ok(Vec::new());
    }
    let key =
        cx.certificate.sealing_key().map_err(|why| ApiError::new(ErrorCode::NotPermitted, why))?;
    let sealed = key
        .seal(&sealing_name(), url, cx.random32())
        .map_err(|error| ApiError::internal(error.to_string()))?;
    let receiver = Receiver { name, kind, host: address.host, sealed: BASE64.encode(&sealed) };
    Ok([receiver.forget(&view), vec![NOTIFY_RECEIVER.set(&receiver.name, &receiver)]].concat())
}

pub async fn test(cx: &Context, receivers: Vec<Receiver>) -> Result<ReceiverList, ApiError> {
    if receivers.is_empty() {
        return Err(ApiError::not_found("there is no receiver")
            .hint("add one: flocker notify add NAME URL"));
    }
    let test = |receiver: Receiver| async move {
        let sent = deliver(cx, &receiver, &Message::test(), async {}).await;
        receiver.status(cx.name.clone(), sent.err().map(|error| format!("{error:#}")))
    };
    Ok(ReceiverList { receivers: join_all(receivers.into_iter().map(test)).await })
}

/// Sends a message. `before` runs only if the receiver can be reached.
async fn deliver(
    cx: &Context,
    receiver: &Receiver,
    message: &Message,
    before: impl Future<Output = ()>,
) -> Result<()> {
    let address = receiver.address(cx)?;
    let stream = Box::pin(address.connect()).await?;
    before.await;
    let request =
        message.request(receiver.kind, &address, cx.node.cluster, &cx.name, cx.clock.wall())?;
    Box::pin(address.send(stream, request)).await
}
