//! A replica of one shard: its [`consensus`], its state [`machine`], and the [`requests`] that wait.
//!
//! Each of the three owns its part alone, and [`Replica`] says in which order they work. So a put goes through a turn
//! ([`Replica::advance`]):
//!
//! 1. *admit*: the request is checked and its command queued ([`Requests::admit`]);
//! 2. *propose*: all commands that were queued become entries of the log, and one round is begun for all reads
//!    ([`Requests::propose`]);
//! 3. *sync*: raft's Readies are taken until there is none. A leader's messages leave at once, the rest waits for the
//!    block that holds the Ready's records ([`Consensus::take_ready`], [`Consensus::release`]);
//! 4. *apply*: committed entries change the state ([`Machine::apply_next`]);
//! 5. *answer*: the request gets the outcome of its command ([`Requests::answer_applied`]).
//!
//! A [`Fault`] of the state concerns all three: [`Replica::handle_fault`] is the one place that deals with it.
//!
//! This file has the turn. [`events`] has the replica's other inputs, [`status`] the queries on it, and
//! [`quiescence`] its rest. [`expiry`] decides when a leader expires keys, [`cut`] is its part in a cut, and
//! [`backup_cut`] in a backup.
//!
//! A replica that has lost its state takes a confirmed checkpoint. If too few replicas have a state to confirm one, the
//! replica waits five seconds, and then takes the checkpoint on which all of them agree.

mod backup_cut;
pub(crate) mod consensus;
pub(crate) mod cut;
mod events;
mod expiry;
pub(crate) mod machine;
pub(crate) mod quiescence;
pub(crate) mod requests;

mod status;

pub use self::status::{Role, ShardStatus};
use self::{
    consensus::{BadLog, Consensus},
    machine::{Fault, Machine},
    requests::Requests,
};
use crate::{
    membership::planner::ShardSize,
    model::{
        command::{Command, Transaction},
        error::Error,
        types::{BatchNumber, NodeId, ShardId},
    },
    state::record::StateHeader,
    storage::{
        disk::Lookup,
        log::record::{Boundary, RecoveredShard},
    },
    turn::{
        Context,
        fetch::{Fetch, FetchPurpose},
        io::{Durability, Notice, Request},
        message::RaftMessage,
        settings::Settings,
    },
};

/// Passes over a replica in one turn. Work that is left after them waits for the next turn.
const PASSES_MAX: usize = 8;

/// A replica of one shard.
pub(crate) struct Replica {
    consensus: Consensus,
    machine: Machine,
    requests: Requests,
    expiry_search: expiry::ExpirySearch,
    cut: Option<Box<cut::LeaderCut>>,
    backup: Option<Box<backup_cut::LeaderBackup>>,
    /// The size of the newest checkpoint.
    size: ShardSize,
}

/// All that a replica needs to start.
pub(crate) struct ReplicaInit {
    pub(crate) shard: ShardId,
    pub(crate) recovered: RecoveredShard,
    /// The newest checkpoint's place and the configuration there, if one is readable.
    pub(crate) checkpoint: Option<Boundary>,
    pub(crate) initial: Option<StateHeader>,
    pub(crate) seed: u64,
}

impl Replica {
    /// Begins from the log and the newest checkpoint.
    ///
    /// # Errors
    /// If the log has lost what it once held: then nothing may be answered on its strength.
    pub(crate) fn open(opening: ReplicaInit, settings: &Settings) -> Result<Self, BadLog> {
        let ReplicaInit { shard, recovered, checkpoint, initial, seed } = opening;
        let id = recovered.replica;
        let install = recovered.install.clone();
        Ok(Self {
            consensus: Consensus::open(shard, recovered, checkpoint, seed, settings)?,
            machine: Machine::new(shard, id, seed, initial, install),
            requests: Requests::new(shard, id),
            expiry_search: expiry::ExpirySearch::default(),
            cut: None,
            backup: None,
            size: ShardSize::default(),
        })
    }
}

/// A turn.
impl Replica {
    /// Takes a request; it is answered now, or later, exactly once.
    pub(crate) fn request(&mut self, request: Request, default: Durability, cx: &mut Context<'_>) {
        let admitted = self.requests.admit(request, default, &mut self.consensus, &self.machine, cx);
        self.handle_if_failed(admitted, cx);
    }

