//! Request admission. Each request is either rejected immediately, with a reason, or queued.

use super::{
    DurableWait, Requests,
    answers::too_many_answers,
    backups::check_for_client,
    proposals::{CommandWaiter, QueuedCommand, check_async},
    reads::{Read, Target, Waiter},
    refusals::{NEXT_COMMIT_RETRY_MS, check_extended, check_leading, check_row, not_leading, not_serving},
};
use crate::{
    membership::planner::is_reordering_only,
    model::{
        command::{Action, ClusterCommand, Command, Condition, Transaction, Write, two_phase::Step},
        error::{Error, ErrorKind, RETRY_SOON_MS},
        level::Level,
        shard_map::CheckedMap,
        transaction::TRANSACTION_BYTES_MAX,
        types::{Key, LogTime, META_SHARD, NodeId},
    },
    replica::{
        consensus::Consensus,
        machine::{Machine, Phase},
    },
    state::{DueKeys, Tree},
    storage::disk::StoreError,
    turn::{
        Context, ShardPressure, WriteKind,
        io::{Answer, Consistency, Durability, KeyRead, Operation, Request},
    },
};

/// A node stops queueing its own internal commands for a shard once this many commands are pending there, and retries
/// later.
///
/// Without this limit, internal commands would pile up while a leader has no quorum. The leader keeps reissuing its
/// maintenance commands until they are applied, and every node keeps reporting its address to the meta shard.
///
/// Outside the meta shard, only maintenance commands count towards the limit, and each counts double.
pub const INTERNAL_COMMANDS_MAX: usize = 16;

impl Requests {
    /// Validates and queues a request. The request receives exactly one response, either immediately or later.
    ///
    /// # Errors
    /// Fails if the key index fails while serving a read that needs no leadership confirmation. The read still receives
    /// a response.
    pub(crate) fn admit(
        &mut self,
        request: Request,
        default: Durability,
        consensus: &mut Consensus,
        machine: &Machine,
        cx: &mut Context<'_>,
    ) -> Result<(), StoreError> {
        if let Err(error) = self.check(&request, default, consensus, machine, cx) {
            cx.reply(request.id, Err(error));
            return Ok(());
        }
        if returns_values(&request.operation) && !self.reserve_answer(&request, machine, cx)? {
            return Ok(());
        }

        let Request { id, deadline, operation, .. } = request;
        debug_assert!(
            !machine.is_quarantined() || matches!(operation, Operation::TransferLeader { .. }),
            "no request waits for a replica that is out of service"
        );
        let waiting = CommandWaiter { request: id, deadline, answered: false };
        let read = |target, consistency| Read::new(id, target, consistency, deadline);

        match operation {
            Operation::Get { key, consistency } => {
                return self.queue_read(read(Target::Key(key, KeyRead::Entry), consistency), consensus, machine, cx);
            }
            Operation::GetTtl { key, consistency } => {
                return self.queue_read(read(Target::Key(key, KeyRead::Ttl), consistency), consensus, machine, cx);
            }
            Operation::Page { request, consistency } => {
                return self.queue_read(read(Target::Page(request), consistency), consensus, machine, cx);
            }
            // A watch without a resume position starts at the state's revision, so the state must be up to date.
            Operation::Changes(request) if request.after.is_none() => {
                return self.queue_read(
                    read(Target::Changes(request), Consistency::Linearizable),
                    consensus,
                    machine,
                    cx,
                );
            }
            // A watch with a resume position needs no leadership confirmation. Any replica can return the changes that
            // it has applied since that position.
            Operation::Changes(request) => {
                self.ranges.queue_changes(read(Target::Changes(request), Consistency::Stale), cx)
            }

            Operation::Transact(transaction) => {
                let command = Command::Transact(transaction);
                self.proposals.queue(QueuedCommand { waiting, command, durability: Durability::Sync });
            }
            Operation::AwaitMessages(wait) => self.topic_waits.queue(id, deadline, *wait, cx),
            Operation::Step(step) => self.blocked.admit_step(waiting, step, machine, &mut self.proposals, cx),
            Operation::Write { write, durability } => {
                let durability = durability_of(&write, durability, default);
                self.proposals.queue(QueuedCommand { waiting, command: Command::Write(write), durability });
            }
            Operation::OpenSession(user, _) => {
                let command = Command::OpenSession(user);
                self.proposals.queue(QueuedCommand { waiting, command, durability: Durability::Sync });
            }
            Operation::ChangeCluster(command) => {
                let command = Command::Cluster(Box::new(persist_leader_choice(*command, cx.map)));
                self.proposals.queue(QueuedCommand { waiting, command, durability: Durability::Sync });
            }

            Operation::Backup(request) => {
                let queued = self.queue_backup(waiting, *request, consensus, machine, cx);
                queued.unwrap_or_else(|error| cx.reply(id, Err(error)));
            }
            Operation::Snapshot(_) => unreachable!("the node takes the requests of snapshots"),
            Operation::WaitDurable { token } => {
                // The write's outcome may already be known, and there may be no later entry to trigger another check.
                self.durable_waits.push(DurableWait { request: id, token, deadline });
                if let Some(state) = machine.state() {
                    self.answer_durable_waits(state, cx);
                }

                let is_undecided = self.durable_waits.last().is_some_and(|wait| wait.request == id);
                point!(TokenWaited if is_undecided);
                // Mark the follower as watched, because otherwise it would not learn of the commit until the next
                // heartbeat.
                if is_undecided && !consensus.leads() {
                    self.ranges.watches.record_request();
                }
            }
            Operation::TransferLeader { to } => {
                let result = self.transfer_leadership(to, consensus, cx);
                cx.reply(id, result);
            }
        }
        Ok(())
    }

