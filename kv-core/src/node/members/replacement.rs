//! Lets an empty node replace the member that had the same address.
//!
//! The new node *claims* the address with each of its join requests. The meta shard's leader then removes the old
//! member, as an operator would, and admits the new node under a new id.
//!
//! Invariant: the leader never replaces a member that it can reach, or one with a shard for which it can't reach a
//! quorum. The member's old disk may be the only way to recover that shard. No member is replaced while repairs are
//! paused.

use std::collections::BTreeMap;

use super::{meta, peers::Peers};
use crate::{
    model::{
        command::{ClusterCommand, JoiningNode, NoChangeReason},
        error::Error,
        shard_map::{ShardRow, Standing},
        types::{Incarnation, NodeId},
    },
    node::{environment::view::NodeView, replicas::Replicas},
};

/// Minimum time for which a joining node must keep asking to take over a member's address before that member is
/// replaced, in microseconds. The delay prevents two mistakes: acting on a late request from a node that no longer
/// exists, and replacing a healthy member that the leader just hasn't connected to yet.
const CLAIM_MICROS_MIN: u64 = 3_000_000;
/// The time after which a claim on a member's address expires, in microseconds.
const CLAIM_MICROS_MAX: u64 = 60_000_000;

/// Pending requests by joining nodes to take over the addresses of unreachable members. Maps each member to the id of
/// the claiming node's data directory, and the claim's age in microseconds.
#[derive(Debug, Default)]
pub(crate) struct AddressClaims(BTreeMap<NodeId, (Incarnation, u64)>);

impl AddressClaims {
    pub(crate) fn tick(&mut self, tick_micros: u64, peers: &Peers) {
        self.0.retain(|member, (_, micros)| {
            *micros += tick_micros;
            *micros <= CLAIM_MICROS_MAX && may_be_lost(*member, peers)
        });
    }

    /// Rejects a join request if the joining node is waiting to take over the address of a dead member. If the request
    /// went through, the meta shard would grant that address immediately, and the dead member would never be removed.
    pub(crate) fn check_join(&self, command: &ClusterCommand, view: NodeView<'_>) -> Result<(), Error> {
        let ClusterCommand::Join(newcomer) = command else { return Ok(()) };
        let mut claimed = self.0.iter().filter(|(_, (by, _))| *by == newcomer.incarnation).map(|(member, _)| *member);
        let dead = claimed.find(|member| view.members().standing(*member) == Standing::Dead);
        dead.map_or(Ok(()), |member| Err(NoChangeReason::AddressInUse(member).into()))
    }

    /// Records that a joining node wants to take over an existing member's address, and proposes removing that member
    /// once it is safe. The claim is recorded even while automatic repairs are paused, so that [`Self::check_join`]
    /// keeps rejecting the joining node.
    pub(crate) fn handle_claim(
        &mut self,
        by: &JoiningNode,
        is_paused: bool,
        peers: &Peers,
        replicas: &mut Replicas,
        view: NodeView<'_>,
    ) {
        let map = view.map.map();
        if !meta::is_led_here(replicas) || map.nodes.iter().any(|node| node.incarnation == by.incarnation) {
            return;
        }

        for node in map.nodes.iter().filter(|node| node.peer_address == by.peer_address).map(|node| node.node) {
            // Restart the wait if a different data directory claims the address.
            let claim = self.0.entry(node).or_insert((by.incarnation, 0));
            if claim.0 != by.incarnation {
                *claim = (by.incarnation, 0);
            }
            let is_old_enough = claim.1 >= CLAIM_MICROS_MIN;

            // Keep the member while one of its shards has no quorum, because its old disk may be the only way to
            // recover that shard.
            let survives = |row: &ShardRow| {
                2 * row.replicas.iter().filter(|place| peers.is_connected(place.node)).count() > row.replicas.len()
            };
            // Removing a host's first member removes the whole host, so check all of its members.
            let members = map.members.hosts.members(node);
            let is_held = |row: &&ShardRow| row.replicas.iter().any(|place| members.contains(&place.node));
            let can_be_rebuilt = map.shards.iter().filter(is_held).all(survives);

            let is_lost = is_old_enough && members.iter().all(|member| may_be_lost(*member, peers));
            if is_lost && !is_paused && can_be_rebuilt {
                meta::propose(ClusterCommand::SetMemberState { node, member_state: Standing::Leaving }, replicas);
            }
        }
    }
}

fn may_be_lost(member: NodeId, peers: &Peers) -> bool {
    !peers.is_connected(member)
}
