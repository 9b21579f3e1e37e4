//! A replica of one shard, which consists of the [`consensus`] module, the state [`machine`], and the pending
//! [`requests`].
//!
//! Each of the three components owns its own state, and [`Replica`] determines the order in which they run. For
//! example, a put goes through these steps in the event loop ([`Replica::advance`]):
//!
//! 1. *admit*: the request is validated and its command is queued ([`Requests::admit`]).
//! 2. *propose*: all queued commands are proposed as Raft entries, and a single ReadIndex round is started for all
//!    reads ([`Requests::propose`]).
//! 3. *sync*: raft's `Ready`s are drained. A leader's messages are sent immediately, and everything else waits until
//!    the WAL block with the `Ready`'s records is synced ([`Consensus::take_ready`], [`Consensus::release`]).
//! 4. *apply*: committed entries are applied to the state ([`Machine::apply_next`]).
//! 5. *answer*: the command's outcome is returned to the client ([`Requests::answer_applied`]).
//!
//! A [`Fault`] in the state affects all three components, and is handled only in [`Replica::handle_fault`].
//!
//! This file implements the replica's work in an event loop turn. [`events`] handles its other inputs, [`status`] has
//! its accessors, and [`quiescence`] suspends it while it is idle. [`expiry`] decides when a leader expires keys.
//! [`cut`] implements the replica's part in a consistent cut across shards, and [`backup_cut`] its part in a backup.
//!
//! A replica that has lost its state fetches a confirmed checkpoint. If too few replicas still have a state to confirm
//! one, the replica waits five seconds, and then accepts the checkpoint that all of those replicas agree on.

mod backup_cut;
pub(crate) mod consensus;
pub(crate) mod cut;
mod events;
mod expiry;
pub(crate) mod machine;
pub(crate) mod quiescence;
pub(crate) mod requests;
mod retention;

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

/// Maximum number of processing passes over a replica in one event loop turn. Any remaining work is deferred to the
/// next turn.
const PASSES_MAX: usize = 8;

/// A replica of one shard: its Raft instance, its state machine and its pending requests.
pub(crate) struct Replica {
    consensus: Consensus,
    machine: Machine,
    requests: Requests,
    expiry_search: expiry::ExpirySearch,
    cut: Option<Box<cut::LeaderCut>>,
    backup: Option<Box<backup_cut::LeaderBackup>>,
    /// The shard's size, as of the newest checkpoint.
    size: ShardSize,
}

/// The recovered state and parameters needed to open a replica.
pub(crate) struct ReplicaInit {
    pub(crate) shard: ShardId,
    pub(crate) recovered: RecoveredShard,
    /// The log position of the newest checkpoint and the Raft configuration at that position, or `None` if no
    /// checkpoint is readable.
    pub(crate) checkpoint: Option<Boundary>,
    pub(crate) initial: Option<StateHeader>,
    pub(crate) seed: u64,
}

