//! Disks that become full while checkpoint files are merged.
//!
//! A merge begins right after a checkpoint was written or confirmed, and takes milliseconds. A disk that becomes full
//! at a random time has usually refused the checkpoint before. Here some merges that wait or are under way find no free
//! space from their next step on, for up to a few seconds. The only effect may be that the deltas stay for longer.
//!
//! *Never produced*: such merges in seeds that merge as seldom as production does, since there would be hardly any.

use fastrand::Rng;
use kv_core::checkpoint::COMPACTION_TRIGGER_FILES;

use crate::simulator::{
    plan::Plan,
    world::{World, faults::injector::Fix},
};

/// Percentage of merges that find a full disk, while the plan has some left.
const SHARE_PERCENT: u32 = 20;

/// The longest time for which a disk is full, in microseconds.
const FULL_MICROS_MAX: u64 = 3_000_000;

/// Draws the merges that find a full disk.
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
    /// Draws how many merges find a full disk; only some seeds have any.
    pub(crate) fn draw_disk_full_compactions(&mut self) {
        let mut rng = self.stream("full merges drawn");
        if rng.bool() && self.faults.happen() && self.merge_deltas < COMPACTION_TRIGGER_FILES {
            self.full_merges = rng.u64(1..=4);
        }
    }
}

impl World {
    /// May fill the disk after a step of the checkpoint thread, if the thread is at a merge.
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