    /// Checks that this replica would take a transaction as its primary shard.
    pub(crate) fn check_transaction(&self, transaction: &Transaction, cx: &Context<'_>) -> Result<(), Error> {
        requests::backups::check_open(&self.machine)?;
        self.requests.check_transaction(transaction, None, &self.consensus, &self.machine, cx)
    }

    /// Queues a command of the node's own, unless too many wait or it would disturb a backup. No request waits for it.
    pub(crate) fn queue_internal(&mut self, command: Command) -> bool {
        !(self.backup.is_some() && command.is_mark()) && self.requests.queue_internal(command)
    }

    /// Takes a message of the group from another node.
    pub(crate) fn step(&mut self, from: NodeId, message: &RaftMessage, cx: &mut Context<'_>) {
        if self.machine.is_quarantined() {
            return;
        }
        let is_log_full = self.machine.is_log_full(&self.consensus, cx);
        let stepped = self.consensus.step(from, message, is_log_full, cx);
        self.handle_if_failed(stepped.map_err(Fault::BadLog), cx);
    }

    /// One tick of the logical clock.
    pub(crate) fn tick(&mut self, cx: &mut Context<'_>) {
        if self.machine.is_quarantined() {
            return;
        }

        // Expiry comes before raft's tick, which may begin a hand-over and needs the shard's present time for it.
        self.expire_keys(cx);
        self.consensus.tick(self.machine.applied(), self.requests.was_confirmed_current(), cx);

        // A shrink waits while the state of a voter is in doubt. Only newer reports can end that doubt.
        let machine = &self.machine;
        if self.consensus.advance_plan(machine.applied().is_some(), |voter| machine.is_suspect(voter), cx) {
            self.machine.marks.request_reports(&self.consensus, cx);
        }

        self.requests.tick(&self.consensus, &self.machine, cx);
        self.machine.tick_transfer(&self.consensus, cx);
    }

    fn expire_keys(&mut self, cx: &mut Context<'_>) {
        self.machine.tick_clock(&self.consensus, cx);
        self.queue_due(cx);
        let time = expiry::keeps_time(&self.consensus, &self.machine).then(|| self.machine.time(cx));
        self.consensus.set_time_at_transfer(time);
    }

    fn queue_due(&mut self, cx: &mut Context<'_>) {
        let queued =
            expiry::queue_due(&mut self.expiry_search, &mut self.requests, &self.consensus, &mut self.machine, cx);
        self.handle_if_failed(queued, cx);
    }

    /// A fetch has ended: the work that waited for it goes on.
    pub(crate) fn fetched(&mut self, fetch: &Fetch, cx: &mut Context<'_>) {
        match (fetch.purpose, &fetch.lookup) {
            (FetchPurpose::Read(number), _) => self.requests.fetched(number),
            (FetchPurpose::Apply, Lookup::Key(key)) => self.machine.fetched(key),
            (FetchPurpose::Apply, Lookup::Span(_)) => unreachable!("entries look up single keys"),
            (FetchPurpose::Expiry, _) => {
                self.expiry_search.is_fetching = false;
                self.queue_due(cx);
            }
        }
    }

    /// Proposes, syncs, applies and answers until nothing is left, or the turn may do no more. Gives raft's messages
    /// with snapshots that other replicas need.
    pub(crate) fn advance(&mut self, cx: &mut Context<'_>) -> Vec<RaftMessage> {
        let mut unsent = Vec::new();
        // An entry that is applied may free a round or end a hand-over, so that a second pass finds more to do.
        for _ in 0..PASSES_MAX {
            self.unblock(cx);
            self.propose(cx);
            self.take_readies(&mut unsent, cx);

            // The role is checked before anything is applied: a deposed leader must not take the outcomes of another
            // leader's entry for its own.
            self.observe_role(cx);
            self.apply_and_answer(cx);

            // raft starts a hand-over only when all proposed writes are answered. A leader that is deposed sooner could
            // only call their outcome unknown.
            if self.consensus.has_successor() && self.requests.first_awaited().is_none() {
                self.consensus.start_raft_transfer();
            }

            if self.expiry_search.is_urgent && self.requests.admits_expiry(&self.consensus, &self.machine, cx) {
                // A full expiry has left keys that are due. With one expiry a tick, the shard could fall behind for
                // good.
                point!(ExpiryContinued);
                self.queue_due(cx);
                self.propose(cx);
            }
            if self.backup.is_some() {
                self.advance_backup(cx);
                // The backup may have ended, and its hold with it.
                self.propose(cx);
            }

            let can_continue = self.requests.can_begin_round(&self.consensus)
                || self.requests.can_unblock(&self.machine)
                || self.requests.has_message_for_watches(&self.consensus);
            if !self.consensus.has_ready() && !can_continue {
                break;
            }
        }
        unsent
    }

