//! Checks that nodes keep their memory and WAL within the limits, and that a light load never has to wait for them.

use std::collections::BTreeMap;

use kv_core::disk::LogDisk;

use super::faults::{NodeFault, PermanentFaults};
use crate::simulator::{
    report::failure::liveness::{NO_WAITS, WITHIN_LIMITS},
    world::World,
};

/// Interval between checks, in microseconds.
const CHECK_MICROS: u64 = 250_000;

/// Periodically checks every node's use of memory and WAL space.
#[derive(Debug, Default)]
pub(super) struct ResourceChecker {
    next_check_at: u64,
    /// The number of delayed writes at the last check, by node and process.
    delayed_writes: BTreeMap<(usize, u64), u64>,
    /// Whether the load may be more than light, so that writes are allowed to wait.
    allows_waits: bool,
    /// A description of the first write that had to wait.
    first_wait: Option<String>,
}

impl ResourceChecker {
    /// Fails the run if a node exceeds a limit, and records whether a write had to wait. Does nothing if the last check
    /// was recent.
    pub(super) fn check(&mut self, world: &mut World, faults: &PermanentFaults) {
        if world.now < self.next_check_at {
            return;
        }
        self.next_check_at = world.now + CHECK_MICROS;

        for node in 0..world.machines.len() {
            // Only the unscaled Raft flow control limits the entries that wait for a hung disk.
            if faults.of_node(node) != Some(NodeFault::DiskHung)
                && let Some(what) = exceeded_limit(world, node)
            {
                world.fail(WITHIN_LIMITS, format!("node {} has {what}", node + 1));
            }
        }
        self.record_waits(world, faults);
    }

    fn record_waits(&mut self, world: &mut World, faults: &PermanentFaults) {
        let mut wait = None;
        for ((node, shard), error) in std::mem::take(&mut world.overloaded_writes) {
            if faults.of_node(node).is_none() && faults.has_quorum(world, shard) {
                wait = Some(format!("node {} rejected a write to shard {shard}: {error}", node + 1));
            }
        }
        for node in faults.healthy_nodes(world) {
            let machine = &world.machines[node];
            let Some(status) = machine.process.as_ref().map(|process| process.node.status()) else { continue };
            let before = self.delayed_writes.insert((node, machine.start), status.delayed_writes);
            if before.is_some_and(|before| status.delayed_writes > before) {
                let logs: Vec<_> = status.shards.iter().map(|shard| (shard.shard.0, shard.log_bytes)).collect();
                wait = Some(format!("node {} delayed a write; its shards and their log bytes are {logs:?}", node + 1));
            }
        }

        if let Some(wait) = wait.filter(|_| !self.allows_waits && self.first_wait.is_none()) {
            world.announce(None, &wait);
            self.first_wait = Some(format!("at {:.1} s, {wait}", world.now as f64 / 1e6));
        }
    }

    /// Allows writes to wait from now on, because callers are about to write as fast as they can.
    pub(super) fn pause_wait_checks(&mut self) {
        self.allows_waits = true;
    }

    /// Ignores all waits so far, and allows no further ones.
    pub(super) fn resume_wait_checks(&mut self, world: &mut World, faults: &PermanentFaults) {
        self.record_waits(world, faults);
        self.allows_waits = false;
    }

    /// Fails the run if a write had to wait. This is reported late, so that a wait that turns into an outage is
    /// reported as the outage.
    pub(super) fn report_waits(&mut self, world: &mut World) {
        if let Some(what) = self.first_wait.take() {
            world.fail(NO_WAITS, what);
        }
    }
}

/// Describes a limit that the node exceeds, or returns `None` if there is none.
fn exceeded_limit(world: &World, node: usize) -> Option<String> {
    let machine = &world.machines[node];
    let shards = machine.process.as_ref()?.node.status().shards;
    let (settings, wal) = (&world.plan.settings, world.plan.log_settings());

    // A node checks its memory once per tick, and learns the size of its WAL after a write. Both may overshoot.
    let with_margin = |bytes: usize| bytes + bytes / 4;
    let wal_bytes_max = wal.log_bytes_max as usize + (wal.spares_max + 1) * wal.segment_bytes;
    let wal_bytes: usize = machine.disk.log().segments().ok()?.iter().map(|(_, bytes)| *bytes as usize).sum();
    let uses = [
        ("WAL files", wal_bytes, wal_bytes_max),
        ("Raft logs in memory", shards.iter().map(|it| it.log_bytes).sum(), with_margin(settings.kept_node_bytes_max)),
        ("memtables", shards.iter().map(|it| it.table_bytes).sum(), with_margin(settings.tables_bytes_max)),
    ];
    let (name, bytes, bytes_max) = uses.into_iter().find(|(_, bytes, bytes_max)| bytes > bytes_max)?;
    let led = shards.iter().filter(|shard| shard.role == kv_core::node::Role::Leader).count();
    Some(format!("{bytes} bytes of {name}, above the bound of {bytes_max}; it leads {led} of {} shards", shards.len()))
}
