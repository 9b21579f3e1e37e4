//! A nemesis that splits shards, using the same admin call as operators.
//!
//! *Limitations:* this doesn't exercise long-running data copies, since the workloads store little data.

use std::time::Duration;

use crate::chaos::world::{
    World,
    changes::{self, Change},
};

/// Delay after a split, for each shard in the cluster. The growing delay limits a ten-minute run to about 50 shards.
/// The limit is needed because shards are never merged, and each one slows down membership changes.
const PAUSE_PER_SHARD: Duration = Duration::from_millis(300);

/// Splits the shard that owns a random position on the hash ring. The split is recorded as a fault once the shard's
/// hash range has shrunk and the new shard operates independently.
pub(super) async fn split(world: &World, random: &mut fastrand::Rng) -> Result<bool, String> {
    let Some(layout) = changes::layout_if_changeable(world).await else { return Ok(false) };
    let position = random.u64(..);
    let before = layout.shards.iter().find(|shard| shard.arc.as_ref().is_some_and(|arc| arc.contains(&position)));
    let Some(before) = before else { return Ok(false) };
    let shard = before.shard;
    let from = world.recorder.micros();
    let mut change = Change::new(world);
    let split = async {
        let mut aim = format!("shard {shard} is split");
        loop {
            let layout = change.poll(&aim).await?;
            let Some(now) = layout.shard(shard).filter(|now| now.splits_into.is_none()) else { continue };
            if now.arc != before.arc {
                return Ok(format!("shard {shard}; there are {} shards", layout.shards.len() - 1));
            }
            // The cluster legitimately rejects a split while the shard's replicas are being moved.
            if let Err(error) = world.client.admin().split(shard).await {
                aim = format!("shard {shard} is split (an operation was not taken: {error})");
            }
        }
    };
    let is_split = changes::record(world, "split", from, &[], split.await);
    world.hold(PAUSE_PER_SHARD * layout.shards.len() as u32).await;
    Ok(is_split)
}
