//! Imposes every directed network of five nodes on a running cluster, holds it for several elections, and heals it.
//!
//! The cluster has five nodes, a replica of each shard on all of them, and light clients that reach every node. Every
//! network must be *safe*, as in any run: all checkers watch. A network in which some node has two-way links with a
//! majority must also be *live*: every shard must acknowledge a write in the last part of the hold. After healing,
//! everything must recover.
//!
//! `tests/sim/networks-exceptions.txt` lists the networks that need not be live. They share one cause, which lies in Raft
//! itself: a leader without a majority leaves entries with a voter whose vote every possible leader needs, and no other
//! node can copy the entries from that voter. [`Digraph::trap`] finds such a leader.
//!
//! The number of the network determines which node has which place in it, and thereby which shards each place leads
//! when the links are cut. It also determines whether senders hear of lost messages.
//!
//! *Never produced*: a network that changes while it is held; loss, delay or reordering on the remaining links;
//! crashes; clients that can't reach a node; shards with fewer replicas than nodes (three replicas see a network of
//! three nodes, which is a part of one of these).

use kv_core::{settings::Settings, types::ShardId};

use super::digraphs::{Digraph, NODES};
use crate::simulator::{
    plan::{Links, Options, Plan, Workload},
    report::{Report, trace::Trace},
    world::World,
};

/// How long the cluster runs undisturbed.
const WARM_UP_MICROS: u64 = 2_000_000;
/// How long the network is held: about ten elections.
const HOLD_MICROS: u64 = 10_000_000;
/// The length of the last part of the hold, in which a live network must serve writes.
const SERVE_MICROS: u64 = 4_000_000;

/// The networks in which a shard may stall although some node has links with a majority, by number. They are exactly
/// those that have a [trap](Digraph::trap).
const EXCEPTIONS: &str = include_str!("../../../networks-exceptions.txt");

/// The result for one network.
#[derive(Debug)]
pub struct NetworkOutcome {
    /// The network's number.
    pub number: usize,
    /// The network's links.
    pub network: Digraph,
    /// The shards that served no write in the last part of the hold.
    pub stalled: Vec<ShardId>,
    /// The report of the run.
    pub report: Report,
}

impl NetworkOutcome {
    /// Whether the network was live, if it had to be.
    #[must_use]
    pub fn is_live(&self) -> bool {
        !self.network.can_elect_leader() || self.stalled.is_empty()
    }

    /// The promise that was broken, if any.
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

/// Whether this network may stall a shard.
#[must_use]
pub fn is_excepted(number: usize) -> bool {
    let lines = EXCEPTIONS.lines().filter(|line| !line.starts_with('#'));
    let mut numbers = lines.filter_map(|line| line.split_whitespace().next());
    numbers.any(|word| word.parse() == Ok(number))
}

/// Runs a cluster under a network.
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

/// The plan of a light cluster of five nodes.
fn plan(seed: u64) -> Plan {
    let light = Plan::draw(seed, Options { light: true, ..Options::default() });
    let reported_percent = [0, 50, 100][light.stream("reported").usize(..3)];
    Plan {
        nodes: NODES as u64,
        replication: NODES as u64,
        shards: 3,
        // Transfers to the preferred leaders should happen during the hold.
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
    fn the_list_of_exceptions_is_what_the_rule_says() {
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
