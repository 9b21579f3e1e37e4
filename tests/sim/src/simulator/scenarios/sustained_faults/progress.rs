//! Checks that shards keep committing and keys keep expiring while a fault lasts.
//!
//! A shard may go a long time without a client write, so the checker periodically opens a session in each shard as a
//! probe. Opening a session requires a commit, and a node accepts it as long as it has enough disk space for deletes.

use std::collections::BTreeMap;

use kv_core::{
    io::Operation,
    node::Role,
    topic::ExpiredKey,
    types::{META_SHARD, RequestId, ShardId, UserId},
};

use crate::simulator::{scenarios::changes::stage::SECOND, world::World};

const COMMITS: &str = "a shard whose healthy majority can talk commits again within 10 s";
pub(super) const STALL_MICROS_MAX: u64 = 10 * SECOND;
pub(super) const POLL_MICROS: u64 = SECOND / 2;

pub(super) struct ProgressChecker {
    late_micros_max: u64,
    /// Whether a node's disk is full. If so, delayed topic messages are allowed to be late, because they wait for free
    /// space.
    pub(super) is_disk_full: bool,
    /// For each shard, the time at which it last committed one of the checker's probe writes, or else the time at which
    /// the checker first saw the shard.
    committed_at: BTreeMap<ShardId, u64>,
    probes: Vec<(ShardId, RequestId)>,
}

impl ProgressChecker {
    pub(super) fn new(late_micros_max: u64) -> Self {
        Self { late_micros_max, is_disk_full: false, committed_at: BTreeMap::new(), probes: Vec::new() }
    }

    /// Runs the simulation for `micros` microseconds, and fails the run if a shard stalls or a key expires late.
    pub(super) fn watch(&mut self, world: &mut World, micros: u64) {
        let end = world.now + micros;
        while world.now < end && world.failure.is_none() {
            self.send_probes(world);
            world.run_until(end.min(world.now + POLL_MICROS));

            self.check_commits(world);
            world.check_expiry_lateness(self.late_micros_max, |key| {
                !self.is_disk_full || ExpiredKey::appended_bytes(key) == 0
            });
        }
    }

    fn send_probes(&mut self, world: &mut World) {
        for shard in world.shards().into_iter().filter(|shard| *shard != META_SHARD) {
            self.committed_at.entry(shard).or_insert(world.now);

            // Probe every leader, since a deposed leader may not know about its successor.
            for node in 0..world.machines.len() {
                if world.machines[node].shard_status(shard).is_some_and(|status| status.role == Role::Leader) {
                    let request = world.ask_for_answer(node, shard, Operation::OpenSession(UserId::NOBODY, None));
                    self.probes.push((shard, request));
                }
            }
        }
    }

    fn check_commits(&mut self, world: &mut World) {
        self.probes.retain(|(shard, request)| {
            let answer = world.take_answer(*request);
            if let Some(Ok(_)) = answer {
                self.committed_at.insert(*shard, world.now);
            }
            answer.is_none()
        });

        for (shard, at) in &self.committed_at {
            if world.now > at + STALL_MICROS_MAX {
                world.fail(
                    COMMITS,
                    format!("shard {shard} last committed at {at}; {}", world.describe_replicas(*shard)),
                );
            }
        }
    }
}
