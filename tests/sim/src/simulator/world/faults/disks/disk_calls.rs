//! Disk faults in addition to those in [`crate::simulator::world::faults::injector`], generated from a separate random
//! stream: calls that fail or stall, corruption on a running node, WALs that are corrupted in many places at once, and
//! lost files.
//!
//! Each seed disables each kind with a probability of two in three. The fault atlas decides which disks may be
//! corrupted. A stalled disk completes no calls for 10 to 30 seconds, which blocks both the WAL and checkpoints.
//!
//! *Never produced*: the cases listed in [`super::corruption`]; a disk that stays slow or keeps failing for longer than
//! a run.

use fastrand::Rng;

use super::corruption::{ANY_REPLICA, corrupt_log_repeatedly};
use crate::{
    disk::SimDisk,
    simulator::{
        plan::{
            Plan,
            disk_faults::{DiskFault, KINDS},
        },
        world::{Event, World, random},
    },
};

/// Randomly generates disk faults such as stalls, failed reads and writes, and corruption.
#[derive(Debug)]
pub struct DiskInjector {
    rng: Rng,
    kinds: Vec<((DiskFault, &'static str), f64)>,
    /// An earlier copy of each node's disk, used as a source of stale sectors when corrupting its WAL.
    older: Vec<Option<SimDisk>>,
}

impl DiskInjector {
    /// Creates an injector with a random subset of the disk fault kinds enabled. None are enabled if the plan has no
    /// basic faults, such as crashes or partitions, or if it checks liveness.
    #[must_use]
    pub fn new(plan: &Plan) -> Self {
        let mut rng = plan.stream("disk faults");
        let mut kinds = KINDS.to_vec();
        kinds.retain(|_| rng.u8(..3) == 0 && plan.faults.any_enabled() && !plan.liveness.is_checked);
        for (_, _, often) in &mut kinds {
            *often *= 0.3 + 1.4 * rng.f64();
        }
        let kinds = kinds.into_iter().map(|(kind, name, often)| ((kind, name), often)).collect();
        Self { rng, kinds, older: (0..plan.machines()).map(|_| None).collect() }
    }

    fn draw(&mut self) -> Option<(u64, (DiskFault, &'static str))> {
        random::draw_next_event(&mut self.rng, &self.kinds)
    }
}

impl World {
    /// Schedules the next disk fault, if any kind is enabled.
    pub(crate) fn schedule_disk_fault(&mut self) {
        if let Some((after, (kind, name))) = self.disk_injector.draw() {
            self.queue.push(self.now + after, Event::DiskFault { kind, name });
        }
    }

    /// Injects a disk fault on a random node and schedules the next one.
    pub(crate) fn inject_disk_fault(&mut self, kind: DiskFault, name: &'static str) {
        let node = self.disk_injector.rng.usize(..self.machines.len());
        *self.counts.disk_faults.entry(name).or_default() += 1;
        self.trace.log(self.now, || format!("FAULT {kind:?} (node {})", node + 1));

        // During bootstrap, the fault would count as corruption of members that have no data yet.
        let is_bootstrapped = self.all_are_bootstrapped();
        let shards = self.shards();
        self.atlas();
        let rng = &mut self.disk_injector.rng;
        let machine = &mut self.machines[node];
        let start = machine.start;

        match kind {
            DiskFault::Stalled => machine.stalled_until = self.now + rng.u64(10_000_000..=30_000_000),
            DiskFault::FailedWrite => machine.disk.fail_next_write(),
            DiskFault::FailedRead if rng.bool() => {
                self.stop(node, false, "killed before a read fails");
                self.machines[node].disk.fail_next_read();
                let after = self.restart_delay();
                self.schedule_start(node, after);
            }
            // Unreadable data counts as corrupt, and the next read could be of any file.
            DiskFault::FailedRead => {
                if is_bootstrapped && self.injector.atlas.admits_all_files(node, start) {
                    // The node may still have replicas that were removed from their Raft groups. No quorum depends on
                    // them.
                    for shard in shards.into_iter().filter(|shard| machine.shard_status(*shard).is_some()) {
                        self.injector.atlas.admits_files(node, shard, start);
                    }
                    machine.disk.fail_next_read();
                }
            }

            DiskFault::TreeLost => machine.store.lose(),
            DiskFault::TreeFails => machine.store.fail_read_after(rng.u64(..20)),

            DiskFault::RotRunning => {
                let what = self.corrupt_file(node, ANY_REPLICA, true);
                self.trace.log(self.now, || format!("rot on running node {}: {what:?}", node + 1));
            }
            DiskFault::RotDown => {
                self.stop(node, true, "crashed before its files rot");
                for _ in 0..self.disk_injector.rng.u8(1..4) {
                    let what = self.corrupt_file(node, ANY_REPLICA, true);
                    self.trace.log(self.now, || format!("rot on node {}: {what:?}", node + 1));
                }
                let after = self.restart_delay();
                self.schedule_start(node, after);
            }
            DiskFault::RotBadly => self.corrupt_log_heavily(node),
        }

        self.schedule_disk_fault();
    }

    fn corrupt_log_heavily(&mut self, node: usize) {
        let older = self.disk_injector.older[node].replace(self.machines[node].disk.fork());
        if !self.all_are_bootstrapped() || !self.atlas().admits_log(node) {
            return;
        }
        self.stop(node, true, "crashed before its log rots");
        self.corrupt_log_and_check(node, |disk, rng| corrupt_log_repeatedly(disk, older.as_ref(), rng));
        let after = self.restart_delay();
        self.schedule_start(node, after);
    }
}
