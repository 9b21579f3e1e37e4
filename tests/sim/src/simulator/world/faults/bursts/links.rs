//! Network fault bursts: partitions of many shapes, and disturbed messages on the remaining links.
//!
//! Links between nodes are cut in one or both directions, and half of the time some links to and from clients are cut
//! too. The partition shapes are: any number of nodes cut off from the rest; a single isolated node or shard leader;
//! two halves that share one node; and a ring in which each node reaches only its neighbours. A partition may flap.
//!
//! On the remaining links, up to half of all envelopes are lost or duplicated. This includes responses, and a client's
//! reads and waits, whose duplicates arrive as separate requests with their responses dropped. Envelopes are reordered.
//! A few are held for up to five minutes and then delivered out of order to whichever process the node is running by
//! then. A link may deliver nothing for a while and then everything. A corrupt frame is lost and its sender is always
//! notified, since a real connection would be closed.
//!
//! The real transport guarantees never to send a Raft message twice, and a connection closes when the process at either
//! end exits. Messages that arrive twice or at a later process therefore test more than the transport requires, but
//! Raft promises to tolerate both.
//!
//! *Never produced*: a client *write* that the network duplicates (none of our transports does this, and if one did, a
//! client could not reliably report `NotApplied`; the router's own retries are a separate matter); an altered message
//! that passes as intact (frames carry checksums below this layer, and the fuzzers cover malicious peers); a message
//! delivered to the wrong node; a message from another cluster or incarnation.

use kv_core::{
    io::Operation,
    types::{NodeId, ShardId},
};

use super::BurstEvent;
use crate::simulator::{
    plan::bursts::Burst,
    world::{World, cluster::network::Endpoint},
};

/// A directed network link that is cut, as a `(from, to)` pair of endpoints.
pub type CutLink = (Endpoint, Endpoint);

impl World {
    /// Partitions the network for a random duration. `burst` selects the topology, such as an isolated node, a bridge
    /// or a ring.
    pub(crate) fn cut_shape(&mut self, burst: Burst, node: usize) {
        let nodes = self.machines.len();
        let clients = self.clients.len();
        let node = if burst == Burst::IsolateLeader { self.some_leader().unwrap_or(node) } else { node };
        let rng = &mut self.bursts.rng;
        let mut order: Vec<usize> = (0..nodes).collect();
        rng.shuffle(&mut order);

        let mut cuts: Vec<CutLink> = match burst {
            Burst::Bridge => bridge(&order),
            Burst::Ring => ring(&order),
            Burst::Isolate | Burst::IsolateLeader => between(nodes, |one| one == node),
            _ => {
                let few = rng.usize(1..nodes.max(2));
                between(nodes, |one| order.iter().position(|other| *other == one).is_some_and(|place| place < few))
            }
        };

        if rng.bool() {
            for client in nodes..nodes + clients {
                let cut_off = order[rng.usize(..nodes)];
                cuts.extend([(client, cut_off), (cut_off, client)]);
            }
        }

        match rng.u32(..4) {
            0 => cuts.retain(|(from, to)| from < to),
            1 => cuts.retain(|_| rng.bool()),
            _ => {}
        }

        let lasts = self.bursts.draw_duration();
        if burst == Burst::Flap {
            let period = self.bursts.rng.u64(5_000..800_000);
            return self.flap(cuts, false, period, self.now + 2 * lasts);
        }
        self.network.cut_all(&cuts);
        self.schedule_burst_event(lasts, BurstEvent::Fix(cuts));
    }

    /// Toggles flapping links between cut and open, and schedules the next toggle. After `until`, the links are left
    /// open.
    pub(crate) fn flap(&mut self, cuts: Vec<CutLink>, are_cut: bool, period: u64, until: u64) {
        if are_cut {
            self.network.uncut_all(&cuts);
            if self.now >= until {
                return;
            }
        } else {
            self.network.cut_all(&cuts);
        }
        let after = self.bursts.rng.u64(period / 2..=period + period / 2);
        self.schedule_burst_event(after, BurstEvent::Flap { cuts, are_cut: !are_cut, period, until });
    }

    /// Resets either all of a node's peer connections or a random subset of them.
    pub(crate) fn reset_some(&mut self, node: usize) {
        let resets_all = self.bursts.rng.bool();
        for (from, to) in self.peer_links_of(node) {
            if resets_all || self.bursts.rng.bool() {
                self.reset_connection(from, to);
            }
        }
    }

