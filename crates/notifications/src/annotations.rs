//! The annotations in which the map stores notifications. Keys and encodings never change.

use flocker_base::Name;
use flocker_records::annotations::IGNORED;

use crate::records::{Failure, Receiver};

flocker_records::annotations! {
    NOTIFY_RECEIVER: "notify/receiver/" Name => Receiver, JSON,
        "it gets no notifications until it is added again";
    NOTIFY_FAILURE: "notify/failure/" Name => Failure, JSON, IGNORED;
    /// By receiver and alert. Each release adds kinds of alerts, so the sender skips those it does not know.
    NOTIFY_TOLD: "notify/told/" (Name, String) => serde_json::Value, JSON, "an alert may be repeated";
}
