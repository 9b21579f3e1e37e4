//! Decides on each tick whether the node is ready to receive traffic.

use kv_client::admin::format::shard_names;
use kv_core::{
    io::Input,
    level::Level,
    node::{Node, ShardStatus},
    shard_map::Standing,
    types::{NodeId, ShardId, Time},
};

use crate::shared::Shared;

/// How long a starting node delays readiness while it waits for the other nodes' client addresses, in microseconds. The
/// wait is bounded because some nodes may never report theirs.
const ADDRESSES_MICROS: u64 = 10_000_000;
/// Number of ticks between readiness checks while the node is ready. A node that is not ready is checked on every tick.
const CHECK_INTERVAL_TICKS: u32 = 10;

/// Decides whether a node is ready to receive traffic.
///
/// A node becomes ready once all its replicas are serving and have caught up. It then stays ready as long as any
/// replica is serving. With a stricter rule, a load balancer would remove a node on every election or lagging replica,
/// and would soon have no nodes left.
pub(super) struct Readiness {
    has_been_ready: bool,
    /// The time at which the node started as a cluster member.
    began: Time,
    /// Number of consecutive ticks for which the node has been ready.
    ticks_ready: u32,
    /// Whether this node was instructed to decline shard leadership, because it has missing files or an invalid
    /// certificate.
    declines_leadership: bool,
}

impl Readiness {
    /// Creates the readiness state for a node that starts as a cluster member at `now`.
    pub(super) fn new(now: Time) -> Self {
        Self { has_been_ready: false, began: now, ticks_ready: 0, declines_leadership: false }
    }

    /// Updates and publishes the node's readiness. If the node became ineligible to lead shards, or eligible again,
    /// returns an `Input` that reports the change to the kv-core `Node`.
    pub(super) fn tick(&mut self, node: &Node, shared: &Shared, now: Time) -> Option<Input> {
        // Checking a thousand replicas takes a while, so a ready node is checked less often.
        self.ticks_ready = if shared.lifecycle.is_ready() { self.ticks_ready.wrapping_add(1) } else { 0 };
        if !self.ticks_ready.is_multiple_of(CHECK_INTERVAL_TICKS) {
            return None;
        }

        let awaits_others = now.micros_since(self.began) < ADDRESSES_MICROS;
        let shards = voting_shards(node);

        // Until the replaced member is removed, its shards are missing a replica. Reporting ready would let a rolling
        // restart proceed to the next node.
        let replaces_unasked = shared.identity.has_peer_list || shared.host.first().is_some();
        let level = node.map().members.level;
        let unready = match predecessor(node).filter(|_| replaces_unasked && !self.has_been_ready) {
            Some(old) => Some(format!("the replicas of node {old}, which this node replaces, are being rebuilt")),
            None if level < shared.identity.level.min(Level::SERVED_MIN) => {
                Some(format!("the cluster serves no clients at level {level}; see `kv status`"))
            }
            None => self.check(&shards, lagging_shard(node), is_on_map(node, awaits_others)),
        };
        // If peers connected to this node expecting the member that it replaces, its address is known to be correct.
        let is_address_confirmed =
            unready.is_some() && shared.peering.taken_for_member.is_cancelled() && predecessor(node).is_some();
        let no_inbound_peer =
            no_inbound_peer_reason(shared, node, &shards, unready.is_some()).filter(|_| !is_address_confirmed);

        // Clients reject an invalid certificate, and a node with missing files rejects their writes. In both cases, the
        // core transfers its leaderships to nodes that can serve them.
        let uncertified = shared.security.tls.as_ref().and_then(|tls| tls.invalid_reason());
        let ineligible = shared.guard.unrepaired().or(uncertified);
        let declined_leadership = std::mem::replace(&mut self.declines_leadership, ineligible.is_some());
        shared.lifecycle.set_unready(ineligible.or(no_inbound_peer).or(unready));
        (declined_leadership != self.declines_leadership).then_some(Input::DeclineLeadership(self.declines_leadership))
    }

