//! The state that a node shares with its components: its identity, settings, clocks, shard map and key index, and
//! access to its WAL.
//!
//! Components that run a replica or write to the WAL borrow a [`Context`], as the replicas themselves do. All other
//! components borrow a read-only [`NodeView`].

pub(super) mod clock;
pub(super) mod refusal;
pub(super) mod view;

use self::{
    clock::{Clock, STEADY_STEP_MICROS_MAX},
    view::NodeView,
};
use crate::{
    model::{
        shard_map::CheckedMap,
        types::{ClusterId, NodeId, Time},
    },
    storage::disk::StateStore,
    turn::{Context, Outbox, PeerHealth, TurnBudget, UniqueNumbers, WritePressure, io::Output, settings::Settings},
};

/// Bytes of disk space needed to store one byte of data. The overhead covers obsolete records in checkpoint files, and
/// the space needed to compact those files.
const DISK_BYTES_PER_BYTE: u64 = 2;

/// Owns the node-wide state that a [`Context`] borrows.
pub(super) struct NodeEnvironment {
    pub(super) node: NodeId,
    pub(super) cluster: ClusterId,
    pub(super) settings: Settings,
    pub(super) clock: Clock,
    pub(super) map: CheckedMap,
    pub(super) store: Box<dyn StateStore>,
    pub(super) unique: UniqueNumbers,
    pub(super) pressure: WritePressure,
    pub(super) health: PeerHealth,
    pub(super) budget: TurnBudget,
    pub(super) outbox: Outbox,
}

impl NodeEnvironment {
    #[inline]
    pub(super) fn context<'a>(&'a mut self, outputs: &'a mut Vec<Output>) -> Context<'a> {
        Context {
            now: self.clock.now(),
            steady: self.clock.steady(),
            node: self.node,
            cluster: &self.cluster,
            settings: &self.settings,
            store: self.store.as_ref(),
            map: &self.map,
            unique: &mut self.unique,
            pressure: &self.pressure,
            health: &self.health,
            budget: &mut self.budget,
            outbox: &mut self.outbox,
            outputs,
        }
    }

    pub(super) fn view(&self) -> NodeView<'_> {
        NodeView { node: self.node, settings: &self.settings, map: &self.map }
    }

    /// Starts an event loop turn at time `now`. `tables_bytes` is the total size of all memtables.
    #[inline]
    pub(super) fn begin_turn(&mut self, now: Time, tables_bytes: usize, replicas: usize) {
        let elapsed_micros = self.clock.advance(now);
        // A long gap between two turns is treated as a process pause, and invalidates all leases. The steady clock
        // counts shorter gaps in full, so leases can safely rely on it.
        if elapsed_micros > (self.settings.lease_micros() / 2).min(STEADY_STEP_MICROS_MAX) {
            self.outbox.rounds.record_pause(self.clock.steady());
        }
        self.budget = TurnBudget::new(&self.settings);
        self.pressure.begin_turn(tables_bytes, replicas, &self.settings);
    }

    /// Returns the number of bytes of additional data that the disk can hold without using its reserve.
    pub(super) fn usable_free_bytes(&self) -> u64 {
        // The divisor already accounts for compactions, so take the minimum rather than subtracting the compaction
        // headroom a second time.
        let disk = &self.pressure.disk;
        let above_reserve = disk.free_bytes().saturating_sub(self.settings.disk_reserve_bytes);
        (above_reserve / DISK_BYTES_PER_BYTE).min(disk.bytes_for_puts(&self.settings))
    }
}
