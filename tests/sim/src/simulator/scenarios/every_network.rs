//! Imposes every directed five-node network on a running cluster, holds it for several election timeouts, and then
//! heals it.
//!
//! The cluster has five nodes, each with a replica of every shard, and a light client workload that can reach every
//! node. Every network must be *safe*: all checkers run as usual. If some node has bidirectional links to a quorum, the
//! network must also be *live*: every shard must acknowledge a write near the end of the hold. After healing,
//! everything must recover.
//!
//! `tests/sim/networks-exceptions.txt` lists the networks that don't have to be live. They all have the same cause,
//! which is inherent in Raft: a leader without a quorum replicates entries to a voter whose vote every possible leader
//! needs, and no other node can fetch the entries from that voter. [`Digraph::trap`] finds such a leader.
//!
//! The network's number seeds the assignment of nodes to positions in the graph, and therefore which shards each
//! position leads when the links are cut. It also determines whether senders are notified of dropped messages.
//!
//! *Not covered*: a network that changes during the hold; loss, delay or reordering on the remaining links; crashes;
//! clients that can't reach a node; shards with fewer replicas than nodes (three replicas form a three-node network,
//! which is a subgraph of one of these).

use kv_core::{settings::Settings, types::ShardId};

use super::digraphs::{Digraph, NODES};
use crate::simulator::{
    plan::{Links, Options, Plan, Workload},
    report::{Report, trace::Trace},
    world::World,
};

/// Time for which the cluster runs before any links are cut, in microseconds.
const WARM_UP_MICROS: u64 = 2_000_000;
/// Time for which the links stay cut, in microseconds. This allows for about ten elections.
const HOLD_MICROS: u64 = 10_000_000;
/// Length of the liveness check, in microseconds, which covers the last part of the time for which links are cut. If
/// the network allows a leader to be elected, every shard must serve a write during this period.
const SERVE_MICROS: u64 = 4_000_000;

/// The list of network topologies, by number, that are exempt from the liveness check. These are exactly the topologies
/// in which a leader without a quorum can [block all elections](Digraph::trap), so that a shard may stall even though
/// some node reaches a quorum.
const EXCEPTIONS: &str = include_str!("../../../networks-exceptions.txt");

/// The result of running a cluster on one network topology.
#[derive(Debug)]
pub struct NetworkOutcome {
    /// The network's index among all five-node topologies.
    pub number: usize,
    /// The network topology that was tested.
    pub network: Digraph,
    /// The shards that served no write in the final window before the links were healed.
    pub stalled: Vec<ShardId>,
    /// The simulator's report for the run.
    pub report: Report,
}

impl NetworkOutcome {
    /// Returns whether the liveness requirement was met: either no shard stalled, or the network doesn't allow a leader
    /// to be elected.
    #[must_use]
    pub fn is_live(&self) -> bool {
        !self.network.can_elect_leader() || self.stalled.is_empty()
    }

    /// Returns a description of the safety or liveness violation in this run, if any. Stalls in networks that are known
    /// exceptions are ignored.
    #[must_use]
    pub fn violation(&self) -> Option<String> {
        if let Some(violation) = &self.report.failure {
            return Some(violation.to_string());
        }
        (!self.is_live() && !is_excepted(self.number)).then(|| {
            format!(
                "shards {:?} took no write in the last {} s of the hold, though a node has links with a majority, and the \
                 network is not among the known exceptions",
                self.stalled.iter().map(|shard| shard.0).collect::<Vec<_>>(),
                SERVE_MICROS / 1_000_000
            )
        })
    }
}

/// Returns whether the network with this number is a known exception, in which a shard is allowed to stall.
#[must_use]
pub fn is_excepted(number: usize) -> bool {
    let lines = EXCEPTIONS.lines().filter(|line| !line.starts_with('#'));
    let mut numbers = lines.filter_map(|line| line.split_whitespace().next());
    numbers.any(|word| word.parse() == Ok(number))
}

/// Runs a five-node cluster on the given network topology, and reports any stalled shards. `number` is also used as the
/// seed.
#[must_use]
pub fn run_network(number: usize, network: Digraph, trace: Trace) -> NetworkOutcome {
    let plan = plan(number as u64);
    let mut rng = plan.stream("names");
    let mut names: [usize; NODES] = std::array::from_fn(|node| node);
    rng.shuffle(&mut names);
    let shards: Vec<ShardId> = (1..=plan.shards).map(ShardId).collect();
    let mut world = World::new(plan, trace);
    world.run_until(WARM_UP_MICROS);
    for (from, to) in network.renamed(names).cuts() {
        world.network.cut(from, to);
    }
    world.trace.log(world.now, || format!("NETWORK {number}: {network}, nodes a to e are {names:?} (from 0)"));
    world.run_until(WARM_UP_MICROS + HOLD_MICROS);
    let since = world.now - SERVE_MICROS;
    let stalled = shards.into_iter().filter(|shard| world.written_at(*shard).is_none_or(|at| at < since)).collect();
    let (report, _) = world.end();
    NetworkOutcome { number, network, stalled, report }
}

/// Returns the plan for a five-node cluster with a light workload and no random faults.
fn plan(seed: u64) -> Plan {
    let light = Plan::draw(seed, Options { light: true, ..Options::default() });
    let reported_percent = [0, 50, 100][light.stream("reported").usize(..3)];
    Plan {
        nodes: NODES as u64,
        replication: NODES as u64,
        shards: 3,
        // Shorten the delays so that transfers to the preferred leaders happen while the links are cut.
        settings: Settings { hand_over_ticks: 60, hand_over_pause_ticks: 200, ..light.settings },
        links: Links { reported_percent, ..light.links },
        workload: Workload {
            clients: 3,
            operations_per_second: 24,
            open_max: 64,
            keys: 6,
            deadline_micros: 2_000_000,
            reads_percent: 25,
            ..light.workload
        },
        ..light
    }
}

#[cfg(test)]
mod tests {
    use std::fmt::Write;

    use super::*;
    use crate::simulator::scenarios::digraphs;

    #[test]
    fn the_exception_list_matches_the_networks_with_a_trap() {
        let mut list = String::from(
            "# Directed networks of five nodes in which a shard may stall although some node has two-way links with a majority.\n\
             # Number, links (`ab` both ways, `a>b` from a to b only), and the node that springs the trap: if it leads when the\n\
             # links go, it has no majority of its own, but entries of its last moments reach voters; no node with a majority\n\
             # hears it, and each of these needs the vote of a voter that did. The voter can't know that the newer entries are\n\
             # not decided, so Raft has it refuse; nobody who could be elected can get at the entries. It ends when a link\n\
             # comes back. Written by `KV_REGENERATE=1 cargo test -p kv-sim --lib exceptions`.\n",
        );
        for (number, network) in digraphs::all().into_iter().enumerate() {
            if let Some(leader) = network.trap() {
                let _ = writeln!(list, "{number} {network}; {}", char::from(b'a' + leader as u8));
            }
        }
        if std::env::var_os("KV_REGENERATE").is_some() {
            let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../sim/networks-exceptions.txt");
            std::fs::write(path, &list).unwrap();
        }
        assert!(list == EXCEPTIONS || std::env::var_os("KV_REGENERATE").is_some(), "run it with KV_REGENERATE=1");
    }
}
