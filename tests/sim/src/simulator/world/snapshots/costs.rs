//! Checks how much time and memory snapshots take away from writers, and that every lost snapshot has a valid cause.

use std::collections::BTreeMap;

use kv_core::{
    checkpoint::job::CheckpointJob,
    io::{Input, Notice, Output},
    node::STEADY_STEP_MICROS_MAX,
    snapshot::{IDLE_MICROS_MAX, Loss},
    types::Time,
};

use super::reading::OpenSnapshot;
use crate::simulator::world::{DISK_BYTES, World};

/// After a node pauses writes to take a snapshot, it must let writes run for at least this many times the length of
/// that pause.
const WRITERS_SHARE: u64 = 19;
/// Maximum time for which a node may pause writes for snapshot readers, in microseconds. A node may detect the timeout
/// one tick late.
const HOLD_MICROS_MAX: u64 = 1_000_000;
/// Maximum number of bytes by which a node's memtables and open snapshots are assumed to grow between two ticks.
const TICK_BYTES_MAX: usize = 128 << 10;
/// Minimum simulated time before a node may expire an open snapshot, in microseconds. It is well below the real
/// timeout, to allow for node clocks that run fast or jump.
const TIMEOUT_MICROS_MIN: u64 = IDLE_MICROS_MAX / 6;

/// Tracks the write pauses that opening snapshots causes, and the events that allow a node to invalidate an open
/// snapshot.
#[derive(Debug, Default)]
pub(crate) struct Costs {
    holds: BTreeMap<usize, Holds>,
    /// The last time at which each kind of event that may invalidate an open snapshot occurred on any node.
    causes: BTreeMap<Loss, u64>,
}

/// Tracks how long one node pauses writes in order to open snapshots. Time is measured on the node's own clock,
/// ignoring clock jumps.
#[derive(Debug, Default)]
struct Holds {
    last_turn: Time,
    now: u64,
    /// The earliest time at which the node may pause writes for a snapshot again. By then, writes have run long enough
    /// to make up for the previous pause.
    repaid_at: u64,
}

impl Costs {
    pub(crate) fn process_ended(&mut self, node: usize, now: u64) {
        self.holds.remove(&node);
        self.causes.insert(Loss::Unknown, now);
    }
}

impl Holds {
    fn turn(&mut self, time: Time) {
        self.now += time.micros_since(self.last_turn).min(STEADY_STEP_MICROS_MAX);
        self.last_turn = time;
    }

    /// Records that the node just resumed writes after pausing them for `micros` to take a snapshot. Fails if the pause
    /// lasted too long, or began too soon after the previous one.
    fn held(&mut self, micros: u64, tick_micros: u64) -> Result<(), String> {
        let early_micros = (self.repaid_at + micros).saturating_sub(self.now);
        if early_micros > 0 || micros > HOLD_MICROS_MAX + tick_micros {
            return Err(format!("held its writes for {micros} us, and began {early_micros} us too early"));
        }
        self.repaid_at = self.now + WRITERS_SHARE * micros;
        Ok(())
    }
}

impl World {
    /// Inspects a node before it processes `inputs`. Records any condition that would allow it to invalidate an open
    /// snapshot, and checks that the state retained for open snapshots stays within the memory budget.
    pub(crate) fn watch_pins(&mut self, node: usize, inputs: &[Input]) {
        if self.plan.snapshots.readers == 0 {
            return;
        }
        let machine = &self.machines[node];
        let Costs { holds, causes } = &mut self.readers.costs;
        holds.entry(node).or_default().turn(machine.last_turn.1);

        let core = &machine.process.as_ref().expect("it takes a turn").node;
        let is_damaged = core.map().shards.iter().any(|row| self.injector.atlas.has_corrupt_files(node, row.shard));
        if is_damaged || machine.store.is_about_to_fail() {
            causes.insert(Loss::Replica, self.now);
        }
        if inputs.iter().any(|input| matches!(input, Input::DiskFree { bytes } if *bytes < DISK_BYTES)) {
            causes.insert(Loss::Disk, self.now);
        }

        let pins = core.snapshot_status();
        if pins.pinned_cuts == 0 || !inputs.iter().any(|input| matches!(input, Input::Tick)) {
            return;
        }
        let budget = self.plan.settings.tables_bytes_max;
        let table_bytes: usize = core.status().shards.iter().map(|status| status.table_bytes).sum();
        let bytes = table_bytes + pins.memory_bytes as usize;
        if bytes + TICK_BYTES_MAX > budget {
            causes.insert(Loss::Memory, self.now);
        }

        // Followers must apply whatever is committed, so memtables alone may exceed the budget. Even then, pins may
        // retain half of the budget. They may retain more only while they are narrowing, that is, copying their key
        // ranges out of the memtables.
        if bytes > budget && pins.memory_bytes as usize > budget / 2 && !pins.is_narrowing {
            let what = format!("node {} has {table_bytes} bytes of memtables and {pins:?}", node + 1);
            self.fail("pins stay within the memtables' budget", what);
        }
    }

    /// Inspects a node's output. Checks how long the node paused writes for snapshots, and records any event that would
    /// allow it to invalidate an open snapshot.
    pub(crate) fn watch_cuts(&mut self, node: usize, output: &Output) {
        let Costs { holds, causes } = &mut self.readers.costs;
        match output {
            Output::Notice(Notice::WritesHeld { micros, is_for_backup: false }) => {
                if let Err(what) = holds.entry(node).or_default().held(*micros, self.plan.settings.tick_micros) {
                    self.fail("readers hold writes for at most 5 % of the time", format!("node {} {what}", node + 1));
                }
            }
            Output::Notice(
                Notice::ReplicaRemoved { .. }
                | Notice::StateLost { .. }
                | Notice::Diverged { .. }
                | Notice::Disputed { .. },
            ) => _ = causes.insert(Loss::Replica, self.now),
            Output::Checkpoint(job) if matches!(**job, CheckpointJob::Load { .. } | CheckpointJob::Verify { .. }) => {
                causes.insert(Loss::Replica, self.now);
            }
            _ => {}
        }
    }

    /// Returns whether the cluster had a valid cause to invalidate an open snapshot, given the reason `loss` that it
    /// reported. `is_last` is true for the run's final snapshot, which is taken after fault injection has ended.
    pub(super) fn has_cause(&self, loss: Loss, reading: &OpenSnapshot, is_last: bool) -> bool {
        let has_happened = self.readers.costs.causes.get(&loss).is_some_and(|at| *at >= reading.called);
        match loss {
            Loss::Unknown | Loss::Replica | Loss::Disk => has_happened,
            Loss::Memory => has_happened || self.plan.settings.tables_bytes_max < TICK_BYTES_MAX,
            Loss::Idle => !is_last && self.now - reading.renewed >= TIMEOUT_MICROS_MIN,
            Loss::Silence => !is_last && self.now - reading.called >= TIMEOUT_MICROS_MIN,
            Loss::Files => self.plan.snapshots.replaced_files_max < u64::MAX,
            Loss::Fairness => self.plan.snapshots.users > 1,
            Loss::Closed | Loss::Age | Loss::Restore => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_gap_after_a_write_pause_is_at_least_nineteen_times_its_length() {
        for (second_ends, is_allowed) in [(2_100, true), (2_099, false)] {
            let mut holds = Holds::default();
            holds.turn(Time(100));
            holds.held(100, 0).unwrap();
            holds.turn(Time(second_ends));
            assert_eq!(holds.held(100, 0).is_ok(), is_allowed);
        }
    }
}