impl Replica {
    /// Opens a replica from its recovered Raft log and its newest checkpoint.
    ///
    /// # Errors
    /// Fails if the log has lost data that it previously contained. Such a log must not be used to respond to anything.
    pub(crate) fn open(init: ReplicaInit, settings: &Settings) -> Result<Self, BadLog> {
        let ReplicaInit { shard, recovered, checkpoint, initial, seed } = init;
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

/// The main processing steps that a replica runs in each iteration of the event loop.
impl Replica {
    /// Handles a request. The request receives exactly one response, either immediately or later.
    pub(crate) fn request(&mut self, request: Request, default: Durability, cx: &mut Context<'_>) {
        let admitted = self.requests.admit(request, default, &mut self.consensus, &self.machine, cx);
        self.handle_if_failed(admitted, cx);
    }

    /// Checks that this replica could accept `transaction` as its primary shard, the shard that makes the commit
    /// decision in two-phase commit.
    pub(crate) fn check_transaction(&self, transaction: &Transaction, cx: &Context<'_>) -> Result<(), Error> {
        requests::backups::check_open(&self.machine)?;
        self.requests.check_transaction(transaction, &self.consensus, &self.machine, cx)
    }

    /// Queues a command that the node itself issued, with no client waiting for the result. Returns false if too many
    /// commands are pending, or if the command would interfere with a backup.
    pub(crate) fn queue_internal(&mut self, command: Command) -> bool {
        !(self.backup.is_some() && command.is_mark()) && self.requests.queue_internal(command)
    }

    /// Handles a Raft message from another node.
    pub(crate) fn step(&mut self, from: NodeId, message: &RaftMessage, cx: &mut Context<'_>) {
        if self.machine.is_quarantined() {
            return;
        }
        let is_log_full = self.machine.is_log_full(&self.consensus, cx);
        let stepped = self.consensus.step(from, message, is_log_full, cx);
        self.handle_if_failed(stepped.map_err(Fault::BadLog), cx);
    }

    /// Advances the replica's logical clock by one tick.
    pub(crate) fn tick(&mut self, cx: &mut Context<'_>) {
        if self.machine.is_quarantined() {
            return;
        }

        // Run expiry before raft's tick, which may start a leadership transfer and needs the shard's current time for
        // it.
        self.expire_keys(cx);
        self.consensus.tick(self.machine.applied(), self.requests.was_confirmed_current(), cx);

        // Shrinking the group is postponed while any voter's state is suspect. Only newer checkpoint reports can clear
        // the suspicion.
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

    /// Resumes the work that was waiting for a disk fetch, now that the fetch has completed.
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

    /// Proposes, syncs and applies entries and responds to requests, until no work is left or the limits for this event
    /// loop turn are reached. Returns the Raft snapshot messages that must be sent to other replicas.
    pub(crate) fn advance(&mut self, cx: &mut Context<'_>) -> Vec<RaftMessage> {
        let mut unsent = Vec::new();
        // Applying an entry may unblock a ReadIndex round or complete a leadership transfer, which creates work for
        // another pass.
        for _ in 0..PASSES_MAX {
            self.unblock(cx);
            self.propose(cx);
            self.take_readies(&mut unsent, cx);

            // Check for a role change before applying anything. A deposed leader must not mistake the outcomes of
            // another leader's entry for those of its own proposals.
            self.observe_role(cx);
            self.apply_and_answer(cx);

            // Only start raft's leadership transfer once all proposed writes have a response. A leader that stepped
            // down earlier could only report their outcome as unknown.
            if self.consensus.has_successor() && self.requests.first_unapplied_proposal().is_none() {
                self.consensus.start_raft_transfer();
            }

            if self.expiry_search.is_urgent && self.requests.admits_expiry(&self.consensus, &self.machine, cx) {
                // The last expiry batch was full, and more keys are due. With only one batch per tick, the shard might
                // never catch up.
                point!(ExpiryContinued);
                self.queue_due(cx);
                self.propose(cx);
            }
            if self.backup.is_some() {
                self.advance_backup(cx);
                // The backup may have finished and stopped holding back writes.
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

    /// Resumes the requests that were blocked on transaction locks that have since been released.
    #[inline]
    fn unblock(&mut self, cx: &mut Context<'_>) {
        if self.requests.can_unblock(&self.machine) {
            let answered = self.requests.unblock(&self.consensus, &self.machine, cx);
            self.handle_if_failed(answered, cx);
        }
    }

    /// Proposes all queued commands, unless writes are paused for a read snapshot or a backup. Also starts a ReadIndex
    /// confirmation for all waiting reads.
    fn propose(&mut self, cx: &mut Context<'_>) {
        if !self.machine.is_quarantined() {
            let is_held = self.cut.is_some() && self.check_write_hold(cx);
            self.requests.propose(is_held, &mut self.consensus, &self.machine, cx);
        }
    }

    /// Drains raft's `Ready`s. Snapshot messages are appended to `unsent` instead of being sent, because the node must
    /// transfer the snapshot's files first.
    fn take_readies(&mut self, unsent: &mut Vec<RaftMessage>, cx: &mut Context<'_>) {
        while self.consensus.has_ready() {
            if let Some(install) = self.consensus.take_ready(cx, unsent) {
                // The snapshot replaced the log, so the old state can't be used any more, and earlier confirmations of
                // its freshness no longer hold.
                self.machine.begin_install(install, &mut self.consensus);
                self.requests.state_lost();
            }
            // A `Ready` without WAL records doesn't need to wait for a sync, unless an earlier `Ready` is still
            // waiting.
            self.release(None, unsent, cx);
        }
        // raft silently ignores a snapshot that the log has already caught up with.
        if self.consensus.discard_rejected_snapshot() {
            self.machine.receiver.snapshot_refused(cx);
        }
    }

    /// Notifies the replica that the WAL is synced up to and including `batch`. Returns the Raft snapshot messages that
    /// must be sent to other replicas.
    pub(crate) fn synced(&mut self, batch: BatchNumber, cx: &mut Context<'_>) -> Vec<RaftMessage> {
        let mut unsent = Vec::new();
        self.release(Some(batch), &mut unsent, cx);
        unsent
    }

    /// Completes the `Ready`s whose WAL blocks are synced.
    fn release(&mut self, synced: Option<BatchNumber>, unsent: &mut Vec<RaftMessage>, cx: &mut Context<'_>) {
        while let Some(released) = self.consensus.release(synced, cx, unsent) {
            if released.is_install {
                self.machine.install_synced(&self.consensus, cx);
            }
        }
    }

    /// Notifies the pending requests and the node if the replica's role, term or leader changed.
    fn observe_role(&mut self, cx: &mut Context<'_>) {
        let Some(change) = self.consensus.observe() else { return };
        point!(LeaderUnverified if change.leads && self.state().is_none());
        self.requests.role_changed(change, &self.consensus, cx);
        let shard = self.shard();
        let term = self.consensus.term();
        let leader = self.leader();
        cx.notice(Notice::Role { shard, leads: change.leads, term, leader });
    }

    /// Applies committed entries, and responds to the requests that were waiting for them.
    fn apply_and_answer(&mut self, cx: &mut Context<'_>) {
        // A disputed state may be wrong, so reject the pending requests before they get any outcome from it. Entries
        // are still applied, because a later checkpoint mark may resolve the dispute.
        if self.machine.is_disputed() {
            self.requests.refuse_all(&self.machine, cx);
        }
        if Machine::may_apply(cx) {
            let applied = self.apply(cx);
            if applied.is_err() {
                return self.handle_if_failed(applied, cx);
            }
        }

        // Serve reads after applying entries, which may have advanced the state to the index that a read is waiting
        // for.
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
        let awaited = self.requests.first_unapplied_proposal();
        while let Some(applied) = self.machine.apply_next(is_first, awaited, &self.consensus, cx)? {
            is_first = false;

            let index = applied.index;
            let is_mark = applied.commands.iter().any(Command::is_mark);

            // The response may read the records that were prefetched for the entry, so only drop them afterwards.
            let answered = self.requests.answer_applied(applied, &self.consensus, &self.machine, cx);
            self.machine.end_entry();

            // Freeze the state before applying the next entry, so that all replicas compare checkpoints at the same
            // index.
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

    /// Returns whether any entries to apply or scans to serve were deferred only because this event loop turn ran out
    /// of budget.
    pub(crate) fn has_more_work(&self, cx: &Context<'_>) -> bool {
        self.machine.has_more_to_apply(&self.consensus, cx) || self.requests.has_ranges_to_read(&self.machine)
    }

    /// If a checkpoint is due, either starts it directly or queues a mark, the log entry that makes all replicas take a
    /// checkpoint. Called at the end of each event loop turn in which the replica was active.
    pub(crate) fn checkpoint_if_due(&mut self, cx: &mut Context<'_>) {
        if self.machine.checkpoint_if_due(&self.consensus, cx) {
            self.requests.queue_internal(Command::Mark);
        }
    }

    /// Advances the checkpoint timers, and then calls [`Self::checkpoint_if_due`]. Called at the end of each event loop
    /// turn that includes a tick.
    pub(crate) fn tick_checkpoints(&mut self, cx: &mut Context<'_>) {
        self.machine.tick_checkpoints(&self.consensus, cx);
        self.checkpoint_if_due(cx);
        self.machine.retained.release_caught_up(self.machine.applied(), &self.consensus, cx);
    }
}

/// Fault handling.
impl Replica {
    fn handle_if_failed<E: Into<Fault>>(&mut self, result: Result<(), E>, cx: &mut Context<'_>) {
        if let Err(fault) = result {
            self.handle_fault(fault.into(), cx);
        }
    }

    /// Handles a fault that made the replica's state or Raft log unusable.
    fn handle_fault(&mut self, fault: Fault, cx: &mut Context<'_>) {
        match fault {
            // The state is reloaded from local files, so requests can keep waiting for it.
            Fault::Distrusted(reason) => self.reload(reason, cx),
            // In the next two cases the state must be fetched from a peer. That can be slow, so reject pending requests
            // and let clients try another replica.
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

    /// Discards a state that can no longer be trusted, reloads it from the checkpoint, and replays the Raft log on top
    /// of it.
    pub(crate) fn reload(&mut self, reason: String, cx: &mut Context<'_>) {
        if !self.machine.is_quarantined() {
            self.machine.reload(reason, &mut self.consensus, cx);
            self.requests.state_lost();
        }
    }

    /// Shuts the replica down after it was removed from its Raft group. Fails all pending requests, and stops
    /// participating in the group.
    pub(crate) fn retire(&mut self, cx: &mut Context<'_>) {
        self.machine.retire();
        self.end_backup("the replica has moved", cx);
        self.end_cut(cx);
        self.consensus.take_out_of_service();
        self.requests.abandon_proposals(&self.consensus, cx);
        self.requests.refuse_all(&self.machine, cx);
    }

    /// Takes the replica out of service. It serves no requests and acknowledges no entries until the node restarts.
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
