//! Flow control for the delayed messages that this node's leaders append, based on their peers' free disk space.
//!
//! A follower must apply everything that is committed, and an expiry entry of a few bytes can make it write megabytes.
//! Each ping therefore grants its receiver a share of the sender's free space. A peer with no free space still accepts
//! a trickle. Otherwise a single full disk would stop all delayed messages, even though puts continue.

use std::{cell::Cell, collections::BTreeMap};

use crate::model::types::NodeId;

/// Minimum disk space in bytes that each ping grants for delayed topic messages, even if the sender's disk is full.
/// This amounts to about 27 KiB per second.
const TRICKLE_BYTES: i64 = 4 * 1024;
/// Number of election timeouts after which the disk space that a peer granted for delayed topic messages expires. The
/// timeout is generous, because a follower that is appending many messages may be late with the pings that renew the
/// grant.
const GRANT_TIMEOUTS: u64 = 4;

/// The disk space that each peer has granted for delayed messages in its pings. A peer without a grant imposes no
/// limit.
#[derive(Debug, Default)]
pub(crate) struct PeerSpace {
    grants: BTreeMap<NodeId, Grant>,
}

#[derive(Debug, Default)]
struct Grant {
    /// Remaining bytes of the disk space that the peer granted for delayed topic messages. Negative if an appended
    /// message was larger than what remained.
    bytes: Cell<i64>,
    is_full: bool,
    /// Number of ticks since the peer last reported how much disk space it allows for delayed topic messages.
    ticks: u64,
}

impl PeerSpace {
    /// Records the disk space that a peer's ping grants for delayed topic messages.
    pub(crate) fn record_grant(&mut self, peer: NodeId, bytes: u64) {
        let grant = self.grants.entry(peer).or_default();
        grant.is_full = bytes == 0;
        grant.ticks = 0;

        let debt = grant.bytes.get().min(0);
        grant.bytes.set(debt + i64::try_from(bytes).unwrap_or(i64::MAX).max(TRICKLE_BYTES));
    }

    /// Ages the peers' disk space grants by one tick. Removes the grants of peers that stopped sending pings, since
    /// those grants would never be renewed.
    pub(super) fn tick(&mut self, election_ticks: u64) {
        self.grants.retain(|_, grant| {
            grant.ticks += 1;
            grant.ticks < GRANT_TIMEOUTS * election_ticks
        });
    }

    pub(crate) fn is_full(&self, peer: NodeId) -> bool {
        self.grants.get(&peer).is_some_and(|grant| grant.is_full)
    }

    /// Returns the remaining disk space in bytes that a peer has granted for delayed topic messages, or `u64::MAX` if
    /// the peer has made no grant and so imposes no limit.
    pub(crate) fn bytes(&self, peer: NodeId) -> u64 {
        self.grants.get(&peer).map_or(u64::MAX, |grant| grant.bytes.get().try_into().unwrap_or(0))
    }

    /// Subtracts `bytes` from the disk space that a peer has granted for delayed topic messages. Called when such
    /// messages become due and are appended.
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
    fn minimum_grants_repay_a_large_message_before_allowing_another() {
        let mut space = PeerSpace::default();
        space.record_grant(PEER, 0);
        space.take(PEER, 3 * 4_096);

        let left = [(); 4].map(|()| {
            space.record_grant(PEER, 0);
            space.bytes(PEER)
        });
        assert_eq!(left, [0, 0, 4_096, 4_096]);
    }

    #[test]
    fn a_peer_that_has_stopped_pinging_sets_no_limit() {
        let mut space = PeerSpace::default();
        space.record_grant(PEER, 0);
        (0..40).for_each(|_| space.tick(10));
        assert_eq!(space.bytes(PEER), u64::MAX);
    }
}