    fn check(
        &self,
        request: &Request,
        default: Durability,
        consensus: &Consensus,
        machine: &Machine,
        cx: &Context<'_>,
    ) -> Result<(), Error> {
        if self.len() >= cx.settings.waiting_requests_max {
            point!(TooManyWaited);
            return Err(Error::overloaded("too many requests are waiting for this shard", RETRY_SOON_MS));
        }
        if matches!(request.operation, Operation::Page { .. } | Operation::Changes(_))
            && self.ranges.len() >= cx.settings.waiting_requests_max
        {
            return Err(Error::overloaded("too many scans and watches are waiting for this shard", RETRY_SOON_MS));
        }
        if request.deadline <= cx.now {
            point!(CameTooLate);
            return Err(Error::not_applied(ErrorKind::Timeout, "the deadline passed before the request was processed"));
        }

        check_for_client(&request.operation, machine)?;
        match &request.operation {
            // A leader without a usable state must still be able to transfer leadership.
            Operation::TransferLeader { .. } => Ok(()),
            Operation::Backup(_) | Operation::Snapshot(_) => check_leading(consensus, machine, cx),
            Operation::Get { consistency: Consistency::Linearizable, .. }
            | Operation::GetTtl { consistency: Consistency::Linearizable, .. }
            | Operation::Page { consistency: Consistency::Linearizable, .. } => check_leading(consensus, machine, cx),
            Operation::Changes(request) if request.after.is_none() => check_leading(consensus, machine, cx),
            Operation::Changes(_) if machine.state().is_none() => Err(not_serving(machine)),
            Operation::Transact(transaction) => self.check_transaction(transaction, consensus, machine, cx),
            Operation::AwaitMessages(wait) => self.topic_waits.check(wait, consensus, machine, cx),
            Operation::Step(step) => self.check_step(step, consensus, machine, cx),
            Operation::WaitDurable { token } if token.shard != self.shard => {
                Err(Error::invalid(format!("the token belongs to shard {}, not to shard {}", token.shard, self.shard)))
            }
            Operation::Get { .. }
            | Operation::GetTtl { .. }
            | Operation::Page { .. }
            | Operation::Changes(_)
            | Operation::WaitDurable { .. } => {
                // A state that is being loaded and verified will be available soon. In these phases, however, the
                // replica may be unavailable for a long time.
                let is_unavailable =
                    matches!(machine.phase(), Phase::Quarantined(_) | Phase::Removed | Phase::Stateless);
                if is_unavailable || machine.is_disputed() { Err(not_serving(machine)) } else { Ok(()) }
            }

            Operation::Write { write, durability } => {
                let durability = durability_of(write, *durability, default);
                self.check_write(write, durability, consensus, machine, cx)
            }
            Operation::OpenSession(_, key) => self.check_open_session(key.as_ref(), consensus, machine, cx),
            Operation::ChangeCluster(command) => {
                check_leading(consensus, machine, cx)?;
                check_extended(machine, command.level(), false, consensus)?;
                self.check_capacity(WriteKind::Essential, consensus, machine, cx)
            }
        }
    }

