//! The annotations in which the map stores managed DNS names and maintenance pages. Keys and encodings never change.

use flocker_base::{Name, StoreId};
use flocker_records::annotations::IGNORED;
use flocker_routes_core::dns;

use crate::maintenance::Window;

flocker_records::annotations! {
    /// How the name's records are updated, sealed.
    DNS_NAME: "dns/name/" String => Vec<u8>, BYTES, IGNORED;
    DNS_OUTCOME: "dns/outcome/" String => dns::Outcome, JSON, "the next update replaces it";
    /// Present while requests that arrive at the node could fail.
    DNS_UNFIT: "dns/unfit/" StoreId => (), JSON, IGNORED;
    /// Present while a project is in maintenance.
    MAINTENANCE: "maintenance/" Name => Window, JSON, "the project's routes are served as usual";
    /// A project's own page, as HTML.
    MAINTENANCE_PAGE: "maintenance-page/" Name => String, TEXT, IGNORED;
}
