//! Bursts on the network: partitions of many shapes, and disturbed messages on the links that remain.
//!
//! Links between nodes are cut in one direction or both, and half of the time links to and from clients too. The shapes
//! are: any number of nodes cut off; one node, or the leader of a shard, alone; two halves that share one node; a ring
//! in which each node reaches only its neighbours. A shape may flap. On the remaining links, up to half of all
//! envelopes are lost or delivered twice. That includes a client's reads and waits, which arrive again as another
//! request whose answer is dropped, and answers. Envelopes overtake each other. A few are held for up to five minutes
//! and then reach whatever process the node runs by then, outside the order of their connection. A link delivers
//! nothing for a while and then everything. A damaged frame is lost, and its sender always hears of it, since a real
//! connection is closed then.
//!
//! The transport promises never to send a Raft message twice, and a connection ends with the process at either end.
//! Messages that arrive twice or at a later process therefore test more than the transport needs; Raft promises to
//! tolerate both.
//!
//! *Never produced*: a client's *write* that the network duplicates (no transport of ours does so, and a client could
//! not truthfully say `NotApplied` if one did; the router's own repetitions are a separate matter); an altered message
//! that passes for whole (frames carry checksums below this layer, and the fuzzers cover lying peers); a message that
//! reaches another node than its receiver; a message of another cluster or incarnation.

use kv_core::{
    io::Operation,
    types::{NodeId, ShardId},
};

use super::BurstEvent;
use crate::simulator::{
    plan::bursts::Burst,
    world::{World, cluster::network::Endpoint},
};

/// A cut link, in one direction.
pub type CutLink = (Endpoint, Endpoint);

impl World {
    /// Cuts the network into a shape for a while.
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

    /// Cuts the links if they are whole, fixes them if they are cut, and schedules the next change.
    pub(crate) fn flap(&mut self, cuts: Vec<CutLink>, are_cut: bool, period: u64, until: u64) {
        if are_cut {
            self.network.fix_all(&cuts);
            if self.now >= until {
                return;
            }
        } else {
            self.network.cut_all(&cuts);
        }
        let after = self.bursts.rng.u64(period / 2..=period + period / 2);
        self.schedule_burst_event(after, BurstEvent::Flap { cuts, are_cut: !are_cut, period, until });
    }

    /// Resets a node's connections, or only some of them.
    pub(crate) fn reset_some(&mut self, node: usize) {
        let resets_all = self.bursts.rng.bool();
        for (from, to) in self.peer_links_of(node) {
            if resets_all || self.bursts.rng.bool() {
                self.reset_connection(from, to);
            }
        }
    }

    /// Cuts a node off from its peers for a while, and lets all of them know at once.
    pub(crate) fn reject(&mut self, node: usize) {
        let cuts = self.peer_links_of(node);
        self.network.cut_all(&cuts);
        self.reset_connections_of(node);

        let lasts = self.bursts.draw_duration();
        self.schedule_burst_event(lasts, BurstEvent::Fix(cuts));
    }

    /// Makes links to a node, or links everywhere, hold back their messages.
    pub(crate) fn clog(&mut self, node: usize) {
        let until = self.now + self.bursts.draw_duration();
        let everywhere = self.bursts.rng.u32(..4) == 0;
        for (from, to) in between(self.machines.len(), |one| one == node || (everywhere && one % 2 == 0)) {
            if self.bursts.rng.bool() {
                self.network.hold(from, to, until);
            }
        }
    }

    /// Asks the leader of some shard to transfer it to some node, and schedules the next such request.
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

    /// Whether the network may duplicate a client's request: only those that change nothing.
    pub(crate) fn may_be_duplicated(operation: &Operation) -> bool {
        matches!(operation, Operation::Get { .. } | Operation::WaitDurable { .. })
    }

    fn some_leader(&mut self) -> Option<usize> {
        let shard = ShardId(self.bursts.rng.u64(..=self.plan.shards));
        self.leader_of(shard)
    }
}

/// All links between nodes of which exactly one is `inside`.
fn between(nodes: usize, inside: impl Fn(usize) -> bool) -> Vec<CutLink> {
    cuts_where(nodes, |one, other| inside(one) != inside(other))
}

/// Cuts for a bridge: the first node of the order reaches all others, and these reach only the nodes of their half.
fn bridge(order: &[usize]) -> Vec<CutLink> {
    let half = order.len().div_ceil(2);
    let place = |node: usize| order.iter().position(|other| *other == node).unwrap_or(0);
    cuts_where(order.len(), |one, other| {
        let (one, other) = (place(one), place(other));
        one != 0 && other != 0 && (one < half) != (other < half)
    })
}

/// Cuts for a ring: each node reaches its two neighbours in the order; with three nodes, only the next one.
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
    fn shapes_are_what_they_are_called() {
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