    /// Reserves memory for the values that a write or transaction will return, estimated from their current sizes. Each
    /// event loop turn has a budget for response bytes. If that is exhausted, rejects the request and returns false.
    ///
    /// This must be checked when the request is admitted. Once a write is applied it must get its response, no matter
    /// how far behind the client is in reading responses.
    ///
    /// # Errors
    /// Fails if the key index fails. The request still receives a response.
    #[inline(never)]
    fn reserve_answer(&self, request: &Request, machine: &Machine, cx: &mut Context<'_>) -> Result<bool, StoreError> {
        let (keys, state) = match (&request.operation, machine.state()) {
            _ if !cx.budget.may_answer() => {
                cx.reply(request.id, Err(too_many_answers()));
                return Ok(false);
            }
            (Operation::Write { write, .. }, Some(state)) => (std::slice::from_ref(&write.key), state),
            (Operation::Transact(transaction), Some(state)) => (&transaction.reads[..], state),
            _ => return Ok(true),
        };

        // The size is only an estimate, since the values may change before the command is applied. So don't fetch the
        // record on a cache miss, and use the size known to the index instead.
        let mut bytes = 0;
        for key in keys {
            let found = Tree::attempt(cx.store, self.replica, false, |tree| state.get(tree, key));
            bytes += match found.inspect_err(|_| cx.reply(request.id, Err(not_serving(machine))))? {
                Ok(entry) => entry.map_or(0, |entry| entry.value.as_bytes().len()),
                Err(miss) => miss.record_bytes,
            };

            // A transaction that reads more than this is rejected as too large, and returns no values.
            if bytes > TRANSACTION_BYTES_MAX {
                break;
            }
        }
        cx.budget.take_answer_bytes(bytes);
        Ok(true)
    }

    /// Queues a command that the node itself issued, with no client waiting for the result. Returns false if too many
    /// commands are pending.
    pub(crate) fn queue_internal(&mut self, command: Command) -> bool {
        // In the meta shard, all pending commands count towards the limit. In other shards only maintenance commands
        // count, so that heavy client load can't block a split or a feature level upgrade.
        let waiting =
            if self.shard == META_SHARD { self.proposals.len() } else { 2 * self.proposals.maintenance_count() };
        let is_at_limit =
            if command == Command::Mark { self.proposals.has_mark() } else { waiting >= INTERNAL_COMMANDS_MAX };
        if is_at_limit {
            return false;
        }
        self.proposals.queue(QueuedCommand::internal(command));
        true
    }

    /// Returns whether a key expiry command is waiting to be proposed or applied.
    pub(crate) fn is_expiring(&self) -> bool {
        self.proposals.has_expiry()
    }

    /// Returns whether any client is waiting for the outcome of a queued or proposed command.
    pub(crate) fn has_pending_commands(&self) -> bool {
        self.proposals.has_callers()
    }

    /// Returns whether a key expiry command may be queued. The previous expiry command must have been applied, and the
    /// node must be accepting deletes.
    pub(crate) fn admits_expiry(&self, consensus: &Consensus, machine: &Machine, cx: &Context<'_>) -> bool {
        !self.is_expiring() && self.check_capacity(WriteKind::Essential, consensus, machine, cx).is_ok()
    }

    /// Reserves the expired keys that couldn't be deleted because a transaction had locked them, so that new
    /// transactions can't lock them again.
    pub(crate) fn reserve_overdue(&mut self, due: &DueKeys, now: LogTime) {
        self.blocked.overdue.update(due, now);
    }

