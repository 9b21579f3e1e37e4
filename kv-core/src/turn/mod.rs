//! The interface of an event loop turn: the inputs and outputs of `Node::turn`, and the [`Context`] that a node passes
//! to its replicas during a turn.
//!
//! - [`inbox`]: the queue in which inputs wait for the next turn.
//! - [`io`] and [`message`]: the input and output types, and the messages between nodes.
//! - [`fetch`]: moves lookups that would block on the disk off the event loop.
//! - [`settings`]: the node's timeouts and limits.
//! - [`WritePressure`]: which of those limits are reached. [`TurnBudget`]: how much more work the turn may do.
//! - [`PeerHealth`]: which peers are unreachable or ineligible to lead.
//! - [`Outbox`]: outputs that are batched across shards. [`batcher`] combines their records into one WAL block, and
//!   [`rounds`] combines their leadership checks into one message per peer.

pub(crate) mod batcher;
mod budget;
mod crash_loop;
pub(crate) mod disk_space;
pub(crate) mod fetch;
pub mod inbox;
pub mod io;
pub mod message;
mod message_refusal;
mod outbox;
mod peer_health;
mod peer_space;
mod pressure;
pub(crate) mod rounds;
pub mod settings;
mod write_stall;

pub(crate) use self::{
    budget::TurnBudget,
    outbox::Outbox,
    peer_health::{LossCause, PeerHealth},
    pressure::{ShardPressure, WriteClass, WriteKind, WritePressure, scarce_budget},
};
use self::{
    fetch::{Fetch, FetchPurpose},
    io::{Answer, MessageRefusal, Notice, Output},
    message::PeerMessage,
    settings::{MOVE_BYTES_PER_SECOND_DEFAULT, Settings},
};
pub use self::{
    outbox::AppliedEntry,
    write_stall::{StallCause, WriteStall},
};
use crate::{
    checkpoint::job::CheckpointJob,
    model::{
        error::Error,
        shard_map::{CheckedMap, Standing},
        types::{ClusterId, NodeId, ReplicaId, RequestId, ShardId, Time},
    },
    storage::disk::{Lookup, StateStore},
};

/// Minimum rate at which a lost replica is rebuilt, in bytes per second, unless an operator has lowered the replica
/// move rate.
const REPAIR_BYTES_PER_SECOND: u64 = 4 * MOVE_BYTES_PER_SECOND_DEFAULT;

/// A generator of numbers that this node never reuses, even across restarts. Each number is the current run's random id
/// plus a counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct UniqueNumbers {
    run: u64,
    count: u64,
}

impl UniqueNumbers {
    pub(crate) fn new(run: u64) -> Self {
        Self { run, count: 0 }
    }

    /// Returns the next unique number. Each run starts from a random 64-bit number, so the ranges used by two runs are
    /// very unlikely to overlap.
    pub(crate) fn next_number(&mut self) -> u64 {
        self.count += 1;
        self.run.wrapping_add(self.count)
    }
}

/// The node-wide state that a replica borrows while it handles one unit of work.
pub(crate) struct Context<'a> {
    pub(crate) now: Time,
    /// The time on the node's steady clock, which follows `now` but never goes backwards, and never advances by more
    /// than one second at a time.
    pub(crate) steady: Time,
    pub(crate) node: NodeId,
    pub(crate) cluster: &'a ClusterId,
    pub(crate) settings: &'a Settings,
    pub(crate) store: &'a dyn StateStore,
    pub(crate) map: &'a CheckedMap,
    pub(crate) unique: &'a mut UniqueNumbers,
    pub(crate) pressure: &'a WritePressure,
    pub(crate) health: &'a PeerHealth,
    pub(crate) budget: &'a mut TurnBudget,
    /// Outputs that are batched across all shards and emitted at the end of the turn.
    pub(crate) outbox: &'a mut Outbox,
    /// Outputs that are emitted individually, in the order in which they are added.
    pub(crate) outputs: &'a mut Vec<Output>,
}

impl Context<'_> {
    pub(crate) fn send(&mut self, to: NodeId, message: PeerMessage) {
        self.outputs.push(Output::Send { to, message });
    }

    pub(crate) fn reply(&mut self, request: RequestId, result: Result<Answer, Error>) {
        self.outputs.push(Output::Reply { request, result });
    }

    /// Returns how many bytes to charge against the rate limit for replica moves when `bytes` bytes are sent to a new
    /// replica.
    ///
    /// If the new replica replaces a lost one, the shard is at risk until the transfer finishes. The transfer is then
    /// charged less than its size, so that it runs faster, unless an operator has lowered the rate limit.
    pub(crate) fn paced_bytes(&self, shard: ShardId, bytes: u64) -> u64 {
        let members = &self.map.map().members;
        let is_lost = |node: NodeId| matches!(members.standing(node), Standing::Dead | Standing::Leaving);
        let is_repair = self.map.row(shard).is_some_and(|row| row.replicas.iter().any(|place| is_lost(place.node)));

        let rate = self.settings.move_bytes_per_second;
        let is_expedited = is_repair && (MOVE_BYTES_PER_SECOND_DEFAULT..REPAIR_BYTES_PER_SECOND).contains(&rate);
        point!(RepairHurried if is_expedited);
        if is_expedited { bytes.saturating_mul(rate).div_ceil(REPAIR_BYTES_PER_SECOND) } else { bytes }
    }

    pub(crate) fn notice(&mut self, notice: Notice) {
        self.outputs.push(Output::Notice(notice));
    }

    /// Reports the rejection of a message that a correctly working peer would not send.
    pub(crate) fn refuse_message(&mut self, from: NodeId, shard: ShardId, reason: MessageRefusal) {
        self.notice(Notice::Refused { from, shard: Some(shard), reason });
    }

    /// Requests that a background thread load the data for a lookup into memory.
    pub(crate) fn fetch(&mut self, shard: ShardId, replica: ReplicaId, lookup: Lookup, purpose: FetchPurpose) {
        self.outputs.push(Output::Fetch(Box::new(Fetch { replica, lookup, shard, purpose })));
    }

    /// Submits a job to the checkpoint thread.
    pub(crate) fn start_job(&mut self, job: CheckpointJob) {
        self.outputs.push(Output::Checkpoint(Box::new(job)));
    }
}
