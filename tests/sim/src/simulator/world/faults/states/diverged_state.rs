//! Makes a running replica's state diverge from the rest of its Raft group. Either a record changes in memory without a
//! log entry, as through a bit flip or a bug in kv, or the key index misses a record, as through a bit flip in a Bloom
//! filter.
//!
//! The changes come from a separate random stream and are limited by the fault atlas, so a quorum of each shard stays
//! correct. Until the replica is correct again, its responses to clients are dropped and the entries that it applies
//! are withheld from the checkers. They are reported afterwards (see [`super::repaired_state`]). A diverged replica can
//! of course give wrong responses before any node can detect it, so three other properties are checked instead:
//!
//! - Divergence does not last: in the quiet phase, every altered state is detected and replaced.
//! - Divergence does not spread: unaltered replicas are compared as usual.
//! - No replica with a correct state is discarded.
//!
//! *Never produced*: a checkpoint file that becomes corrupt under a running replica (the `rot-running` fault does that,
//! and only the scrub's own tests check that the scrub finds it); shards without writes, since they have no checkpoint
//! marks; a diverged quorum, which no node can detect; responses from a diverged replica that reach a client before the
//! divergence is detected; cross-shard transactions while a replica has diverged, through which the divergence could
//! spread.

use std::collections::{BTreeMap, BTreeSet};

use fastrand::Rng;
use kv_core::{
    io::Operation,
    types::{Digest, LogIndex, ShardId, UserId},
};

use super::repaired_state::RepairedStates;
use crate::{
    invariants::facts::Fact,
    simulator::{
        plan::Plan,
        world::{Event, World},
    },
};

/// Sentinel log index that marks a replica as corrupt until it reloads its state. Used when the simulator corrupts a
/// replica's key index. A matching state digest doesn't prove a repair in that case, because digests are updated
/// incrementally instead of by scanning all records.
const UNTIL_LOADED: LogIndex = LogIndex(u64::MAX);

/// Injects divergence into replica states, and tracks the replicas that were altered.
#[derive(Debug)]
pub(crate) struct Divergence {
    rng: Rng,
    /// Random number generator for corrupting key indexes, or `None` if the run's plan disables that fault.
    trees: Option<Rng>,
    /// Average number of times per simulated minute that a replica's state is deliberately corrupted, or 0 to disable
    /// this fault.
    per_minute: f64,
    /// Number of faults generated so far that corrupt a replica's state.
    drawn: u64,
    /// The replicas whose state may have diverged, keyed by node and shard, each with its applied index at the time it
    /// was altered.
    altered: BTreeMap<(usize, ShardId), LogIndex>,
    /// The replicas whose deliberately corrupted state is correct again, but whose checkpoint may still be wrong. A
    /// checkpoint in progress may still contain the corrupted record. Its digest may be wrong too, because the
    /// incremental digest update for overwriting that record used the corrupted value.
    suspect: BTreeSet<(usize, ShardId)>,
    /// All replicas whose state was ever altered, by node and shard.
    ever_altered: BTreeSet<(usize, ShardId)>,
    /// Tracks the after-effects of deliberately corrupted replicas: the log entries that they applied but that were not
    /// yet reported to the checkers, and the checkpoints that they wrote with a wrong state.
    pub(crate) repaired: RepairedStates,
}

impl Divergence {
    pub(crate) fn new(plan: &Plan) -> Self {
        let trees = plan.divergences.trees.then(|| plan.stream("divergences of trees"));
        Self {
            rng: plan.stream("divergences"),
            trees,
            per_minute: plan.divergences.often,
            drawn: 0,
            altered: BTreeMap::new(),
            suspect: BTreeSet::new(),
            ever_altered: BTreeSet::new(),
            repaired: RepairedStates::default(),
        }
    }