    /// Queues a key expiry command, regardless of how many commands are pending.
    pub(crate) fn queue_expiry(&mut self, command: Command) {
        self.proposals.queue(QueuedCommand::internal(command));
    }

    fn queue_read(
        &mut self,
        read: Read,
        consensus: &Consensus,
        machine: &Machine,
        cx: &mut Context<'_>,
    ) -> Result<(), StoreError> {
        if let Some(age) = self.age_if_fresh(read.consistency, cx) {
            let answered = self.answer_read(&read, age, consensus, machine, cx);
            if answered.is_err() {
                cx.reply(read.request, Err(not_serving(machine)));
            }
            return answered;
        }
        // A leader has no other replica to probe, so it confirms its leadership as it would for a linearizable read.
        if consensus.leads() || read.consistency == Consistency::Linearizable {
            self.reads.waiting.push(Waiter::Read(read));
        } else {
            self.reads.follower.waiting.push(read);
        }
        Ok(())
    }

    /// Starts transferring leadership to the replica on node `to`.
    fn transfer_leadership(&self, to: NodeId, consensus: &mut Consensus, cx: &Context<'_>) -> Result<Answer, Error> {
        if !consensus.leads() {
            Err(not_leading(consensus, cx))
        } else if consensus.transfer_to_node(to) {
            Ok(Answer::TransferBegun)
        } else {
            Err(Error::invalid(format!("node {to} has no voting replica of shard {}", self.shard)))
        }
    }

    fn check_write(
        &self,
        write: &Write,
        durability: Durability,
        consensus: &Consensus,
        machine: &Machine,
        cx: &Context<'_>,
    ) -> Result<(), Error> {
        if durability == Durability::Async {
            check_async(write)?;
        }
        check_leading(consensus, machine, cx)?;

        let kind = match write.action {
            // Renewals are essential too. A client must not lose its lock because the disk is nearly full.
            Action::Delete | Action::Renew(_) | Action::Persist => WriteKind::Essential,
            _ => WriteKind::Grows,
        };
        self.check_capacity(kind, consensus, machine, cx)?;
        let state = machine.state().ok_or_else(|| not_serving(machine))?;
        if write.action.is_extended() {
            check_extended(
                machine,
                write.action.level().max(cx.settings.level_min()),
                write.action.ttl().is_some(),
                consensus,
            )?;
        }
        check_row(state, &write.key, consensus, cx)
    }

    pub(crate) fn check_transaction(
        &self,
        transaction: &Transaction,
        consensus: &Consensus,
        machine: &Machine,
        cx: &Context<'_>,
    ) -> Result<(), Error> {
        check_leading(consensus, machine, cx)?;
        self.check_capacity(kind_of(transaction), consensus, machine, cx)?;
        let state = machine.state().ok_or_else(|| not_serving(machine))?;
        check_extended(machine, transaction.level().max(cx.settings.level_min()), transaction.needs_time(), consensus)?;

        // Only the first key determines whether this is the right shard. The other keys may belong to other shards.
        transaction.keys().take(1).try_for_each(|key| check_row(state, key, consensus, cx))
    }

    /// Checks whether a two-phase commit step can be accepted. Steps that release locks are accepted even while writes
    /// are rejected. Otherwise a full disk on this node would leave keys locked in other shards.
    fn check_step(&self, step: &Step, consensus: &Consensus, machine: &Machine, cx: &Context<'_>) -> Result<(), Error> {
        check_leading(consensus, machine, cx)?;
        let state = machine.state().ok_or_else(|| not_serving(machine))?;
        // The coordinator chose this shard from its own shard map, which may predate a split.
        if !state.arc().is_some_and(|arc| step.positions().into_iter().all(|position| arc.contains(position))) {
            return Err(Error::not_applied(ErrorKind::StaleEpoch, "a key is not in this shard's arc"));
        }
        match step.transaction() {
            Some(transaction) => self.check_capacity(kind_of(transaction), consensus, machine, cx)?,
            None if self.proposals.has_capacity() => {}
            None => return Err(Error::overloaded("the shard's leadership is being transferred", RETRY_SOON_MS)),
        }
        check_extended(machine, step.level().max(cx.settings.level_min()), step.needs_time(), consensus)
    }

