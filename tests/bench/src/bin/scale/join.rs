//! Simulates rebalancing replicas onto a newly joined host. The planner's commands are applied to a real meta shard
//! state machine, and every Raft group completes its planned move immediately. After each round, a node adopts the new
//! shard map and sends the changes to a client.

use std::time::{Duration, Instant};

use kv_core::{
    command::{ClusterCommand, Command, JoiningNode},
    planner::{PlannerContext, PlannerInput, next_commands},
    router::Router,
    shard_map::{CheckedMap, ShardMap, ShardRow},
    state::{ShardState, Tree, record::StateHeader},
    types::{Incarnation, NodeId, ReplicaId, Term},
};
use kv_sim::disk::MemoryStore;

use crate::{MEMBERS, REPLICATION, host_of, zone_of};

/// Maximum size of an incremental shard map update, in bytes per affected shard. A shard is affected if its entry
/// changed or its replicas are planned to move. The update may also use this many bytes for its fixed overhead.
const BYTES_PER_ROW_MAX: usize = 64;

/// The meta shard's state machine and its in-memory store.
struct Meta(ShardState, MemoryStore);

impl Meta {
    /// Applies `commands` as a single Raft entry, and returns the resulting shard map.
    fn apply(&mut self, commands: Vec<ClusterCommand>) -> Result<ShardMap, String> {
        let Self(state, store) = self;
        let commands: Vec<_> = commands.into_iter().map(|command| Command::Cluster(Box::new(command))).collect();
        let tree = Tree::new(store, ReplicaId(1));
        let index = state.applied().0.next();
        state.apply(&tree, index, Term(1), &commands, &mut Vec::new()).map_err(text)?;
        state.map().ok_or_else(|| "the meta shard has no map".to_owned())
    }

    /// Reports to the meta shard that all replica moves planned in `map` have completed, and returns the resulting
    /// shard map.
    fn complete_moves(&mut self, map: &ShardMap) -> Result<ShardMap, String> {
        let mut commands = Vec::new();
        for (&shard, plan) in &map.members.plans {
            let index = self.0.applied().0;
            let voters = plan.replicas.clone();
            commands.push(ClusterCommand::ReportReplicas {
                shard,
                index,
                plan: plan.number,
                voters,
                others: Vec::new(),
            });
            commands.extend(
                plan.others
                    .iter()
                    .map(|old| ClusterCommand::ReplicasDeleted { node: old.node, replicas: vec![old.replica] }),
            );
        }
        self.apply(commands)
    }
}

fn text(error: impl ToString) -> String {
    error.to_string()
}

