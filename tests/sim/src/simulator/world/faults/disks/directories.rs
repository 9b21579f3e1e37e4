//! Injects failures of directory operations (name changes and directory syncs), half-created WAL segments, and key
//! indexes that lose their latest writes. Each kind has its own random stream.
//!
//! The process stops after a failed directory operation, as after any failed call that modifies a disk. It is then
//! unknown whether the change took effect, and the next start must work either way. A key index can lose writes from
//! before its process exited because it is never synced. That may cost time, but must have no other effect.
//!
//! *Never produced*: directory failures during bootstrap (the interruptions in
//! [`crate::simulator::world::bootstrap::faults`] cover that), or a directory that fails for more than one call, since
//! the node would not start at all.

use fastrand::Rng;

use crate::simulator::{
    plan::{
        Plan,
        disk_faults::{FAILED_NAMES, TREE_WENT_BACK, VALUES_WERE_LOST},
    },
    world::{Event, World},
};

/// Maximum number of directory operations that succeed before the injected failure.
const OPERATIONS_BEFORE_FAILURE_MAX: u64 = 12;
/// Maximum number of recent writes that a key index loses when its process exits.
const LOST_WRITES_MAX: usize = 40;

/// Randomly injects three kinds of fault: directory operations that fail, WAL segments that are only half created, and
/// recent writes to a key index that are lost.
#[derive(Debug)]
pub(crate) struct DirectoryFaultInjector {
    rng: Rng,
    segments: Rng,
    trees: Option<Rng>,
    per_minute: f64,
}

impl DirectoryFaultInjector {
    pub(crate) fn new(plan: &Plan) -> Self {
        let trees = plan.names.trees_go_back.then(|| plan.stream("trees that go back"));
        Self {
            rng: plan.stream("failing names"),
            segments: plan.stream("half-made segments"),
            trees,
            per_minute: plan.names.often,
        }
    }
}

impl World {
    /// Schedules the next directory fault, if the plan enables them.
    pub(crate) fn schedule_directory_fault(&mut self) {
        let DirectoryFaultInjector { rng, per_minute, .. } = &mut self.directory_faults;
        self.queue.push_at_random_time(self.now, rng, *per_minute, Event::DirectoryFault);
    }

    /// Makes one of the next directory operations on a random node fail, and schedules the next such fault.
    pub(crate) fn inject_directory_fault(&mut self) {
        if self.quiet {
            return;
        }
        let rng = &mut self.directory_faults.rng;
        let node = rng.usize(..self.machines.len());
        let before = rng.u64(..=OPERATIONS_BEFORE_FAILURE_MAX);
        if self.all_are_bootstrapped() {
            *self.counts.disk_faults.entry(FAILED_NAMES).or_default() += 1;
            self.trace.log(self.now, || format!("FAULT after {before} changes of names one fails (node {})", node + 1));
            self.machines[node].disk.fail_directory_op_after(before);
            // Few writes create a WAL segment, so a fault at a random write would hardly ever hit one.
            if self.directory_faults.segments.bool() {
                let node = self.directory_faults.segments.usize(..self.machines.len());
                self.trace.log(self.now, || format!("FAULT the next segment is made by half (node {})", node + 1));
                self.machines[node].disk.fail_next_segment();
            }
        }
        self.schedule_directory_fault();
    }

    /// Simulates the loss of unsynced data when a node's process exits, by randomly discarding the latest writes to its
    /// key index. After a power loss, may also truncate the on-disk indexes of about half of the node's checkpoint
    /// files.
    pub(crate) fn roll_back_tree(&mut self, node: usize, power: bool) {
        let Some(rng) = &mut self.directory_faults.trees else { return };
        if power && rng.u8(..4) == 0 {
            self.machines[node].store.truncate_indexes();
            *self.counts.disk_faults.entry(VALUES_WERE_LOST).or_default() += 1;
        }
        let writes = if rng.bool() { rng.usize(1..=LOST_WRITES_MAX) } else { return };
        self.machines[node].store.undo_writes(writes);
        *self.counts.disk_faults.entry(TREE_WENT_BACK).or_default() += 1;
    }
}
