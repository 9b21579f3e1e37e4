//! Session ids for unary calls, which also encode the shard.
//!
//! Each shard numbers its sessions from 1, so sessions of different shards often have the same id. A client that uses
//! unary calls is unaware of shards. If it used its session for a key in another shard, its write could consume a
//! sequence number of another client's session there. That other client would then receive this write's result as its
//! own, and its own write would never be executed. The id that `OpenSession` returns therefore includes the shard, and
//! a write to a key in another shard is rejected.
//!
//! This applies to the shards that were created at bootstrap. A shard created by a split inherits its parent's
//! sessions, so a key is attributed to the shard that owned it at bootstrap. Sessions opened by the new shard already
//! include that shard's id. Their ids are unique, and pass through unchanged.
//!
//! Session ids without a shard come from batch streams, whose clients choose the shard themselves. Unary calls accept
//! them too.

use kv_core::{
    error::Error,
    state::record::SESSION_BITS,
    types::{Position, ShardId},
};
use kv_proto::v1::{op::Operation, result};

use crate::convert::stamp_of;

/// Returns the shard that owned a ring position when the cluster was bootstrapped with `initial_shards` shards.
pub(super) fn initial_shard(position: Position, initial_shards: u32) -> ShardId {
    ShardId(((u128::from(position.0) * u128::from(initial_shards)) >> 64) as u64 + 1)
}

/// Encodes `shard` into the session id of an `OpenSession` response. Other responses are left unchanged.
pub(super) fn add_shard(answer: &mut result::Result, shard: ShardId) {
    if let result::Result::OpenSession(opened) = answer
        && opened.session >> SESSION_BITS == 0
        && shard.0 << SESSION_BITS >> SESSION_BITS == shard.0
    {
        opened.session |= shard.0 << SESSION_BITS;
    }
}

/// Strips the shard id from a write's session id, leaving the id that `shard` originally issued. The gateway adds the
/// shard id when a session is opened, because session ids are only unique within a shard.
///
/// # Errors
/// Fails if the session was opened in a different shard.
pub(super) fn take_shard(call: &mut Operation, shard: ShardId, initial_shards: u32) -> Result<(), Error> {
    if let Some(stamp) =
        stamp_of(call).filter(|stamp| (1..=u64::from(initial_shards)).contains(&(stamp.session >> SESSION_BITS)))
    {
        if stamp.session >> SESSION_BITS != shard.0 {
            return Err(Error::invalid(
                "the session was opened for a key of another shard; open one for this key, or give both the same hash \
                 tag",
            ));
        }
        stamp.session &= (1 << SESSION_BITS) - 1;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use kv_proto::v1::{OpenSessionResponse, PutRequest, SessionStamp};

    use super::*;

    fn opened(session: u64, shard: u64) -> u64 {
        let mut answer = result::Result::OpenSession(OpenSessionResponse { session });
        add_shard(&mut answer, ShardId(shard));
        let result::Result::OpenSession(opened) = answer else { unreachable!() };
        opened.session
    }

    fn used(session: u64, shard: u64) -> Option<u64> {
        let stamp = SessionStamp { session, sequence: 1, floor: 1 };
        let mut call = Operation::Put(PutRequest { session: Some(stamp), ..Default::default() });
        take_shard(&mut call, ShardId(shard), 4_096).ok()?;
        let Operation::Put(put) = call else { unreachable!() };
        put.session.map(|stamp| stamp.session)
    }

    #[test]
    fn a_split_off_shards_session_is_not_mistaken_for_an_inherited_one() {
        let own = (4_097 << SESSION_BITS) + 1;
        assert_eq!(used(opened(own, 7), 7), Some(own));
    }

    #[test]
    fn both_ends_of_an_arc_map_to_its_shard() {
        for count in [1, 3, 12, 4_096] {
            for (shard, arc) in (1..).zip(kv_core::ring::arcs(count)) {
                assert_eq!([arc.first, arc.last].map(|end| initial_shard(end, count)), [ShardId(shard); 2]);
            }
        }
    }

    #[test]
    fn a_session_is_valid_for_the_shard_that_opened_it() {
        for (session, shard) in [(1, 1), (12, 4_096), ((1 << SESSION_BITS) - 1, 7)] {
            let number = opened(session, shard);
            assert_eq!((used(number, shard), used(number, shard + 1)), (Some(session), None));
        }
        assert_ne!(opened(12, 1), opened(12, 2));
        assert_eq!(used(12, 7), Some(12), "the number that a batch stream gave");
        assert_eq!(opened(1, 1 << 24), 1, "too many shards to say which");
    }
}
