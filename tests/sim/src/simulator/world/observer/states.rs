//! Reports the digests of entire replica states to the checkers: when a checkpoint is written or loaded, periodically
//! for running replicas, and at the end of the run.

use kv_core::{
    checkpoint::job::CheckpointEvent,
    types::{Digest, LogIndex, NodeId, ReplicaId, ShardId},
};

use super::World;
use crate::{
    invariants::facts::{Fact, ReplicaLocation},
    simulator::world::Event,
};

/// Interval between comparisons of a replica's entire state with the model, in simulated microseconds. Each comparison
/// picks the next replica.
const COMPARE_INTERVAL_MICROS: u64 = 1_000_000;

impl World {
    /// Reports an event from a node's checkpoint thread to the checkers. All nodes must compute the same digest for the
    /// same state.
    pub(crate) fn observe_checkpoint(&mut self, node: usize, event: &CheckpointEvent) {
        if self.is_rolled_back(node) {
            return;
        }

        let is_here = |shard: ShardId, replica: ReplicaId| {
            let status = self.machines[node].shard_status(shard);
            status.is_some_and(|status| status.replica == replica)
        };
        let (shard, footer) = match event {
            // The replica was removed in the meantime.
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
                // Only corruption may make a replica lose its state. Crashes, full disks and snapshot installs never
                // may.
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
        // A suspect replica's checkpoint may be wrong, and the digest comparison at checkpoint marks has to detect
        // that. The replica's live state is still compared as usual.
        if !self.divergence.is_suspect(node, shard) {
            self.observe_digest(node, shard, footer.header.index, footer.digest);
        }
    }

    /// Reports the digest of a replica's state to the checkers, unless the simulator corrupted that state or rolled
    /// back the node's disk.
    pub(crate) fn observe_digest(&mut self, node: usize, shard: ShardId, index: LogIndex, digest: Digest) {
        if self.divergence.is_altered(node, shard) || self.is_rolled_back(node) {
            return;
        }
        let place = self.observer.place(node, shard);
        let place = ReplicaLocation { node: NodeId(node as u64 + 1), shard, ..place };
        self.report_fact(&Fact::ReportedDigest { place, index, digest });
        self.check_deletion_rows(node, shard);
    }

    /// Compares the deletion rows in a replica's checkpoint files with the model. Runs that corrupt states are exempt: a
    /// state whose digest is correct again may still have wrong rows, and pass them on to other replicas.
    fn check_deletion_rows(&mut self, node: usize, shard: ShardId) {
        let checkers = &self.observer.checkers;
        if self.plan.divergences.often > 0.0 || checkers.is_after_loss() {
            return;
        }
        let machine = &self.machines[node];
        let status = machine.shard_status(shard).filter(|status| status.live);
        let Some((index, rows)) = status.and_then(|status| machine.store.deletion_rows(status.replica)) else { return };
        if let Err(what) = checkers.model().check_deletion_rows(shard, index, &rows) {
            self.fail(
                "deletion rows are the true deletes",
                format!("node {}, shard {shard} at {index}: {what}", node + 1),
            );
        }
    }

    /// Reports to the checkers the state digest of every replica that changed in the node's last event loop iteration.
    pub(crate) fn observe_digests(&mut self, node: usize) {
        let process = self.machines[node].process.as_ref().expect("it just took a turn");
        let shards: Vec<_> = process.node.changed_shards().to_vec();
        for shard in shards {
            if let Some((index, digest)) = self.machines[node].state_digest(shard) {
                self.observe_digest(node, shard, index, digest);
            }
        }
    }

    /// Schedules the next comparison of a replica's entire state with the model.
    pub(crate) fn schedule_state_comparison(&mut self) {
        self.queue.push(self.now + COMPARE_INTERVAL_MICROS, Event::CompareState);
    }

    /// Reports the state digest of the next replica in round-robin order, and schedules the next comparison.
    pub(crate) fn compare_next_state(&mut self) {
        let shards = self.shards();
        self.observer.last_compared = (self.observer.last_compared + 1) % (self.machines.len() * shards.len());
        let node = self.observer.last_compared / shards.len();
        let shard = shards[self.observer.last_compared % shards.len()];
        // An injected read failure must hit the node, so the observer must not consume it.
        if !self.machines[node].store.is_about_to_fail()
            && let Some((index, digest)) = self.machines[node].state_digest(shard)
        {
            self.observe_digest(node, shard, index, digest);
        }
        self.schedule_state_comparison();
    }
}