    /// Returns why the node is not ready, or `None` if it is. `lagging` is a shard whose local replica has not caught
    /// up, if any.
    fn check(&mut self, shards: &[ShardStatus], lagging: Option<ShardId>, has_addresses: bool) -> Option<String> {
        if self.has_been_ready && shards.iter().any(|shard| not_serving_reason(shard).is_none()) {
            return None;
        }
        let unready = match first_unready(shards, lagging) {
            Some((shard, what)) => Some(format!("its replica of {} {what}", shard_names(&[shard]))),
            None => (!has_addresses).then(|| "the map is missing node addresses".to_owned()),
        };
        self.has_been_ready |= unready.is_none();
        unready
    }
}

/// Returns the first of the node's voting replicas that is not serving or has not caught up, and the reason.
pub(super) fn unready_replica(node: &Node) -> Option<(ShardId, &'static str)> {
    first_unready(&voting_shards(node), lagging_shard(node))
}

fn first_unready(shards: &[ShardStatus], lagging: Option<ShardId>) -> Option<(ShardId, &'static str)> {
    let not_serving = shards.iter().find_map(|shard| Some((shard.shard, not_serving_reason(shard)?)));
    not_serving.or(lagging.map(|shard| (shard, "has not caught up yet")))
}

/// Returns the former member that had this node's address, if that member is still being removed from the cluster. A
/// rolling restart must not proceed until the removal finishes.
fn predecessor(node: &Node) -> Option<NodeId> {
    let map = node.map();
    let own = map.nodes.iter().find(|known| known.node == node.id())?;
    let earlier = map.nodes.iter().filter(|known| known.node < own.node && known.peer_address == own.peer_address);
    earlier.map(|known| known.node).find(|old| map.members.standing(*old) == Standing::Leaving)
}

/// Returns the reason why a replica is not serving requests, or `None` if the replica is serving.
fn not_serving_reason(shard: &ShardStatus) -> Option<&'static str> {
    if shard.quarantined {
        Some("is out of service")
    } else if !shard.live {
        Some("has not verified its state yet")
    } else if shard.disputed {
        Some("disagrees with others about its state, and no majority agrees")
    } else if shard.leader.is_none() {
        Some("has no known leader")
    } else {
        None
    }
}

/// Checks whether the shard map lists a voting replica of `shard` on this node. Readiness ignores other replicas,
/// because they are still being filled or are about to be removed.
fn is_voter(node: &Node, shard: ShardId) -> bool {
    let rows = &node.map().shards;
    let index = rows.binary_search_by_key(&shard, |row| row.shard);
    index.is_ok_and(|index| rows[index].replica_on(node.id()).is_some())
}

fn voting_shards(node: &Node) -> Vec<ShardStatus> {
    let mut shards = node.status().shards;
    shards.retain(|shard| is_voter(node, shard.shard));
    shards
}

fn lagging_shard(node: &Node) -> Option<ShardId> {
    node.lagging_shards().find(|shard| is_voter(node, *shard))
}

/// Returns a message explaining that the node is not ready because no peer has ever connected to it. This is only
/// reported in two cases:
///
/// * The node has no replicas, and the cluster has nodes in other server processes. Nothing else would reveal the
///   problem.
/// * The node is not ready anyway, although it can reach its peers. The missing inbound connections are then the root
///   cause.
fn no_inbound_peer_reason(shared: &Shared, node: &Node, shards: &[ShardStatus], is_unready: bool) -> Option<String> {
    let matters = if shards.is_empty() {
        node.map().nodes.iter().any(|other| !node.map().members.hosts.shares(other.node, &[node.id()]))
    } else {
        is_unready && shared.reaches_another_host()
    };
    (matters && !shared.peering.contacts.had_inbound_peer()).then(|| shared.view.no_inbound_peer_message())
}

/// Checks whether the shard map has a client address for this node and, if `awaits_others` is set, for all other nodes.
fn is_on_map(node: &Node, awaits_others: bool) -> bool {
    let mut nodes = node.map().nodes.iter().filter(|known| awaits_others || known.node == node.id());
    nodes.all(|known| !known.client_address.is_empty())
}