    /// Lets the requests go on whose locks are gone.
    #[inline]
    fn unblock(&mut self, cx: &mut Context<'_>) {
        if self.requests.can_unblock(&self.machine) {
            let answered = self.requests.unblock(&self.consensus, &self.machine, cx);
            self.handle_if_failed(answered, cx);
        }
    }

    /// Proposes all commands that were queued, unless they are held, and seeks a proof for all reads that wait.
    fn propose(&mut self, cx: &mut Context<'_>) {
        if !self.machine.is_quarantined() {
            let is_held = (self.cut.is_some() && self.hold_or_lapse(cx))
                || self.backup.as_ref().is_some_and(|backup| backup.holds_writes());
            self.requests.propose(is_held, &mut self.consensus, &self.machine, cx);
        }
    }

    /// Takes Readies until there is none. Messages with snapshots are added to `unsent`: the node sends the files
    /// first.
    fn take_readies(&mut self, unsent: &mut Vec<RaftMessage>, cx: &mut Context<'_>) {
        while self.consensus.has_ready() {
            if let Some(install) = self.consensus.take_ready(cx, unsent) {
                // The snapshot has replaced the log, so the old state can't go on, and the proofs of its age are void.
                self.machine.begin_install(install, &mut self.consensus);
                self.requests.state_lost();
            }
            // A Ready without records need not wait for a sync, unless an earlier one does.
            self.release(None, unsent, cx);
        }
        // raft ignores a snapshot that the log has overtaken, and says nothing of it.
        if self.consensus.forget_refused_snapshot() {
            self.machine.receiver.snapshot_refused(cx);
        }
    }

    /// The log has synced all blocks up to this one. Gives raft's messages with snapshots that other replicas need.
    pub(crate) fn synced(&mut self, batch: BatchNumber, cx: &mut Context<'_>) -> Vec<RaftMessage> {
        let mut unsent = Vec::new();
        self.release(Some(batch), &mut unsent, cx);
        unsent
    }

    /// Lets go of the Readies whose blocks are synced.
    fn release(&mut self, synced: Option<BatchNumber>, unsent: &mut Vec<RaftMessage>, cx: &mut Context<'_>) {
        while let Some(released) = self.consensus.release(synced, cx, unsent) {
            if released.is_install {
                self.machine.install_synced(&self.consensus, cx);
            }
        }
    }

    /// Tells requests and the node if role, term or leader have changed.
    fn observe_role(&mut self, cx: &mut Context<'_>) {
        let Some(change) = self.consensus.observe() else { return };
        point!(LeaderUnverified if change.leads && self.state().is_none());
        self.requests.role_changed(change, &self.consensus, cx);
        let shard = self.shard();
        let term = self.consensus.term();
        let leader = self.leader();
        cx.notice(Notice::Role { shard, leads: change.leads, term, leader });
    }

    /// Applies committed entries and answers the requests that waited for them.
    fn apply_and_answer(&mut self, cx: &mut Context<'_>) {
        // A state in dispute may be wrong, so the waiting requests are refused before it gives them any outcome.
        // Entries are applied all the same, since a later mark may end the dispute.
        if self.machine.is_disputed() {
            self.requests.refuse_all(&self.machine, cx);
        }
        if Machine::may_apply(cx) {
            let applied = self.apply(cx);
            if applied.is_err() {
                return self.handle_if_failed(applied, cx);
            }
        }

        // Reads come after the entries, since those may have brought the state up to the index that a read waits for.
        self.requests.settle_probe(&self.machine);
        if !self.machine.is_disputed() {
            let answered = self.requests.answer_waiting(&self.consensus, &self.machine, cx);
            self.handle_if_failed(answered, cx);
            let answered = self.requests.answer_ranges(&self.consensus, &mut self.machine, cx);
            self.handle_if_failed(answered, cx);
        }
    }

