//! Converts the small values that many messages have.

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

/// Decodes a 128-bit id.
pub fn id_from_wire(bytes: &[u8], what: &str) -> Result<u128, Error> {
    match <[u8; 16]>::try_from(bytes) {
        Ok(bytes) => Ok(u128::from_be_bytes(bytes)),
        Err(_) => Err(Error::invalid(format!("{what} has {} bytes; it has 16", bytes.len()))),
    }
}

/// Encodes the level of a build or of a cluster. The first one is left out, as by builds that know of no levels.
pub fn level_to_wire(level: Level) -> u32 {
    if level == Level::FIRST { 0 } else { level.0 }
}

/// Decodes a level.
pub fn level_from_wire(level: u32) -> Level {
    Level(level.max(Level::FIRST.0))
}

/// Encodes the entry of a key.
pub fn entry_to_wire(entry: Entry) -> v1::Entry {
    v1::Entry { revision: entry.revision.0, value: entry.value.as_bytes().clone() }
}

/// Decodes the entry of a key.
pub fn entry_from_wire(entry: v1::Entry) -> Result<Entry, Error> {
    Ok(Entry { revision: Revision(entry.revision), value: Value::new(entry.value)? })
}

/// Encodes the place of a write in its log.
pub fn token_to_wire(token: Token) -> v1::Token {
    v1::Token { shard: token.shard.0, term: token.term.0, index: token.index.0 }
}

/// Decodes the place of a write in its log.
pub fn token_from_wire(token: v1::Token) -> Token {
    Token { shard: ShardId(token.shard), term: Term(token.term), index: LogIndex(token.index) }
}

/// Encodes a durability.
pub fn durability_to_wire(durability: Durability) -> v1::Durability {
    match durability {
        Durability::Sync => v1::Durability::Sync,
        Durability::Async => v1::Durability::Async,
    }
}

/// Decodes a durability; `None` means the cluster's default.
pub fn durability_from_wire(durability: i32) -> Result<Option<Durability>, Error> {
    match v1::Durability::try_from(durability) {
        Ok(v1::Durability::Unspecified) => Ok(None),
        Ok(v1::Durability::Sync) => Ok(Some(Durability::Sync)),
        Ok(v1::Durability::Async) => Ok(Some(Durability::Async)),
        Err(_) => Err(Error::invalid(format!("durability {durability} is not known; it is 0, 1 (sync) or 2 (async)"))),
    }
}

/// Decodes a time to live for which 0 means: for ever.
pub fn ttl_if_set(millis: u64) -> Result<Option<Ttl>, Error> {
    (millis != 0).then(|| Ttl::from_millis(millis)).transpose()
}

/// Decodes the stamp of a write. Its user is not known yet.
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

/// Shorter byte strings are copied. Otherwise a small string would keep the whole receive buffer in memory.
const COPIED_BYTES_MAX: usize = 4096;

/// Releases the large buffer behind a small string that is kept for long.
pub fn compact(bytes: Bytes) -> Bytes {
    if bytes.len() <= COPIED_BYTES_MAX { Bytes::copy_from_slice(&bytes) } else { bytes }
}