/// Adds one host (a server process with several nodes) to the cluster described by `map`, and rebalances replicas onto
/// the new host. Prints the number of replicas moved, the size of the shard map updates, and the time taken.
pub(crate) fn run(map: ShardMap) -> Result<(), String> {
    let state = ShardState::from_header(StateHeader::default(), Vec::new(), Vec::new()).map_err(text)?;
    let mut meta = Meta(state, MemoryStore::default());
    let join = |node: NodeId| {
        ClusterCommand::Join(JoiningNode {
            incarnation: Incarnation(node.0.into()),
            peer_address: format!("node-{node}:7201"),
            client_address: format!("node-{node}:7101"),
            zone: zone_of(node).to_string(),
            weight: 1,
            host: Some(host_of(node)).filter(|host| *host != node),
        })
    };

    // Members can only be grouped into hosts by joining. So bootstrap with just the first node, but with the shard rows
    // of the whole cluster.
    let new = NodeId(map.nodes.len() as u64 + 1);
    let old = (1..=map.nodes.len() as u64).map(NodeId);
    let bootstrapped = ShardMap { nodes: map.nodes[..1].to_vec(), ..map };
    meta.apply(vec![ClusterCommand::RaiseLevel { level: bootstrapped.members.level, map: bootstrapped }])?;
    meta.apply(old.clone().skip(1).map(join).chain(old.map(|node| ClusterCommand::MarkFilled { node })).collect())?;
    let mut map = meta.apply((new.0..new.0 + MEMBERS).map(NodeId).map(join).collect())?;

    let mut node = CheckedMap::new(map.clone()).map_err(text)?;
    let mut client = Router::new();
    client.update_map(&map).map_err(text)?;

    let mut rounds = 0;
    let mut moved = 0;
    let mut bytes_most = 0;
    let mut last_commands = 0;
    let mut planning = Duration::ZERO;
    let mut taking = Duration::ZERO;
    while !map.members.standings.is_empty() {
        let began = Instant::now();
        let commands = next_commands(&PlannerContext {
            map: &map,
            replication: REPLICATION,
            is_reachable: |_| true,
            planner_input: &PlannerInput::default(),
        });
        planning += began.elapsed();
        if commands.is_empty() {
            return Err("the planner does not fill the new node".to_owned());
        }

        let rows = commands.len() + std::mem::replace(&mut last_commands, commands.len());
        node = node.followed_by(meta.apply(commands)?).map_err(text)?;
        moved += moves_to(new, node.map())?;

        let changes = node.changes_since(client.map_version()).ok_or("the node tells a whole map")?;
        let bytes = changes.changed.encode().len();
        let began = Instant::now();
        client.apply_changes(&changes).map_err(text)?;
        taking += began.elapsed();

        if client.map() != Some(node.map()) {
            return Err("the changes give the client another map than the node has".to_owned());
        }
        if bytes > (rows + 1) * BYTES_PER_ROW_MAX {
            return Err(format!("a change of {rows} rows takes {bytes} bytes"));
        }

        rounds += 1;
        bytes_most = bytes_most.max(bytes);
        map = meta.complete_moves(node.map())?;
        check_spread(&map)?;
    }

    println!("a change of the map takes at most {bytes_most} bytes; the whole map has {}", map.encode().len());
    println!(
        "each of {rounds} rounds takes the planner {:.1?}, and a client {:.1?}",
        planning / rounds,
        taking / rounds
    );

    let share = share_of_last_host(&map);
    println!(
        "a host that joins gets {moved} replicas, {:.3} of its share; none moves between others, and no host or zone has a majority",
        moved as f64 / share
    );
    if (share - MEMBERS as f64..=1.05 * share).contains(&(moved as f64)) {
        Ok(())
    } else {
        Err(format!("the share is {share:.1}"))
    }
}

/// Returns the number of replicas that the newly joined host should receive.
///
/// This is below the cluster-wide average if the host's zone has more hosts than the other zones, because each zone
/// holds exactly one replica of every shard.
fn share_of_last_host(map: &ShardMap) -> f64 {
    let shards = (map.shards.len() - 1) as f64;
    let zone = zone_of(NodeId(map.nodes.len() as u64));
    let members_in_zone = map.nodes.iter().filter(|known| zone_of(known.node) == zone).count();

    let in_cluster = shards * REPLICATION as f64 / map.nodes.len() as f64;
    let in_zone = shards / members_in_zone as f64;
    in_cluster.min(in_zone) * MEMBERS as f64
}

/// Checks that no shard has more than one voter on any host, and that every zone holds only a minority of each shard's
/// voters.
fn check_spread(map: &ShardMap) -> Result<(), String> {
    let is_crowded = |row: &&ShardRow| {
        let nodes = row.nodes();
        nodes.iter().any(|node| {
            nodes.iter().filter(|other| host_of(**other) == host_of(*node)).count() > 1
                || 2 * nodes.iter().filter(|other| zone_of(**other) == zone_of(*node)).count() >= nodes.len()
        })
    };
    map.shards.iter().find(is_crowded).map_or(Ok(()), |row| Err(format!("too close together: {row:?}")))
}

/// Returns the number of replicas that the moves planned in `map` would create. Fails if any of them would be created
/// outside `host`.
fn moves_to(host: NodeId, map: &ShardMap) -> Result<usize, String> {
    let planned =
        map.members.plans.iter().flat_map(|(shard, plan)| plan.replicas.iter().map(move |place| (*shard, place)));
    let new: Vec<_> =
        planned.filter(|(shard, place)| map.row(*shard).is_none_or(|row| !row.replicas.contains(place))).collect();
    match new.iter().find(|(_, place)| host_of(place.node) != host) {
        Some((shard, place)) => Err(format!("a replica of shard {shard} moves to the old node {}", place.node)),
        None => Ok(new.len()),
    }
}
