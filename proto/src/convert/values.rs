//! Wire conversions for small value types that appear in many messages.

use bytes::Bytes;
use kv_core::{
    command::SessionStamp,
    error::Error,
    level::Level,
    types::{Durability, Entry, LogIndex, Revision, Sequence, SessionId, ShardId, Term, Token, Ttl, UserId, Value},
};

use crate::v1;

/// Encodes a 128-bit id as 16 bytes in big-endian order.
pub fn id_to_wire(id: u128) -> Bytes {
    Bytes::copy_from_slice(&id.to_be_bytes())
}

/// Decodes a 128-bit id from 16 big-endian bytes. Fails on any other length, using `what` to name the id in the error
/// message.
pub fn id_from_wire(bytes: &[u8], what: &str) -> Result<u128, Error> {
    match <[u8; 16]>::try_from(bytes) {
        Ok(bytes) => Ok(u128::from_be_bytes(bytes)),
        Err(_) => Err(Error::invalid(format!("{what} has {} bytes; it must have 16", bytes.len()))),
    }
}

/// Decodes a feature level. 0 (unset) decodes as the first level.
pub fn level_from_wire(level: u32) -> Level {
    Level(level.max(Level::FIRST.0))
}

/// Encodes a key's value and revision.
pub fn entry_to_wire(entry: Entry) -> v1::Entry {
    v1::Entry { revision: entry.revision.0, value: entry.value.as_bytes().clone() }
}

/// Decodes a key's value and revision. Fails if the value is too large.
pub fn entry_from_wire(entry: v1::Entry) -> Result<Entry, Error> {
    Ok(Entry { revision: Revision(entry.revision), value: Value::new(entry.value)? })
}

/// Encodes a write token, which identifies the write's position in its shard's Raft log.
pub fn token_to_wire(token: Token) -> v1::Token {
    v1::Token { shard: token.shard.0, term: token.term.0, index: token.index.0 }
}

/// Decodes a write token, which identifies the write's position in its shard's Raft log.
pub fn token_from_wire(token: v1::Token) -> Token {
    Token { shard: ShardId(token.shard), term: Term(token.term), index: LogIndex(token.index) }
}

/// Encodes a write's durability mode, sync or async.
pub fn durability_to_wire(durability: Durability) -> v1::Durability {
    match durability {
        Durability::Sync => v1::Durability::Sync,
        Durability::Async => v1::Durability::Async,
    }
}

/// Decodes a write's durability mode. Returns `None` if it is unspecified, which selects the cluster's default.
pub fn durability_from_wire(durability: i32) -> Result<Option<Durability>, Error> {
    match v1::Durability::try_from(durability) {
        Ok(v1::Durability::Unspecified) => Ok(None),
        Ok(v1::Durability::Sync) => Ok(Some(Durability::Sync)),
        Ok(v1::Durability::Async) => Ok(Some(Durability::Async)),
        Err(_) => {
            Err(Error::invalid(format!("durability {durability} is unknown; it must be 0, 1 (sync) or 2 (async)")))
        }
    }
}

/// Decodes a TTL in milliseconds. Returns `None` for 0, which means that the key never expires.
pub fn ttl_if_set(millis: u64) -> Result<Option<Ttl>, Error> {
    (millis != 0).then(|| Ttl::from_millis(millis)).transpose()
}

/// Decodes and validates a write's `SessionStamp`, which is its idempotency key. The authenticated user is not known at
/// this point, so the result's `user` field is set to `UserId::NOBODY`.
pub fn session_from_wire(session: Option<v1::SessionStamp>) -> Result<Option<SessionStamp>, Error> {
    let Some(stamp) = session else { return Ok(None) };
    if stamp.session == 0 || stamp.sequence == 0 {
        return Err(Error::invalid("session and sequence begin at 1; open a session, or leave the stamp out"));
    }
    if stamp.floor > stamp.sequence {
        return Err(Error::invalid("the floor is above the sequence: the write would count as finished"));
    }
    Ok(Some(SessionStamp {
        session: SessionId(stamp.session),
        sequence: Sequence(stamp.sequence),
        floor: Sequence(stamp.floor),
        user: UserId::NOBODY,
    }))
}

/// Maximum size, in bytes, of a byte string that `compact` copies. Without the copy, a small string would keep the
/// whole receive buffer in memory.
const COPIED_BYTES_MAX: usize = 4096;

/// Copies a small byte string into its own allocation, so that holding on to it does not keep a large receive buffer
/// alive. Larger strings are returned unchanged.
pub fn compact(bytes: Bytes) -> Bytes {
    if bytes.len() <= COPIED_BYTES_MAX { Bytes::copy_from_slice(&bytes) } else { bytes }
}
