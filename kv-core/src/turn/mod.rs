//! The boundary of a turn: what goes into `Node::turn`, what comes out, and the [`Context`] that a node lends to its
//! replicas meanwhile.
//!
//! - [`inbox`]: inputs wait here for the next turn.
//! - [`io`] and [`message`]: the inputs and outputs, and the messages between nodes.
//! - [`fetch`]: lookups that would wait for the disk leave the turn.
//! - [`settings`]: the node's timing and bounds.
//! - [`WritePressure`]: which of these bounds are reached. [`TurnBudget`]: how much work the turn has left.
//! - [`PeerHealth`]: which peers are lost, or unfit to lead.
//! - [`Outbox`]: effects that all shards share. [`batcher`] gathers their records into one block of the log, and
//!   [`rounds`] their proofs of leadership into one message for each peer.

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

pub use self::outbox::AppliedEntry;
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
use crate::{
    checkpoint::job::CheckpointJob,
    model::{
        error::Error,
        shard_map::{CheckedMap, Standing},
        types::{ClusterId, NodeId, ReplicaId, RequestId, ShardId, Time},
    },
    storage::disk::{Lookup, StateStore},
};

/// A lost replica is replaced at this rate at least, unless an operator has lowered the rate of moves.
const REPAIR_BYTES_PER_SECOND: u64 = 4 * MOVE_BYTES_PER_SECOND_DEFAULT;

/// Numbers that this node never uses twice, over all its starts: the start's own number plus a counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct UniqueNumbers {
    run: u64,
    count: u64,
}

impl UniqueNumbers {
    pub(crate) fn new(run: u64) -> Self {
        Self { run, count: 0 }
    }

    /// The next number. Starts have random numbers of 64 bits, so that what two starts count from them does not meet.
    pub(crate) fn next_number(&mut self) -> u64 {
        self.count += 1;
        self.run.wrapping_add(self.count)
    }
}

/// What a node lends to a replica for one piece of work.
pub(crate) struct Context<'a> {
    pub(crate) now: Time,
    /// The node's steady clock. It follows `now`, but never goes back, and never moves by more than a second at once.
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
    /// Effects that all shards share, and that leave at the end of the turn.
    pub(crate) outbox: &'a mut Outbox,
    /// Effects that leave in the order in which they are added.
    pub(crate) outputs: &'a mut Vec<Output>,
}

impl Context<'_> {
    pub(crate) fn send(&mut self, to: NodeId, message: PeerMessage) {
        self.outputs.push(Output::Send { to, message });
    }

    pub(crate) fn reply(&mut self, request: RequestId, result: Result<Answer, Error>) {
        self.outputs.push(Output::Reply { request, result });
    }

    /// The bytes for which so many bytes of a new replica count, at the rate of moves. A shard that has lost a replica
    /// is at risk until the new one is there, so its bytes count less. A lowered rate holds for all.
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

    /// Reports a message that no honest peer sends.
    pub(crate) fn refuse_message(&mut self, from: NodeId, shard: ShardId, reason: MessageRefusal) {
        self.notice(Notice::Refused { from, shard: Some(shard), reason });
    }

    /// Has the shell bring the bytes of a lookup into memory.
    pub(crate) fn fetch(&mut self, shard: ShardId, replica: ReplicaId, lookup: Lookup, purpose: FetchPurpose) {
        self.outputs.push(Output::Fetch(Box::new(Fetch { replica, lookup, shard, purpose })));
    }

    /// Gives the checkpoint thread a job.
    pub(crate) fn start_job(&mut self, job: CheckpointJob) {
        self.outputs.push(Output::Checkpoint(Box::new(job)));
    }
}
