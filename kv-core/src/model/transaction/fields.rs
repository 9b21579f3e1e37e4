//! Fields shared by writes, transactions and two-phase commit steps, and their encodings.

use crate::model::{
    codec::{CodecError, Reader, put_u64, put_varint},
    types::{Key, Sequence, SessionId, UserId, Value},
};

/// The idempotency key of a write: its client session and its sequence number in that session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionStamp {
    /// The session id, assigned by the shard.
    pub session: SessionId,
    /// The write's sequence number in the session, assigned by the client.
    pub sequence: Sequence,
    /// The lowest sequence number in the session for which the client still awaits a response. The shard discards the
    /// outcomes below it.
    pub floor: Sequence,
    /// The user who sent the write. A session is visible only to the user who owns it.
    pub user: UserId,
}

#[inline]
pub(crate) fn encode_stamp(stamp: SessionStamp, out: &mut Vec<u8>) {
    put_varint(out, stamp.session.0);
    put_varint(out, stamp.sequence.0);
    put_varint(out, stamp.floor.0);
    if stamp.user != UserId::NOBODY {
        put_u64(out, stamp.user.0);
    }
}

#[inline]
pub(crate) fn decode_stamp(reader: &mut Reader, has_user: bool) -> Result<SessionStamp, CodecError> {
    Ok(SessionStamp {
        session: SessionId(reader.varint()?),
        sequence: Sequence(reader.varint()?),
        floor: Sequence(reader.varint()?),
        user: if has_user { UserId::decode(reader)? } else { UserId::NOBODY },
    })
}

#[inline]
pub(crate) fn decode_key(reader: &mut Reader) -> Result<Key, CodecError> {
    Key::new(reader.bytes()?).map_err(|_| CodecError("a key within bounds"))
}

#[inline]
pub(crate) fn decode_value(reader: &mut Reader) -> Result<Value, CodecError> {
    Value::new(reader.bytes()?).map_err(|_| CodecError("a value within bounds"))
}
