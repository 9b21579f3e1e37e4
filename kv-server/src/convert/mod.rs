//! Converts between wire messages and core types. This module extends [`kv_proto::convert`], which is shared with the
//! client, with the types that only a node uses.
//!
//! Received data is validated here. Decoding yields either a core type or a descriptive error, and never panics.
//! Encoding can't fail.

mod error;
mod heartbeats;
mod operation;
mod peer;
mod raft;
mod read;
mod snapshot;
#[cfg(test)]
mod tests;
mod timeout;
mod users;

pub(crate) use kv_proto::convert::{
    changes_from_wire, changes_request_to_wire, checked_map_from_wire, durability_to_wire, error_to_wire,
    failure_to_wire, found_to_wire, id_from_wire, id_to_wire, level_from_wire, map_to_wire, map_to_wire_since,
    news_to_wire, page_from_wire, standing_from_wire, unexpected_answer, watch_from_wire,
};

pub(crate) use self::{
    error::{bounded_status, error_from_status, error_to_status, refused_call, unknown_call},
    heartbeats::HeartbeatRow,
    operation::{
        answer_to_result, answer_to_wire, kind_of, make_sync, method_of, operation_from_wire, position_of, read_bytes,
        stamp_of,
    },
    peer::{FromPeer, batch_from_wire, bootstrap_to_wire, message_count, message_to_wire, slow_reason_to_wire},
    read::{ScanConsistency, page_request_to_wire, scan_from_wire},
    snapshot::snapshot_request_to_wire,
    timeout::parse_timeout,
    users::{audit_event_to_wire, rights_from_wire, user_to_wire},
};
