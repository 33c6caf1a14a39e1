//! The annotations in which the map stores the records of operations. Keys and encodings never change.

use flocker_base::StoreId;
use flocker_records::annotations::IGNORED;

use super::super::operation_records;
use super::Verdict;

flocker_records::annotations! {
    /// By the driver and its slot. A free slot is `None`.
    OPERATION: "operation/" (StoreId, u32) => Option<operation_records::Record>, JSON,
        "the operation is not resumed";
    /// It applies while the slot has the record with this id.
    OPERATION_VERDICT: "operation-verdict/" (StoreId, u32) => (u64, Verdict), JSON, IGNORED;
}
