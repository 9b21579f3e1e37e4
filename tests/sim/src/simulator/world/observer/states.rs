//! Facts about whole states: their digests at checkpoints and loads, at regular comparisons of running replicas, and at
//! the end.

use kv_core::{
    checkpoint::job::CheckpointEvent,
    types::{Digest, LogIndex, NodeId, ReplicaId, ShardId},
};

use super::World;
use crate::{
    invariants::facts::{Fact, ReplicaLocation},
    simulator::world::Event,
};

/// How often the whole state of one replica is compared, each time another's, in simulated microseconds.
const COMPARE_INTERVAL_MICROS: u64 = 1_000_000;

impl World {
    /// Reports an event of the checkpoint thread. A state has one digest, whichever node computes it.
    pub(crate) fn observe_checkpoint(&mut self, node: usize, event: &CheckpointEvent) {
        if self.is_rolled_back(node) {
            return;
        }

        let is_here = |shard: ShardId, replica: ReplicaId| {
            let status = self.machines[node].shard_status(shard);
            status.is_some_and(|status| status.replica == replica)
        };
        let (shard, footer) = match event {
            // The replica was removed meanwhile.
            CheckpointEvent::Durable { shard, replica, .. }
            | CheckpointEvent::Loaded { shard, replica, .. }
            | CheckpointEvent::LoadFailed { shard, replica, .. }
                if !is_here(*shard, *replica) =>
            {
                return;
            }
            CheckpointEvent::SplitCopied { shard, replica, footer } => {
                let place = ReplicaLocation { node: NodeId(node as u64 + 1), shard: *shard, replica: *replica };
                let index = footer.header.index;
                let digest = footer.digest;
                self.counts.split_children += 1;
                self.report_fact(&Fact::Checkpointed { place, index, digest });
                return self.report_fact(&Fact::ReportedDigest { place, index, digest });
            }
            CheckpointEvent::Durable { shard, footer, .. } => {
                self.counts.checkpoints += 1;
                (*shard, footer)
            }
            CheckpointEvent::Loaded { shard, footer, .. } => {
                self.counts.loads += 1;
                (*shard, footer)
            }
            CheckpointEvent::LoadFailed { shard, replica, reason } => {
                // Crashes, full disks and installs never cost a replica its state; only damage does.
                let atlas = &self.injector.atlas;
                if !atlas.has_corrupt_files(node, *shard) && !atlas.was_removed_corrupt(*replica) {
                    let what = format!("node {} finds none of shard {shard}: {reason}", node + 1);
                    self.fail("a checkpoint that nothing damaged can be loaded", what);
                }
                return;
            }
            _ => return,
        };

        if footer.header.level > self.machines[node].build {
            let what = format!("node {} has a state of level {} of shard {shard}", node + 1, footer.header.level);
            self.fail("an older build is sent nothing that it can't read", what);
        }
        self.trace.record([self.now, footer.header.index.0, footer.digest.0 as u64]);
        self.trace.log(self.now, || {
            let what = if matches!(event, CheckpointEvent::Durable { .. }) { "checkpointed" } else { "loaded" };
            format!("n{} {what} shard {shard} at {} with digest {}", node + 1, footer.header.index, footer.digest)
        });

        let loaded = matches!(event, CheckpointEvent::Loaded { .. });
        let place = self.observer.place(node, shard);
        if let CheckpointEvent::Loaded { checkpoints, .. } = event {
            for (index, digest) in checkpoints {
                self.report_fact(&Fact::Checkpointed { place, index: *index, digest: *digest });
            }
            self.loaded_checkpoint(node, shard, checkpoints, footer.header.index);
        } else {
            self.wrote_checkpoint(node, shard, footer.header.index, footer.digest);
            self.report_fact(&Fact::Checkpointed { place, index: footer.header.index, digest: footer.digest });
        }

        self.check_repaired(node, shard, footer.header.index, footer.digest, loaded);
        // A checkpoint of such a replica may be wrong, and the marks have to find that. The replica's running state is
        // compared as ever.
        if !self.divergence.is_suspect(node, shard) {
            self.observe_digest(node, shard, footer.header.index, footer.digest);
        }
    }

    /// Reports the digest of a state, unless the state was altered.
    pub(crate) fn observe_digest(&mut self, node: usize, shard: ShardId, index: LogIndex, digest: Digest) {
        if self.divergence.is_altered(node, shard) || self.is_rolled_back(node) {
            return;
        }
        let place = self.observer.place(node, shard);
        let place = ReplicaLocation { node: NodeId(node as u64 + 1), shard, ..place };
        self.report_fact(&Fact::ReportedDigest { place, index, digest });
    }

    /// Reports the digests of all states that a turn has changed.
    pub(crate) fn observe_digests(&mut self, node: usize) {
        let process = self.machines[node].process.as_ref().expect("it just took a turn");
        let shards: Vec<_> = process.node.changed_shards().to_vec();
        for shard in shards {
            if let Some((index, digest)) = self.machines[node].state_digest(shard) {
                self.observe_digest(node, shard, index, digest);
            }
        }
    }

    /// Schedules the next comparison of a replica's whole state.
    pub(crate) fn schedule_state_comparison(&mut self) {
        self.queue.push(self.now + COMPARE_INTERVAL_MICROS, Event::CompareState);
    }

    /// Reports the digest of one replica's whole state, each time of another replica. Also judges one node's files.
    pub(crate) fn compare_next_state(&mut self) {
        self.check_file_formats((self.now / COMPARE_INTERVAL_MICROS) as usize % self.machines.len());

        let shards = self.shards();
        self.observer.last_compared = (self.observer.last_compared + 1) % (self.machines.len() * shards.len());
        let node = self.observer.last_compared / shards.len();
        let shard = shards[self.observer.last_compared % shards.len()];
        // A read that is about to fail must fail for the node, not for the observer.
        if !self.machines[node].store.is_about_to_fail()
            && let Some((index, digest)) = self.machines[node].state_digest(shard)
        {
            self.observe_digest(node, shard, index, digest);
        }
        self.schedule_state_comparison();
    }
}