    /// Checks whether the simulator corrupted a replica's state, and that state is not yet known to be correct again.
    pub(crate) fn is_altered(&self, node: usize, shard: ShardId) -> bool {
        self.altered.contains_key(&(node, shard))
    }

    /// Checks whether the simulator ever corrupted a replica's state. If so, the snapshots that clients have open on
    /// that replica may be wrong, because a snapshot retains a corrupted record even after it is overwritten.
    pub(crate) fn was_altered(&self, node: usize, shard: ShardId) -> bool {
        self.ever_altered.contains(&(node, shard))
    }

    /// Stops tracking the divergence of a deleted replica.
    pub(crate) fn forget(&mut self, node: usize, shard: ShardId) {
        self.altered.remove(&(node, shard));
        self.suspect.remove(&(node, shard));
        self.repaired.forget(node, shard);
    }

    /// Records that a replica's state is wrong from log index `index` on. If the replica's key index is already
    /// recorded as corrupted, that record takes precedence.
    pub(crate) fn record_diverged(&mut self, node: usize, shard: ShardId, index: LogIndex) {
        self.ever_altered.insert((node, shard));
        let since = self.altered.entry((node, shard)).or_insert(index);
        if *since != UNTIL_LOADED {
            *since = index;
        }
    }

    /// Checks whether a replica whose corrupted state is correct again may still have a checkpoint of the wrong state.
    pub(crate) fn is_suspect(&self, node: usize, shard: ShardId) -> bool {
        self.suspect.contains(&(node, shard))
    }
}

impl World {
    /// Schedules the next injected state divergence, if the plan enables them.
    pub(crate) fn schedule_divergence(&mut self) {
        let divergence = &mut self.divergence;
        self.queue.push_at_random_time(self.now, &mut divergence.rng, divergence.per_minute, Event::Diverge);
    }

    /// Corrupts the state of a random replica, unless its shard would be left without a quorum of intact replicas. Then
    /// schedules the next such fault.
    pub(crate) fn diverge(&mut self) {
        if self.quiet {
            return;
        }

        let node = self.divergence.rng.usize(..self.machines.len());
        let shards: BTreeSet<ShardId> = self.keys.shards().into_values().collect();
        let shards = Vec::from_iter(shards);
        let pick = self.divergence.rng.usize(..);
        let random = self.divergence.rng.u64(..);
        let shard = shards.get(pick % shards.len().max(1)).copied().filter(|_| self.machines[node].process.is_some());

        self.divergence.drawn += 1;
        self.counts.divergences_drawn = self.divergence.drawn;
        let shard = shard.filter(|_| self.plan.divergences.kept.keeps(self.divergence.drawn));
        if let Some(shard) = shard
            && self.machines[node].shard_status(shard).is_some()
            && self.atlas().admits_wrong_state(node, shard)
        {
            match self.divergence.trees.as_mut().map(Rng::bool) {
                Some(true) => self.alter_tree(node, shard),
                _ => self.alter(node, shard, random),
            };
        }

        self.schedule_divergence();
    }

    /// Corrupts a replica's in-memory state. Returns false if the replica has no state to corrupt.
    pub(crate) fn alter(&mut self, node: usize, shard: ShardId, random: u64) -> bool {
        let Some(process) = &mut self.machines[node].process else { return false };
        let Some(status) = process.node.shard_status(shard) else { return false };
        if !process.node.corrupt_state(shard, random) {
            return false;
        }
        self.counts.diverged += 1;
        self.divergence.record_diverged(node, shard, status.applied);
        self.trace
            .log(self.now, || format!("ALTERED the state of shard {shard} on n{} at {}", node + 1, status.applied));
        true
    }

