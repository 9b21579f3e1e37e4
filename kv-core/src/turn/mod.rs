//! The surroundings of a turn, which a node lends to one replica after the other: the time, the settings, the bounds
//! that are reached, and the place where effects go.
//!
//! It stands below replicas and nodes. [`batcher`] gathers the records of all shards into blocks for the log,
//! [`rounds`] the questions of all shards that have reads to prove.

pub(crate) mod batcher;
pub mod inbox;
pub mod io;
pub mod message;
pub(crate) mod rounds;
pub mod settings;

use bytes::Bytes;

use self::{batcher::Batcher, rounds::LeadershipRounds};
use crate::{
    model::{
        command::CommandOutcome,
        error::Error,
        shard_map::CheckedMap,
        types::{LogIndex, NodeId, RequestId, ShardId, Term, Time},
    },
    storage::{disk::StateStore, log::record::EntryKind},
    turn::{
        io::{Answer, Notice, Output},
        message::PeerMessage,
        settings::Settings,
    },
};

/// Numbers that this node never uses twice, over all its starts: the start's own number plus a counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Unique {
    run: u64,
    count: u64,
}

impl Unique {
    pub(crate) fn new(run: u64) -> Self {
        Self { run, count: 0 }
    }

    /// The next number. Starts have random numbers of 64 bits, so that what two starts count from them does not meet.
    pub(crate) fn next_number(&mut self) -> u64 {
        self.count += 1;
        self.run.wrapping_add(self.count)
    }
}

/// One part in so many of `disk_reserve_bytes` is for deletes and for the sessions that they need. Other writes are
/// refused when the reserve is reached, so that a store that has filled its disk can still be emptied.
const RESERVE_PARTS_FOR_DELETES: u64 = 2;

/// The content of tables goes to the disk twice, to a checkpoint's file and to the key index.
const TABLES_WRITTEN: u64 = 2;

/// Whether so little is free on the disk, once all accepted writes are on it, that only deletes are accepted.
pub(crate) fn is_disk_full(free_bytes: u64, tables_bytes: usize, settings: &Settings) -> bool {
    let to_be_written = (tables_bytes as u64).saturating_mul(TABLES_WRITTEN);
    free_bytes < settings.disk_reserve_bytes.saturating_add(to_be_written)
}

/// Whether so little is free on the disk that not even deletes are accepted.
pub(crate) fn is_disk_spent(free_bytes: u64, settings: &Settings) -> bool {
    free_bytes < settings.disk_reserve_bytes / RESERVE_PARTS_FOR_DELETES
}

/// An entry that was applied to a replica's state, for checks from outside.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppliedEntry {
    /// The shard.
    pub shard: ShardId,
    /// Its index.
    pub index: LogIndex,
    /// Its term.
    pub term: Term,
    /// The kind of its data.
    pub kind: EntryKind,
    /// Its data.
    pub data: Bytes,
    /// The outcomes of its commands, in their order. An outcome that a session remembered is as it was remembered.
    pub outcomes: Vec<CommandOutcome>,
}

/// The surroundings of one turn.
pub(crate) struct Context<'a, S> {
    pub(crate) now: Time,
    /// The node's steady clock. It follows `now`, but never goes back, and never by more than a second at once.
    pub(crate) steady: Time,
    pub(crate) node: NodeId,
    pub(crate) settings: &'a Settings,
    pub(crate) store: &'a S,
    pub(crate) map: &'a CheckedMap,
    pub(crate) unique: &'a mut Unique,
    pub(crate) batcher: &'a mut Batcher,
    pub(crate) rounds: &'a mut LeadershipRounds,
    pub(crate) outputs: &'a mut Vec<Output>,
    /// The entries that are applied, if the caller watches them.
    pub(crate) watched: &'a mut Option<Vec<AppliedEntry>>,
    /// The node refuses client writes but deletes: little disk is left.
    pub(crate) disk_full: bool,
    /// The node refuses deletes as well: even less disk is left.
    pub(crate) disk_spent: bool,
    /// The node refuses all client writes because its log is at its bound.
    pub(crate) log_full: bool,
    /// The node refuses all client writes because it keeps as many entries as it may, until marks are confirmed. Other
    /// nodes keep as many, so that a hand-over would not help.
    pub(crate) kept_full: bool,
    /// The node is about to stop, or its log is stalled: it gives leaderships away.
    pub(crate) leaving: bool,
    /// No client can connect to the node: it gives leaderships away, but takes writes while it has them.
    pub(crate) stands_aside: bool,
    /// Bytes of the sessions of all shards, as of the start of the turn.
    pub(crate) sessions_bytes: usize,
    /// Bytes of the tables of all shards, as of the start of the turn.
    pub(crate) tables_bytes: usize,
    /// Bytes of entries that this turn may still apply.
    pub(crate) apply_bytes_left: &'a mut usize,
    /// Bytes of values that this turn may still read for its answers.
    pub(crate) answer_bytes_left: &'a mut usize,
    /// Bytes of work that this turn may still do for scans and watches.
    pub(crate) scan_bytes_left: &'a mut usize,
}

impl<S: StateStore> Context<'_, S> {
    /// Whether no replica of the node should lead, if another can: the node takes no writes, or no new clients.
    pub(crate) fn is_unfit_to_lead(&self) -> bool {
        self.leaving || self.stands_aside || self.disk_full || self.log_full
    }

    pub(crate) fn send(&mut self, to: NodeId, message: PeerMessage) {
        self.outputs.push(Output::Send { to, message });
    }

    pub(crate) fn reply(&mut self, request: RequestId, result: Result<Answer, Error>) {
        self.outputs.push(Output::Reply { request, result });
    }

    pub(crate) fn notice(&mut self, notice: Notice) {
        self.outputs.push(Output::Notice(notice));
    }
}
