//! Disks that fill up during a compaction.
//!
//! A compaction starts right after a checkpoint is written or confirmed, and takes milliseconds. A disk that fills up
//! at a random time usually makes the preceding checkpoint fail instead. Here, some pending or running compactions find
//! no free space from their next step on, for up to a few seconds. The only permitted effect is that the delta files
//! are kept for longer.
//!
//! *Never produced*: this fault in seeds that compact as rarely as production does, since they have hardly any
//! compactions.

use fastrand::Rng;
use kv_core::checkpoint::COMPACTION_TRIGGER_FILES;

use crate::simulator::{
    plan::Plan,
    world::{World, faults::injector::Fix},
};

/// Percentage chance that the disk fills up after each step of a compaction. Applies until the run has injected its
/// planned number of these faults.
const SHARE_PERCENT: u32 = 20;

/// Maximum time for which a disk stays full, in microseconds.
const FULL_MICROS_MAX: u64 = 3_000_000;

/// Randomly chooses the compactions that run into a full disk.
#[derive(Debug)]
pub(crate) struct DiskFullCompactions {
    rng: Rng,
    left: u64,
}

impl DiskFullCompactions {
    pub(crate) fn new(plan: &Plan) -> Self {
        Self { rng: plan.stream("full merges"), left: plan.full_merges }
    }
}

impl Plan {
    /// Randomly chooses how many compactions in this run hit a full disk. Only some seeds have any.
    pub(crate) fn draw_disk_full_compactions(&mut self) {
        let mut rng = self.stream("full merges drawn");
        if rng.bool() && self.faults.any_enabled() && self.merge_deltas < COMPACTION_TRIGGER_FILES {
            self.full_merges = rng.u64(1..=4);
        }
    }
}

impl World {
    /// Randomly fills the node's disk after a step of the checkpoint thread, if a compaction is pending or running.
    pub(crate) fn fill_disk_during_compaction(&mut self, node: usize) {
        let compactions = self.machines[node].process.as_ref().is_some_and(|process| process.has_compactions());
        let DiskFullCompactions { rng, left } = &mut self.disk_full_compactions;
        if *left == 0 || !compactions || self.quiet || rng.u32(..100) >= SHARE_PERCENT {
            return;
        }
        *left -= 1;
        let lasts = rng.u64(1_000..=FULL_MICROS_MAX);
        self.counts.disk_full_compactions += 1;
        self.machines[node].bound_free_bytes(Some(0));
        self.trace.mark(self.now, Some(node), || "its disk runs full under a merge".to_owned());
        self.schedule_fix(lasts, Fix::DiskFull(node));
    }
}