    /// Hides a random record from a replica's key index. Returns false if there is no record to hide.
    pub(crate) fn alter_tree(&mut self, node: usize, shard: ShardId) -> bool {
        let machine = &mut self.machines[node];
        let Some(status) = machine.shard_status(shard).filter(|status| status.live) else { return false };
        let mut rng = self.divergence.trees.as_mut().map_or_else(|| Rng::with_seed(7), Rng::fork);
        let Some(key) = machine.store.hide_random_key(status.replica, &mut rng) else { return false };
        self.counts.diverged += 1;
        self.divergence.record_diverged(node, shard, UNTIL_LOADED);
        self.trace.log(self.now, || format!("ALTERED {key:?} of the tree of shard {shard} on n{}", node + 1));
        true
    }

    /// Compares a corrupted replica's state digest at `index` with the reference model's, and marks the replica as
    /// repaired if they match. `loaded` is true if the replica reloaded its entire state, so that nothing of the
    /// corrupted state remains.
    pub(crate) fn check_repaired(
        &mut self,
        node: usize,
        shard: ShardId,
        index: LogIndex,
        digest: Digest,
        loaded: bool,
    ) {
        if loaded && self.observer.digest_at(shard, index) == Some(digest) {
            self.divergence.suspect.remove(&(node, shard));
        }

        let Some(since) = self.divergence.altered.get(&(node, shard)).copied() else { return };
        // The digest of a checkpoint that was frozen before the alteration proves nothing.
        if self.observer.digest_at(shard, index) != Some(digest) || (!loaded && index <= since) {
            return;
        }

        self.divergence.altered.remove(&(node, shard));
        self.injector.atlas.record_repaired(node, shard, self.machines[node].start);
        self.trace.log(self.now, || format!("n{} is right again about shard {shard}", node + 1));
        self.report_withheld_entries(node, shard, index, loaded);
        if !loaded && let Some(status) = self.machines[node].shard_status(shard) {
            self.state_begins(node, shard, status.applied);
        }
    }

    /// Notifies the checkers that a replica's state was reset to log index `index`, and that the replica continues
    /// applying entries from there.
    pub(crate) fn state_begins(&mut self, node: usize, shard: ShardId, index: LogIndex) {
        let place = self.observer.state_begins(node, shard, index);
        self.report_fact(&Fact::StateReset { place, index });
    }

    /// Sends a write (a request to open a session) to each shard with a possibly corrupted replica. Replicas detect
    /// corruption by comparing checkpoints, and an idle shard takes none.
    pub(crate) fn write_to_diverged_shards(&mut self) {
        let shards: BTreeSet<ShardId> = self.divergence.altered.keys().map(|(_, shard)| *shard).collect();
        for shard in shards {
            if let Some(leader) = self.leader_of(shard) {
                self.ask_for(leader, shard, Operation::OpenSession(UserId::NOBODY, None));
            }
        }
    }