    /// Checks whether a client session can be opened. If `key` is given and a shard split is pending, the request is
    /// rejected and must be retried after the split. The key may move to the child shard, which only inherits sessions
    /// that were opened before the split.
    fn check_open_session(
        &self,
        key: Option<&Key>,
        consensus: &Consensus,
        machine: &Machine,
        cx: &Context<'_>,
    ) -> Result<(), Error> {
        check_leading(consensus, machine, cx)?;
        // Opening a session is essential, because a client may need one for the deletes that free disk space.
        self.check_capacity(WriteKind::Essential, consensus, machine, cx)?;
        let state = machine.state().ok_or_else(|| not_serving(machine))?;

        let Some(key) = key else { return Ok(()) };
        check_row(state, key, consensus, cx)?;
        // A split proposed by an earlier leader stays in the shard map's plans until the shard has applied it.
        let is_planned = cx.map.map().members.splits.contains_key(&self.shard);
        if self.proposals.has_split() || (is_planned && state.applied().1 != consensus.term()) {
            return Err(Error::not_applied(ErrorKind::NoQuorum, "the shard is being split")
                .with(|detail| detail.retry_after_ms = Some(NEXT_COMMIT_RETRY_MS)));
        }
        Ok(())
    }

    /// Checks that the node and this shard have capacity for another command.
    pub(super) fn check_capacity(
        &self,
        kind: WriteKind,
        consensus: &Consensus,
        machine: &Machine,
        cx: &Context<'_>,
    ) -> Result<(), Error> {
        let shard = ShardPressure {
            id: self.shard,
            is_log_full: machine.is_log_full(consensus, cx),
            is_unconfirmed_full: machine.marks.is_unconfirmed_full(),
            is_queue_full: !self.proposals.has_capacity(),
        };
        cx.pressure.admit(kind, shard)
    }
}

#[inline]
fn returns_values(operation: &Operation) -> bool {
    match operation {
        Operation::Write { write, .. } => write.return_previous,
        Operation::Transact(transaction) => !transaction.reads.is_empty(),
        _ => false,
    }
}

/// Converts an operator's replica placement command into `SetPreferredLeader` if it only changes the preferred leader,
/// so that the operator's choice persists. Returns all other commands unchanged.
fn persist_leader_choice(command: ClusterCommand, map: &CheckedMap) -> ClusterCommand {
    match command {
        ClusterCommand::Plan { shard, epoch, nodes }
            if map.map().members.level >= Level::LEADER_PLACEMENT
                && map.row(shard).is_some_and(|row| is_reordering_only(row, &nodes)) =>
        {
            ClusterCommand::SetPreferredLeader { shard, epoch, nodes }
        }
        other => other,
    }
}

/// Classifies a transaction as either adding data or essential. Essential writes are still accepted on a nearly full
/// disk. Topic consumers count as essential, because consuming messages frees space.
fn kind_of(transaction: &Transaction) -> WriteKind {
    let appends = transaction.topic.iter().any(|command| command.action.messages().is_some());
    if appends
        || !transaction.increments.is_empty()
        || transaction.mutations.iter().any(|mutation| mutation.put.is_some())
    {
        WriteKind::Grows
    } else {
        WriteKind::Essential
    }
}

/// Returns the durability that the client requested, or else the cluster default. The default only applies to writes
/// that can be async. All others default to sync.
fn durability_of(write: &Write, asked: Option<Durability>, default: Durability) -> Durability {
    // This put fails if its key is absent, which is only known once it is applied.
    if matches!(write.action, Action::PutKeepingTtl(_)) {
        return Durability::Sync;
    }
    let can_be_async = write.condition == Condition::Always && !write.return_previous && !write.action.has_result();
    asked.unwrap_or(if can_be_async { default } else { Durability::Sync })
}

#[cfg(test)]
mod tests;
