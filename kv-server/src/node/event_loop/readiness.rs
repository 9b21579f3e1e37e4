//! Decides at each tick whether the node takes traffic.

use kv_core::{
    io::Input,
    node::{Node, ShardStatus},
    shard_map::Standing,
    types::{NodeId, ShardId, Time},
};

use crate::shared::Shared;

/// For so long a new node waits for the addresses of the others. Some of them may never tell theirs.
const ADDRESSES_MICROS: u64 = 10_000_000;
/// The readiness of a node that is ready is checked every so many ticks. One that is not ready is checked at every
/// tick.
const CHECK_INTERVAL_TICKS: u32 = 10;

/// Decides whether a node is ready.
///
/// A node becomes ready when all its replicas serve and have caught up. It stays ready as long as any replica serves.
/// Otherwise a load balancer would remove a node for each election or lagging replica, and would soon have none left.
pub(super) struct Readiness {
    has_been_ready: bool,
    /// When the node began as a member.
    began: Time,
    /// Ticks for which the node has been ready.
    ticks_ready: u32,
    /// Whether the core was told to leave the leaderships to others.
    declines_leadership: bool,
}

impl Readiness {
    /// A node that begins as a member now.
    pub(super) fn new(now: Time) -> Self {
        Self { has_been_ready: false, began: now, ticks_ready: 0, declines_leadership: false }
    }

    /// Publishes whether the node is ready. Returns an input for the core if it should no longer lead, or may again.
    pub(super) fn tick(&mut self, node: &Node, shared: &Shared, now: Time) -> Option<Input> {
        // Checking a thousand replicas takes a while, so a ready node is checked less often.
        self.ticks_ready = if shared.lifecycle.is_ready() { self.ticks_ready.wrapping_add(1) } else { 0 };
        if !self.ticks_ready.is_multiple_of(CHECK_INTERVAL_TICKS) {
            return None;
        }

        let awaits_others = now.micros_since(self.began) < ADDRESSES_MICROS;
        let shards = voting_shards(node);

        // Until the replaced member is removed, its shards lack a replica. Readiness would let a rolling restart go on
        // to the next node.
        let replaces_unasked = shared.identity.has_peer_list || shared.host.first().is_some();
        let unready = match predecessor(node).filter(|_| replaces_unasked && !self.has_been_ready) {
            Some(old) => Some(format!("the replicas of node {old}, which this node replaces, are being rebuilt")),
            None => self.check(&shards, lagging_shard(node), is_on_map(node, awaits_others)),
        };
        // Peers that took this node for the member that it replaces have shown that its address is right.
        let is_address_confirmed =
            unready.is_some() && shared.peering.taken_for_member.is_cancelled() && predecessor(node).is_some();
        let uncalled =
            no_inbound_peer_reason(shared, node, &shards, unready.is_some()).filter(|_| !is_address_confirmed);

        // Clients refuse a bad certificate, and a node that lacks files refuses their writes. So the core hands its
        // leaderships to nodes that serve them.
        let uncertified = shared.security.tls.as_ref().and_then(|tls| tls.invalid_reason());
        let ineligible = shared.guard.unrepaired().or(uncertified);
        let declined_leadership = std::mem::replace(&mut self.declines_leadership, ineligible.is_some());
        shared.lifecycle.set_unready(ineligible.or(uncalled).or(unready));
        (declined_leadership != self.declines_leadership).then_some(Input::DeclineLeadership(self.declines_leadership))
    }

    /// Why the node is not ready; `None` if it is. `lagging` is a shard whose replica here has not caught up.
    fn check(&mut self, shards: &[ShardStatus], lagging: Option<ShardId>, has_addresses: bool) -> Option<String> {
        if self.has_been_ready && shards.iter().any(|shard| problem(shard).is_none()) {
            return None;
        }
        let serves_not = shards.iter().find_map(|shard| Some((shard.shard, problem(shard)?)));
        let lags = || lagging.map(|shard| (shard, "has not caught up yet"));
        let unready = match serves_not.or_else(lags) {
            Some((shard, what)) => Some(format!("the replica of shard {shard} {what}")),
            None => (!has_addresses).then(|| "the map is missing node addresses".to_owned()),
        };
        self.has_been_ready |= unready.is_none();
        unready
    }
}

/// The member that had this node's address, until it is removed. A rolling restart must not go on before that.
fn predecessor(node: &Node) -> Option<NodeId> {
    let map = node.map();
    let own = map.nodes.iter().find(|known| known.node == node.id())?;
    let earlier = map.nodes.iter().filter(|known| known.node < own.node && known.peer_address == own.peer_address);
    earlier.map(|known| known.node).find(|old| map.members.standing(*old) == Standing::Leaving)
}

/// Why a replica does not serve.
fn problem(shard: &ShardStatus) -> Option<&'static str> {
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

/// Whether this node has a voting replica of the shard, as far as the map says. The others are not awaited: they are
/// being filled, or are about to go.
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
    node.lagging_shard().filter(|shard| is_voter(node, *shard))
}

/// Why a node to which no peer has connected is not ready. Without replicas nothing else would show it. With them, it is the
/// cause of what else is missing if the peers are up.
fn no_inbound_peer_reason(shared: &Shared, node: &Node, shards: &[ShardStatus], is_unready: bool) -> Option<String> {
    let matters = if shards.is_empty() {
        node.map().nodes.iter().any(|other| !node.map().members.hosts.shares(other.node, &[node.id()]))
    } else {
        is_unready && shared.reaches_another_host()
    };
    (matters && !shared.peering.contacts.had_inbound_peer()).then(|| shared.view.no_inbound_peer_message())
}

/// Whether clients find this node on the map, and all others if those are awaited.
fn is_on_map(node: &Node, awaits_others: bool) -> bool {
    let mut nodes = node.map().nodes.iter().filter(|known| awaits_others || known.node == node.id());
    nodes.all(|known| !known.client_address.is_empty())
}