    /// Describes a deliberately corrupted replica whose state is not yet known to be correct again, or returns `None`
    /// if there is none. Replicas that this check finds to be correct are marked as repaired.
    pub(crate) fn still_diverged(&mut self) -> Option<String> {
        let altered: Vec<_> = self.divergence.altered.keys().copied().collect();
        for (node, shard) in altered {
            if self.is_away(node) {
                continue;
            }
            if self.machines[node].process.is_none() {
                if self.machines[node].refused.is_some() {
                    self.divergence.altered.remove(&(node, shard));
                }
                continue;
            }

            let Some((index, digest)) = self.machines[node].state_digest(shard) else {
                return Some(format!("node {} has no state of shard {shard}", node + 1));
            };
            let mut others = (0..self.machines.len()).filter(|other| !self.divergence.is_altered(*other, shard));
            let right =
                others.find_map(|other| self.machines[other].state_digest(shard).filter(|(at, _)| *at == index));
            // Fall back to the model, since a leader may be ahead of all other replicas at every check.
            if right.map(|(_, right)| right).or_else(|| self.observer.digest_at(shard, index)) != Some(digest) {
                return Some(format!("node {} holds a wrong state of shard {shard} at {index}", node + 1));
            }

            self.divergence.altered.remove(&(node, shard));
            self.divergence.suspect.insert((node, shard));
            self.report_withheld_entries(node, shard, index, false);
            self.state_begins(node, shard, index);
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::simulator::{plan::Options, report::trace::Trace};

    const SHARD: ShardId = ShardId(1);

    /// Returns a running three-node cluster with no random faults. Its shards take a checkpoint every two seconds and
    /// retain little of their Raft logs.
    fn fault_free_world() -> World {
        let mut plan = Plan::draw(1, Options { light: true, ..Options::default() });
        plan.settings.checkpoint_ticks = 40;
        plan.settings.kept_bytes_max = 2 * 1024;
        plan.workload.operations_per_second = 40;
        // With this many keys, an altered record is not overwritten before the next checkpoint mark.
        plan.workload.keys = 2_000;
        let mut world = World::new(plan, Trace::new(None));
        run_for(&mut world, 8);
        world
    }

    fn run_for(world: &mut World, seconds: u64) {
        world.run_until(world.now + seconds * 1_000_000);
        assert_eq!(world.failure, None);
    }

    fn leader(world: &World) -> usize {
        world.leader_of(SHARD).expect("a node leads")
    }

    fn disputed(world: &World, node: usize) -> bool {
        world.machines[node].shard_status(SHARD).is_some_and(|status| status.disputed)
    }

    #[test]
    #[ignore = "slow"]
    fn a_diverged_state_is_detected_at_the_next_mark_and_replaced_from_the_quorum() {
        for follower in [false, true] {
            let mut world = fault_free_world();
            let node = (leader(&world) + usize::from(follower)) % 3;
            assert!(world.alter(node, SHARD, 7));
            assert!(world.still_diverged().is_some());
            run_for(&mut world, 12);
            assert_eq!((world.counts.discarded, world.still_diverged(), follower), (1, None, follower));
        }
    }

    #[test]
    #[ignore = "slow"]
    fn the_scrub_detects_an_unread_corrupt_record_in_the_key_index() {
        let mut world = fault_free_world();
        let node = (leader(&world) + 1) % 3;
        assert!(world.alter_tree(node, SHARD));
        assert!(world.still_diverged().is_some());
        run_for(&mut world, 60);
        assert_eq!((world.counts.discarded, world.still_diverged()), (0, None), "it is made anew from the files here");
    }

    #[test]
    #[ignore = "slow"]
    fn without_an_agreeing_quorum_the_shard_stops_and_reports_a_dispute() {
        let mut world = fault_free_world();
        let wrong = leader(&world);
        let right = (wrong + 1) % 3;
        let away = (wrong + 2) % 3;
        world.stop(away, true, "is taken away");
        assert!(world.alter(wrong, SHARD, 7));
        run_for(&mut world, 12);
        assert!(disputed(&world, wrong), "one voice against one");
        assert!(disputed(&world, right), "one voice against one");
        assert_eq!(world.counts.discarded, 0);
        world.schedule_start(away, 0);
        run_for(&mut world, 30);
        assert_eq!(world.counts.discarded, 1);
        assert_eq!(world.still_diverged(), None);
        assert!((0..3).all(|node| !disputed(&world, node)));
    }

    #[test]
    #[ignore = "slow"]
    fn a_diverged_leader_with_a_lagging_follower_never_spreads_its_state() {
        let mut world = fault_free_world();
        let wrong = leader(&world);
        let away = (wrong + 1) % 3;
        world.stop(away, true, "is taken away");
        run_for(&mut world, 20);
        let installs = world.counts.installs;
        assert!(world.alter(wrong, SHARD, 7));
        run_for(&mut world, 6);
        world.schedule_start(away, 0);
        run_for(&mut world, 40);
        assert!(world.counts.installs > installs, "the log had gone on without it");
        assert_eq!(world.counts.discarded, 1);
        assert_eq!(world.still_diverged(), None);
    }
}
