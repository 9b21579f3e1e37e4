//! What a node lends to its parts: its identity and settings, its clocks, its map, its key index, and the way to its
//! log.
//!
//! A part that runs a replica or writes to the log borrows a [`Context`], as the replicas do. All others borrow a
//! [`NodeView`], through which they can change nothing.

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

/// Bytes on a disk for a byte of data: checkpoint files with their obsolete records, and a merge of them.
const DISK_BYTES_PER_BYTE: u64 = 2;

/// The owner of all that a [`Context`] refers to.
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

    /// Begins a turn at this time, with so many bytes in all memtables.
    #[inline]
    pub(super) fn begin_turn(&mut self, now: Time, tables_bytes: usize, replicas: usize) {
        let elapsed_micros = self.clock.advance(now);
        // A long gap between two turns counts as a pause, and ends all leases. Shorter gaps are counted in full by the
        // steady clock, so a lease can go by it.
        if elapsed_micros > (self.settings.lease_micros() / 2).min(STEADY_STEP_MICROS_MAX) {
            self.outbox.rounds.record_pause(self.clock.steady());
        }
        self.budget = TurnBudget::new(&self.settings);
        self.pressure.begin_turn(tables_bytes, replicas, &self.settings);
    }

    /// Bytes of data for which the disk has room above its reserve.
    pub(super) fn usable_free_bytes(&self) -> u64 {
        // The divisor allows for merges already, so the room that puts leave for one is not taken off twice.
        let disk = &self.pressure.disk;
        let above_reserve = disk.free_bytes().saturating_sub(self.settings.disk_reserve_bytes);
        (above_reserve / DISK_BYTES_PER_BYTE).min(disk.bytes_for_puts(&self.settings))
    }
}
