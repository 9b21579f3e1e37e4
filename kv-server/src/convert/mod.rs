//! Converts between messages of the wire and types of the core. No other module knows both.
//!
//! Received data is checked here. It becomes a core type or an error with a message; it never causes a panic. Encoding
//! can't fail.

mod answer;
mod cluster;
mod error;
mod heartbeats;
mod peer;
mod raft;
mod ranges;
mod request;
#[cfg(test)]
mod tests;
mod timeout;
mod transaction;
mod users;
mod watch;

use bytes::Bytes;
use kv_core::{error::Error, level::Level};

pub(crate) use self::{
    answer::{answer_to_result, answer_to_wire},
    cluster::{durability_to_wire, map_from_wire, map_to_wire, map_to_wire_since, standing_from_wire},
    error::{UNKNOWN_CALL, error_from_status, error_to_status, error_to_wire, refused_call, unknown_call},
    heartbeats::HeartbeatRow,
    peer::{FromPeer, batch_from_wire, count_of, founding_to_wire, message_to_wire},
    ranges::{found_to_wire, misfit, page_from_wire, page_request_to_wire, scan_from_wire},
    request::operation_from_wire,
    timeout::parse_timeout,
    users::{act_to_wire, rights_from_wire, user_to_wire},
    watch::{changes_from_wire, changes_request_to_wire, failure_to_wire, news_to_wire, watch_from_wire},
};

/// Encodes a 128-bit id as 16 bytes in big-endian order.
pub(crate) fn id_to_wire(id: u128) -> Bytes {
    Bytes::copy_from_slice(&id.to_be_bytes())
}

/// Decodes a 128-bit id.
pub(crate) fn id_from_wire(bytes: &[u8], what: &str) -> Result<u128, Error> {
    match <[u8; 16]>::try_from(bytes) {
        Ok(bytes) => Ok(u128::from_be_bytes(bytes)),
        Err(_) => Err(Error::invalid(format!("{what} has {} bytes; it has 16", bytes.len()))),
    }
}

/// Encodes the level of a build or of a cluster. The first one is left out, as by builds that know of no levels.
pub(crate) fn level_to_wire(level: Level) -> u32 {
    if level == Level::FIRST { 0 } else { level.0 }
}

/// Decodes a level.
pub(crate) fn level_from_wire(level: u32) -> Level {
    Level(level.max(Level::FIRST.0))
}

/// Shorter byte strings are copied. Otherwise a small string would keep the whole receive buffer in memory.
const COPIED_BYTES_MAX: usize = 4096;

/// Releases the large buffer behind a small string that is kept for long.
fn compact(bytes: Bytes) -> Bytes {
    if bytes.len() <= COPIED_BYTES_MAX { Bytes::copy_from_slice(&bytes) } else { bytes }
}
