//! A nemesis that transfers the leadership of many shards in quick succession, using the same admin call as operators.
//!
//! *Limitations:* this can't transfer leadership to a lagging replica, because the leader rejects that.

use std::time::Duration;

use kv_proto::v1::{TransferLeaderRequest, cluster_client::ClusterClient};
use tokio::time::timeout;

use crate::chaos::world::World;

/// Timeout for one leadership transfer request.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

/// Requests leadership transfers to random replicas for several random shards. Returns whether any request was
/// accepted.
pub(super) async fn inject_faults(world: &World, random: &mut fastrand::Rng) -> Result<bool, String> {
    let status = world.status().await?;
    let from = world.recorder.micros();

    let mut asked = 0;
    let mut done = 0;
    for _ in 0..random.usize(1..12) {
        let shard = &status.shards[random.usize(0..status.shards.len())];
        let Some(leader) = shard.leader else { continue };
        let others: Vec<_> = shard.replicas.iter().map(|replica| replica.node).filter(|node| *node != leader).collect();
        if others.is_empty() || world.is_stopping.get() {
            continue;
        }
        let to = others[random.usize(0..others.len())];

        let Some(node) = world.cluster.borrow().node_of(leader.0) else { continue };
        let request = TransferLeaderRequest { shard: shard.shard.0, to: to.0 };
        asked += 1;
        // The node legitimately rejects the transfer if the leader changed or the target replica is lagging.
        if let Ok(Ok(())) = timeout(TRANSFER_TIMEOUT, transfer_leadership(world, node, request)).await {
            done += 1;
        }
    }

    if done > 0 {
        world.record("transfer", from, &[], format!("{asked} asked for, {done} begun"));
    }
    Ok(done > 0)
}

async fn transfer_leadership(world: &World, node: usize, request: TransferLeaderRequest) -> Result<(), String> {
    let channel = world.channel(node).await?;
    let answer = ClusterClient::new(channel).transfer_leader(request).await;
    answer.map(drop).map_err(|status| status.message().to_owned())
}
