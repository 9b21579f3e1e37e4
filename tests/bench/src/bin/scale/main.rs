//! Exercises the rebalancing planner and the shard map at the scale of a very large cluster, without data, disks or a
//! network.
//!
//! The [`join`] module adds a host. The run fails if that moves too many replicas, gives a host or zone too many of a
//! shard's voters, or produces oversized shard map updates. The [`routing`] module times request routing, but timings
//! never affect whether the run passes.

mod join;
mod routing;

use std::process::ExitCode;

use clap::Parser;
use kv_core::{
    level::Level,
    ring,
    shard_map::{Hosts, Members, NodeDescription, ReplicaPlace, ShardMap, ShardRow},
    types::{Epoch, Incarnation, MapVersion, NodeId, ReplicaId, ShardId},
};

const REPLICATION: usize = 3;
const MEMBERS: u64 = 4;
const ZONES: u64 = 3;

/// Simulates adding a server to a very large cluster that holds no data, and benchmarks request routing.
#[derive(Debug, Parser)]
struct Arguments {
    /// Number of hosts (server processes), including the one that joins. Each host runs four nodes.
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u64).range(7..=256))]
    hosts: u64,
    /// Number of data shards in the simulated cluster.
    #[arg(long, default_value_t = 16_384, value_parser = clap::value_parser!(u32).range(1..))]
    shards: u32,
}

fn main() -> ExitCode {
    let Arguments { hosts, shards } = Arguments::parse();
    println!("{hosts} hosts in {ZONES} zones, {} members, {shards} shards", hosts * MEMBERS);
    routing::run(&[12, 4_096, shards].map(|shards| map(hosts - 1, shards)));
    if let Err(what) = join::run(map(hosts - 1, shards)) {
        eprintln!("FAILED: {what}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

/// Returns the id of the host (server process) that runs `node`. A host is identified by the id of its first node.
fn host_of(node: NodeId) -> NodeId {
    NodeId(node.0 - (node.0 - 1) % MEMBERS)
}

fn zone_of(node: NodeId) -> u64 {
    (node.0 - 1) / MEMBERS % ZONES
}

/// Builds the shard map of a cluster whose replicas are placed randomly within each zone.
fn map(hosts: u64, shards: u32) -> ShardMap {
    let nodes = hosts * MEMBERS;
    let node = |id: u64| NodeDescription {
        node: NodeId(id),
        incarnation: Incarnation(id.into()),
        peer_address: format!("node-{id}:7201"),
        client_address: format!("node-{id}:7101"),
        zone: zone_of(NodeId(id)).to_string(),
        weight: 1,
    };

    let mut rng = fastrand::Rng::with_seed(1);
    let mut replica = ReplicaId(0);
    let arcs = std::iter::once(None).chain(ring::arcs(shards).into_iter().map(Some));
    let rows = (0..).zip(arcs).map(|(shard, arc)| {
        let mut row = ShardRow { shard: ShardId(shard), arc, epoch: Epoch(1), replicas: Vec::new() };
        while row.replicas.len() < arc.map_or(kv_core::placement::META_REPLICAS_MAX, |_| REPLICATION) {
            let node = NodeId(rng.u64(1..=nodes));
            let is_apart = row.replicas.iter().all(|place| host_of(place.node) != host_of(node));
            if is_apart && zone_of(node) == (shard + row.replicas.len() as u64) % ZONES {
                replica = replica.next();
                row.replicas.push(ReplicaPlace { replica, node });
            }
        }
        row
    });

    let further = (1..=nodes).map(NodeId).map(|node| (node, host_of(node))).filter(|(node, host)| node != host);
    let members = Members { level: Level::NEWEST, hosts: Hosts(further.collect()), ..Members::default() };
    ShardMap { version: MapVersion(1), nodes: (1..=nodes).map(node).collect(), shards: rows.collect(), members }
}
