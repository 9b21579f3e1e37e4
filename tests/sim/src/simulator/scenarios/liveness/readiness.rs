//! Asks a node whether it is ready, with the same accessors of the core that the server's readiness check uses.
//!
//! A node with a replica that can't reach a leader is rightly unready. Its other replicas must still be ready.

use super::faults::PermanentFaults;
use crate::simulator::world::World;

/// Returns why the healthy `node` is not ready although it could be, or `None` if it is as ready as the faults allow.
pub(super) fn unready_reason(world: &World, faults: &PermanentFaults, node: usize) -> Option<String> {
    let Some(process) = &world.machines[node].process else { return Some(format!("node {} is not up", node + 1)) };
    let statuses = process.node.status().shards;
    let not_serving = statuses
        .iter()
        .filter(|status| !status.live || status.quarantined || status.disputed || status.leader.is_none())
        .map(|status| (status.shard, "is not serving"));
    let lagging = process.node.lagging_shards().map(|shard| (shard, "has not caught up"));

    let (shard, what) = not_serving.chain(lagging).find(|(shard, _)| faults.reaches_leader(world, node, *shard))?;
    Some(format!("node {} says that its replica of shard {shard} {what}; {}", node + 1, world.describe_replicas(shard)))
}
