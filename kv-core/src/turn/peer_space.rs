//! The room that peers have for the delayed messages which this node's leaders append.
//!
//! A follower must apply whatever is committed, and a few bytes of an expiry can make it write megabytes. So each ping
//! grants its receiver a part of the sender's room. A peer without room still gets a trickle. Otherwise one full disk
//! would stop all delayed messages, although puts go on.

use std::{cell::Cell, collections::BTreeMap};

use crate::model::types::NodeId;

/// The bytes that a ping without room grants: about 27 KiB a second.
const TRICKLE_BYTES: i64 = 4 * 1024;
/// A grant lasts for so many election timeouts. A follower that appends many messages may be late with its pings.
const GRANT_TIMEOUTS: u64 = 4;

/// The grants of the peers that ping this node. Any other peer sets no limit.
#[derive(Debug, Default)]
pub(crate) struct PeerSpace {
    grants: BTreeMap<NodeId, Grant>,
}

#[derive(Debug, Default)]
struct Grant {
    /// Negative after a message that was larger than the grant.
    bytes: Cell<i64>,
    is_full: bool,
    /// Its age.
    ticks: u64,
}

impl PeerSpace {
    /// Takes the grant of a ping. An older build makes none.
    pub(crate) fn record_grant(&mut self, peer: NodeId, bytes: Option<u64>) {
        let Some(bytes) = bytes else { return };
        let grant = self.grants.entry(peer).or_default();
        grant.is_full = bytes == 0;
        grant.ticks = 0;

        let debt = grant.bytes.get().min(0);
        grant.bytes.set(debt + i64::try_from(bytes).unwrap_or(i64::MAX).max(TRICKLE_BYTES));
    }

    /// Each tick: forgets the peers that have stopped pinging, since they would never renew their grants.
    pub(super) fn tick(&mut self, election_ticks: u64) {
        self.grants.retain(|_, grant| {
            grant.ticks += 1;
            grant.ticks < GRANT_TIMEOUTS * election_ticks
        });
    }

    pub(crate) fn is_full(&self, peer: NodeId) -> bool {
        self.grants.get(&peer).is_some_and(|grant| grant.is_full)
    }

    /// The bytes that are left of a peer's grant.
    pub(crate) fn bytes(&self, peer: NodeId) -> u64 {
        self.grants.get(&peer).map_or(u64::MAX, |grant| grant.bytes.get().try_into().unwrap_or(0))
    }

    /// Counts the delayed messages of an expiry.
    pub(crate) fn take(&self, peer: NodeId, bytes: u64) {
        if let Some(grant) = self.grants.get(&peer) {
            grant.bytes.set(grant.bytes.get().saturating_sub_unsigned(bytes));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: NodeId = NodeId(2);

    #[test]
    fn the_trickle_pays_for_a_large_message_before_it_allows_another() {
        let mut space = PeerSpace::default();
        space.record_grant(PEER, Some(0));
        space.take(PEER, 3 * 4_096);

        let left = [(); 4].map(|()| {
            space.record_grant(PEER, Some(0));
            space.bytes(PEER)
        });
        assert_eq!(left, [0, 0, 4_096, 4_096]);
    }

    #[test]
    fn a_peer_that_has_stopped_pinging_sets_no_limit() {
        let mut space = PeerSpace::default();
        space.record_grant(PEER, Some(0));
        (0..40).for_each(|_| space.tick(10));
        assert_eq!(space.bytes(PEER), u64::MAX);
    }
}
