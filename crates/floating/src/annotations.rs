//! The annotations in which the map stores floating addresses. Keys and encodings never change.

use std::net::IpAddr;

use flocker_base::StoreId;
use flocker_records::annotations::IGNORED;

use crate::records;

flocker_records::annotations! {
    ADDRESS: "address/" IpAddr => records::Spec, JSON, "no node holds it until it is added again";
    ADDRESS_REPORT: "address-report/" (IpAddr, StoreId) => records::Report, JSON, IGNORED;
}