    fn apply(&mut self, cx: &mut Context<'_>) -> Result<(), Fault> {
        let mut is_first = true;
        let awaited = self.requests.first_awaited();
        while let Some(applied) = self.machine.apply_next(is_first, awaited, &self.consensus, cx)? {
            is_first = false;

            let index = applied.index;
            let is_mark = applied.commands.iter().any(Command::is_mark);

            // The answer may read the records that were gathered for the entry, so they are dropped only afterwards.
            let answered = self.requests.answer_applied(applied, &self.consensus, &self.machine, cx);
            self.machine.end_entry();

            // The state must freeze before the next entry is applied, so that all replicas compare the same index.
            if is_mark {
                self.machine.checkpoint_at_mark(index, &self.consensus, cx);
                self.mark_applied(cx);
            }
            if self.cut.is_some() {
                self.pin_if_at_cut(cx);
            }
            answered?;
        }
        Ok(())
    }

    /// Whether only the bounds of this turn have kept entries from being applied, or scans from being answered.
    pub(crate) fn has_more_work(&self, cx: &Context<'_>) -> bool {
        self.machine.has_more_to_apply(&self.consensus, cx) || self.requests.has_ranges_to_read(&self.machine)
    }

    /// At the end of a turn that has touched the replica: begins a checkpoint if one is due, or has a mark proposed.
    pub(crate) fn checkpoint_if_due(&mut self, cx: &mut Context<'_>) {
        if self.machine.checkpoint_if_due(&self.consensus, cx) {
            self.requests.queue_internal(Command::Mark);
        }
    }

    /// The same at the end of a turn with a tick, which also counts for the timers of checkpoints and marks.
    pub(crate) fn tick_checkpoints(&mut self, cx: &mut Context<'_>) {
        self.machine.tick_checkpoints(&self.consensus, cx);
        self.checkpoint_if_due(cx);
        self.machine.retained.release_caught_up(self.machine.applied(), &self.consensus, cx);
    }
}

/// Faults.
impl Replica {
    fn handle_if_failed<E: Into<Fault>>(&mut self, result: Result<(), E>, cx: &mut Context<'_>) {
        if let Err(fault) = result {
            self.handle_fault(fault.into(), cx);
        }
    }

    /// The replica can't go on with its state, or with its log.
    fn handle_fault(&mut self, fault: Fault, cx: &mut Context<'_>) {
        match fault {
            // The state comes back from this node's own files, so requests may go on waiting for it.
            Fault::Distrusted(reason) => self.reload(reason, cx),
            // In the next two cases the state must come from a peer. That may take long, so callers are sent elsewhere.
            Fault::NoCheckpoint(reason) => {
                self.machine.await_peer_state(reason, cx);
                self.requests.refuse_all(&self.machine, cx);
            }
            Fault::Outvoted => {
                self.machine.discard(&mut self.consensus);
                self.requests.state_lost();
                self.requests.refuse_all(&self.machine, cx);
                self.machine.delete_files(cx);
            }
            Fault::BadLog(reason) => self.quarantine(reason, cx),
        }
        assert!(self.state().is_none(), "a replica serves nothing from a state with a fault");
    }

    /// The state can't be trusted any more: it is loaded again, and the log applied to it.
    pub(crate) fn reload(&mut self, reason: String, cx: &mut Context<'_>) {
        if !self.machine.is_quarantined() {
            self.machine.reload(reason, &mut self.consensus, cx);
            self.requests.state_lost();
        }
    }

    /// The replica was removed from its group: it answers all that waits, and takes part in nothing any more.
    pub(crate) fn retire(&mut self, cx: &mut Context<'_>) {
        self.machine.retire();
        self.end_backup("the replica has moved", cx);
        self.end_cut(cx);
        self.consensus.take_out_of_service();
        self.requests.abandon_proposals(&self.consensus, cx);
        self.requests.refuse_all(&self.machine, cx);
    }

    /// Takes the replica out of service: it answers no request and acknowledges no entry until the node is started
    /// again.
    pub(crate) fn quarantine(&mut self, reason: &str, cx: &mut Context<'_>) {
        if self.machine.is_quarantined() {
            return;
        }
        self.machine.quarantine(reason);
        self.consensus.take_out_of_service();
        self.requests.abandon_proposals(&self.consensus, cx);
        self.requests.refuse_all(&self.machine, cx);
        cx.notice(Notice::Quarantined { shard: self.shard(), reason: reason.to_owned() });
    }
}
