//! The planner and the maps of a very large cluster, without data, disks or a network.
//!
//! A node joins ([`join`]), and the run fails if that moves too much or if a change of the map costs too many bytes. Then
//! routing is timed ([`routing`]); no verdict depends on a time.

mod join;
mod routing;

use std::process::ExitCode;

use clap::Parser;
use kv_core::{
    level::Level,
    ring,
    shard_map::{Members, NodeDescription, ReplicaPlace, ShardMap, ShardRow},
    types::{Epoch, Incarnation, MapVersion, NodeId, ReplicaId, ShardId},
};

const REPLICATION: usize = 3;

/// Simulates a join in a very large cluster without data, and times routing.
#[derive(Debug, Parser)]
struct Arguments {
    /// Number of nodes, with the one that joins.
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u64).range(6..))]
    nodes: u64,
    /// Number of shards.
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u32).range(1..))]
    shards: u32,
}

fn main() -> ExitCode {
    let Arguments { nodes, shards } = Arguments::parse();
    println!("{nodes} nodes, {shards} shards");
    if let Err(what) = join::run(map(nodes, shards)) {
        eprintln!("FAILED: {what}");
        return ExitCode::FAILURE;
    }
    routing::run(&[12, 4_096, shards].map(|shards| map(nodes, shards)));
    ExitCode::SUCCESS
}

/// A cluster whose last node holds nothing yet. The replicas stand at random on the others.
fn map(nodes: u64, shards: u32) -> ShardMap {
    let node = |id: u64| NodeDescription {
        node: NodeId(id),
        incarnation: Incarnation(id.into()),
        peer_address: format!("node-{id}:7201"),
        client_address: format!("node-{id}:7101"),
        zone: String::new(),
        weight: 1,
    };
    let (mut rng, mut replica) = (fastrand::Rng::with_seed(1), ReplicaId(0));
    let arcs = std::iter::once(None).chain(ring::arcs(shards).into_iter().map(Some));
    let rows = (0..).zip(arcs).map(|(shard, arc)| {
        let mut row = ShardRow { shard: ShardId(shard), arc, epoch: Epoch(1), replicas: Vec::new() };
        while row.replicas.len() < arc.map_or(kv_core::placement::META_REPLICAS_MAX, |_| REPLICATION) {
            let node = NodeId(rng.u64(1..nodes));
            if row.replica_on(node).is_none() {
                replica = replica.next();
                row.replicas.push(ReplicaPlace { replica, node });
            }
        }
        row
    });
    let members = Members { level: Level::MEMBERS, ..Members::default() };
    ShardMap { version: MapVersion(1), nodes: (1..=nodes).map(node).collect(), shards: rows.collect(), members }
}
