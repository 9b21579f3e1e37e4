//! Failing calls that change names or sync directories, half-made log segments, and key indexes that lose their latest
//! writes. Each kind has a random stream of its own.
//!
//! After such a failed call the process stops, as after any failed call that changes a disk. It is then unknown whether
//! the change took place, and the next start must work in either case. A key index that lost writes from before the end
//! of its process is the result of an index that is never synced. That may cost time and must cost nothing else.
//!
//! *Never produced*: failing directories during a founding (the cuts of [`crate::simulator::world::bootstrap::faults`] cover that),
//! and a directory that fails for longer than one call, since the node would not start at all.

use fastrand::Rng;

use crate::simulator::{
    plan::{
        Plan,
        disk_faults::{FAILED_NAMES, TREE_WENT_BACK, VALUES_WERE_LOST},
    },
    world::{Event, World},
};

/// The most changes of names that succeed before one fails.
const NAMES_BEFORE_MAX: u64 = 12;
/// The most writes that a key index loses.
const WRITES_BACK_MAX: usize = 40;

/// Draws these faults.
#[derive(Debug)]
pub(crate) struct DirectoryFaultInjector {
    rng: Rng,
    segments: Rng,
    trees: Option<Rng>,
    often: f64,
}

impl DirectoryFaultInjector {
    pub(crate) fn new(plan: &Plan) -> Self {
        let trees = plan.names.trees_go_back.then(|| plan.stream("trees that go back"));
        Self {
            rng: plan.stream("failing names"),
            segments: plan.stream("half-made segments"),
            trees,
            often: plan.names.often,
        }
    }
}

impl World {
    /// Schedules the next of these faults, if the plan has any.
    pub(crate) fn schedule_directory_fault(&mut self) {
        let DirectoryFaultInjector { rng, often, .. } = &mut self.directory_faults;
        self.queue.push_at_random_time(self.now, rng, *often, Event::DirectoryFault);
    }

    /// Lets one of the next changes of names on a node fail.
    pub(crate) fn inject_directory_fault(&mut self) {
        if self.quiet {
            return;
        }
        let rng = &mut self.directory_faults.rng;
        let node = rng.usize(..self.machines.len());
        let before = rng.u64(..=NAMES_BEFORE_MAX);
        if self.all_are_bootstrapped() {
            *self.counts.disk_faults.entry(FAILED_NAMES).or_default() += 1;
            self.trace.log(self.now, || format!("FAULT after {before} changes of names one fails (node {})", node + 1));
            self.machines[node].disk.fail_names_after(before);
            // Few writes create a segment, so a fault at a random write would hardly ever hit one.
            if self.directory_faults.segments.bool() {
                let node = self.directory_faults.segments.usize(..self.machines.len());
                self.trace.log(self.now, || format!("FAULT the next segment is made by half (node {})", node + 1));
                self.machines[node].disk.fail_next_segment();
            }
        }
        self.schedule_directory_fault();
    }

    /// Lets the key index of a node lose its latest writes at the end of the process. If the power is lost too, the
    /// index may lose all its long values.
    pub(crate) fn roll_back_tree(&mut self, node: usize, power: bool) {
        let Some(rng) = &mut self.directory_faults.trees else { return };
        if power && rng.u8(..4) == 0 {
            self.machines[node].store.truncate_indexes();
            *self.counts.disk_faults.entry(VALUES_WERE_LOST).or_default() += 1;
        }
        let writes = if rng.bool() { rng.usize(1..=WRITES_BACK_MAX) } else { return };
        self.machines[node].store.undo_writes(writes);
        *self.counts.disk_faults.entry(TREE_WENT_BACK).or_default() += 1;
    }
}
