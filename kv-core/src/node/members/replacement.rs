//! Lets an empty node take the place of the member at its address.
//!
//! The node *claims* the address with each request to join. The leader of the meta shard then has the member removed, as
//! an operator would, and admits the node under a new id.
//!
//! Invariant: the leader replaces no member that it hears, and none of whose shards it hears less than a majority. The
//! old disk may be all that can bring such a shard back. While repairs are paused, it replaces none.

use std::collections::BTreeMap;

use super::{meta, peers::Peers};
use crate::{
    model::{
        command::{ClusterCommand, JoiningNode, NoChangeReason},
        error::Error,
        level::Level,
        shard_map::{ShardRow, Standing},
        types::{Incarnation, NodeId},
    },
    node::{environment::view::NodeView, replicas::Replicas},
};

/// Time for which a node must keep up its claim. A late request of a node that is gone must not count, nor the moment
/// before the leader has connected to a member.
const CLAIM_MICROS_MIN: u64 = 3_000_000;
/// Time after which a claim is forgotten.
const CLAIM_MICROS_MAX: u64 = 60_000_000;

/// For each silent member: the directory that claims its address, and the microseconds since it began to.
#[derive(Debug, Default)]
pub(crate) struct AddressClaims(BTreeMap<NodeId, (Incarnation, u64)>);

impl AddressClaims {
    pub(crate) fn tick(&mut self, tick_micros: u64, peers: &Peers) {
        self.0.retain(|member, (_, micros)| {
            *micros += tick_micros;
            *micros <= CLAIM_MICROS_MAX && may_be_lost(*member, peers)
        });
    }

    /// Refuses a node until its claim has succeeded. The meta shard would give it a dead member's address at once, and
    /// nobody would then remove that member.
    pub(crate) fn check_join(&self, command: &ClusterCommand, view: NodeView<'_>) -> Result<(), Error> {
        let ClusterCommand::Join(newcomer) = command else { return Ok(()) };
        let mut claimed = self.0.iter().filter(|(_, (by, _))| *by == newcomer.incarnation).map(|(member, _)| *member);
        let dead = claimed.find(|member| view.members().standing(*member) == Standing::Dead);
        dead.map_or(Ok(()), |member| Err(Error::invalid(NoChangeReason::AddressInUse(member).to_string())))
    }

    /// Notes a claim, and has the member removed once that is safe. A claim during a pause of repairs is noted too, so that
    /// [`Self::check_join`] keeps the node out.
    pub(crate) fn handle_claim(
        &mut self,
        by: &JoiningNode,
        is_paused: bool,
        peers: &mut Peers,
        replicas: &mut Replicas,
        view: NodeView<'_>,
    ) {
        let map = view.map.map();
        if !meta::is_led_here(replicas) || map.nodes.iter().any(|node| node.incarnation == by.incarnation) {
            return;
        }

        for node in map.nodes.iter().filter(|node| node.peer_address == by.peer_address).map(|node| node.node) {
            // The wait starts anew when another directory claims the address.
            let claim = self.0.entry(node).or_insert((by.incarnation, 0));
            if claim.0 != by.incarnation {
                *claim = (by.incarnation, 0);
            }
            let has_lasted = claim.1 >= CLAIM_MICROS_MIN;

            // The old disk may be all that can bring back a shard without a majority, so the member stays while it has
            // such a shard.
            let survives = |row: &ShardRow| {
                2 * row.replicas.iter().filter(|place| peers.is_connected(place.node)).count() > row.replicas.len()
            };
            // The whole host goes with its first member.
            let members = map.members.hosts.members(node);
            let is_held = |row: &&ShardRow| row.replicas.iter().any(|place| members.contains(&place.node));
            let can_be_rebuilt = map.shards.iter().filter(is_held).all(survives);

            let is_lost = has_lasted && members.iter().all(|member| may_be_lost(*member, peers));
            if is_lost && !is_paused && can_be_rebuilt {
                let removal = ClusterCommand::SetMemberState { node, member_state: Standing::Leaving };
                if view.level() >= Level::MEMBERS {
                    meta::propose(removal, replicas);
                } else {
                    // The level then rises without the member, and a later claim goes on.
                    let _refused = peers.refuse_change(&removal, view);
                }
            }
        }
    }
}

fn may_be_lost(member: NodeId, peers: &Peers) -> bool {
    !peers.is_connected(member)
}