    /// Partitions a node from its peers for a while, and resets its connections so that both sides detect the partition
    /// immediately.
    pub(crate) fn isolate_with_reset(&mut self, node: usize) {
        let cuts = self.peer_links_of(node);
        self.network.cut_all(&cuts);
        self.reset_connections_of(node);

        let lasts = self.bursts.draw_duration();
        self.schedule_burst_event(lasts, BurstEvent::Fix(cuts));
    }

    /// Simulates congestion: makes a random subset of a node's links, or of links across the cluster, hold back their
    /// messages for a while.
    pub(crate) fn clog(&mut self, node: usize) {
        let until = self.now + self.bursts.draw_duration();
        let everywhere = self.bursts.rng.u32(..4) == 0;
        for (from, to) in between(self.machines.len(), |one| one == node || (everywhere && one % 2 == 0)) {
            if self.bursts.rng.bool() {
                self.network.hold(from, to, until);
            }
        }
    }

    /// Requests a leadership transfer of a random shard to a random node, and schedules the next request unless `until`
    /// has passed.
    pub(crate) fn transfer_again(&mut self, period: u64, until: u64) {
        let shard = ShardId(self.bursts.rng.u64(..=self.plan.shards));
        let to = NodeId(self.bursts.rng.u64(1..=self.plan.machines()));
        if let Some(leader) = self.leader_of(shard) {
            self.ask_for_transfer(leader, shard, to);
        }
        if self.now < until {
            self.schedule_burst_event(period, BurstEvent::Transfer { period, until });
        }
    }

    /// Checks whether the network may duplicate a client's request. Only requests without side effects may be
    /// duplicated.
    pub(crate) fn may_be_duplicated(operation: &Operation) -> bool {
        matches!(operation, Operation::Get { .. } | Operation::WaitDurable { .. })
    }

    fn some_leader(&mut self) -> Option<usize> {
        let shard = ShardId(self.bursts.rng.u64(..=self.plan.shards));
        self.leader_of(shard)
    }
}

/// Returns all directed links between a node that satisfies `inside` and a node that doesn't.
fn between(nodes: usize, inside: impl Fn(usize) -> bool) -> Vec<CutLink> {
    cuts_where(nodes, |one, other| inside(one) != inside(other))
}

/// Returns the links to cut for a bridge partition. The first node in `order` reaches all others, which are split into
/// two halves that cannot reach each other.
fn bridge(order: &[usize]) -> Vec<CutLink> {
    let half = order.len().div_ceil(2);
    let place = |node: usize| order.iter().position(|other| *other == node).unwrap_or(0);
    cuts_where(order.len(), |one, other| {
        let (one, other) = (place(one), place(other));
        one != 0 && other != 0 && (one < half) != (other < half)
    })
}

/// Returns the links to cut for a ring partition. Each node reaches only its two neighbours in `order`, or only the
/// next node if there are three nodes.
fn ring(order: &[usize]) -> Vec<CutLink> {
    let nodes = order.len();
    let place = |node: usize| order.iter().position(|other| *other == node).unwrap_or(0);
    cuts_where(nodes, |from, to| {
        let ahead = (place(to) + nodes - place(from)) % nodes;
        ahead != 1 && (nodes <= 3 || ahead != nodes - 1)
    })
}

fn cuts_where(nodes: usize, cut: impl Fn(usize, usize) -> bool) -> Vec<CutLink> {
    let pairs = (0..nodes).flat_map(|from| (0..nodes).map(move |to| (from, to)));
    pairs.filter(|(from, to)| from != to && cut(*from, *to)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn joined(cuts: &[CutLink], nodes: usize, node: usize) -> usize {
        let whole = |from, to| !cuts.contains(&(from, to));
        (0..nodes).filter(|other| *other == node || (whole(node, *other) && whole(*other, node))).count()
    }

    #[test]
    fn partition_shapes_cut_the_expected_links() {
        let order = [3, 1, 4, 0, 2];
        let ring = ring(&order);
        assert!((0..5).all(|node| joined(&ring, 5, node) == 3), "in a ring everybody has a majority, each another");
        let bridge = bridge(&order);
        assert_eq!(joined(&bridge, 5, 3), 5);
        assert!([1, 4, 0, 2].iter().all(|node| joined(&bridge, 5, *node) == 3));
        assert!(bridge.contains(&(1, 0)));
        assert!(bridge.contains(&(0, 1)));
        assert!(!bridge.contains(&(1, 4)));
        let alone = between(5, |node| node == 2);
        assert_eq!((alone.len(), joined(&alone, 5, 2), joined(&alone, 5, 0)), (8, 1, 4));
        let three = super::ring(&[0, 1, 2]);
        assert_eq!(three, [(0, 2), (1, 0), (2, 1)], "of three nodes a ring is one way");
    }
}
