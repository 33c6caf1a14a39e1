//! The annotations in which the map stores managed DNS names. Keys and encodings never change.

use flocker_base::StoreId;
use flocker_records::annotations::IGNORED;
use flocker_routes_core::dns;

flocker_records::annotations! {
    /// How the name's records are updated, sealed.
    DNS_NAME: "dns/name/" String => Vec<u8>, BYTES, IGNORED;
    DNS_OUTCOME: "dns/outcome/" String => dns::Outcome, JSON, "the next update replaces it";
    /// Present while requests that arrive at the node could fail.
    DNS_UNFIT: "dns/unfit/" StoreId => (), JSON, IGNORED;
}
