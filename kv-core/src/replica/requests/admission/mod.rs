//! Admission of requests: each is refused at once with the reason, or queued.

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
        error::{Error, ErrorKind, RETRY_MUCH_LATER_MS, RETRY_SOON_MS},
        level::Level,
        shard_map::CheckedMap,
        transaction::TRANSACTION_BYTES_MAX,
        types::{Epoch, Key, LogTime, META_SHARD, NodeId},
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

/// Commands that wait for a shard past which a node queues none of its own; it retries later. While a leader reaches no
/// majority, it gives such commands again and again, and all nodes tell the meta shard how they are reached.
pub const INTERNAL_COMMANDS_MAX: usize = 16;

impl Requests {
    /// Takes a request; answers it now, or later, exactly once.
    ///
    /// # Errors
    /// If the key index fails on a read that needs no proof. The read is answered.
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

        let Request { id, epoch, deadline, operation, .. } = request;
        debug_assert!(
            !machine.is_quarantined() || matches!(operation, Operation::TransferLeader { .. }),
            "no request waits for a replica that is out of service"
        );
        let waiting = CommandWaiter { request: id, deadline, answered: false };
        let read = |target, consistency| Read {
            request: id,
            target,
            epoch,
            consistency,
            deadline,
            is_probe_sent: false,
            is_confirmed: false,
            misses: 0,
        };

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
            // A watch without a position begins at the state's revision, so that state must be current.
            Operation::Changes(request) if request.after.is_none() => {
                return self.queue_read(
                    read(Target::Changes(request), Consistency::Linearizable),
                    consensus,
                    machine,
                    cx,
                );
            }
            // A watch with a position needs no proof: any replica can tell the changes that it has applied since.
            Operation::Changes(request) => {
                self.ranges.queue_changes(read(Target::Changes(request), Consistency::Stale), cx)
            }

            Operation::Transact(transaction) => {
                let command = Command::Transact(transaction);
                self.proposals.queue(QueuedCommand { waiting, command, durability: Durability::Sync });
            }
            Operation::AwaitMessages(wait) => self.topic_waits.queue(id, deadline, *wait, cx),
            Operation::Step(step) => self.queue_step(waiting, step, machine, cx),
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
                // The write may be decided already, and then no further entry need come to end the wait.
                self.durable_waits.push(DurableWait { request: id, token, deadline });
                if let Some(state) = machine.state() {
                    self.answer_durable_waits(state, cx);
                }

                let is_undecided = self.durable_waits.last().is_some_and(|wait| wait.request == id);
                point!(TokenWaited if is_undecided);
                // Only a follower that counts as watched hears of the commit before the next heartbeat.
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
            return Err(Error::overloaded("too many requests wait for this shard", RETRY_SOON_MS));
        }
        if matches!(request.operation, Operation::Page { .. } | Operation::Changes(_))
            && self.ranges.len() >= cx.settings.waiting_requests_max
        {
            return Err(Error::overloaded("too many scans and watches wait for this shard", RETRY_SOON_MS));
        }
        if request.deadline <= cx.now {
            point!(CameTooLate);
            return Err(Error::not_applied(ErrorKind::Timeout, "the deadline passed before the request was looked at"));
        }

        check_for_client(&request.operation, machine)?;
        match &request.operation {
            // A leader without a usable state must still be able to give its leadership away.
            Operation::TransferLeader { .. } => Ok(()),
            Operation::Backup(_) | Operation::Snapshot(_) => check_leading(consensus, machine, cx),
            Operation::Get { consistency: Consistency::Linearizable, .. }
            | Operation::GetTtl { consistency: Consistency::Linearizable, .. }
            | Operation::Page { consistency: Consistency::Linearizable, .. } => check_leading(consensus, machine, cx),
            Operation::Changes(request) if request.after.is_none() => check_leading(consensus, machine, cx),
            Operation::Changes(_) if machine.state().is_none() => Err(not_serving(machine)),
            Operation::Transact(transaction) => {
                self.check_transaction(transaction, request.epoch, consensus, machine, cx)
            }
            Operation::AwaitMessages(wait) => self.topic_waits.check(wait, consensus, machine, cx),
            Operation::Step(step) => self.check_step(step, consensus, machine, cx),
            Operation::WaitDurable { token } if token.shard != self.shard => {
                Err(Error::invalid(format!("the token is of shard {}, not of shard {}", token.shard, self.shard)))
            }
            Operation::Get { .. }
            | Operation::GetTtl { .. }
            | Operation::Page { .. }
            | Operation::Changes(_)
            | Operation::WaitDurable { .. } => {
                // A state that is being proven will soon serve. In these phases the replica may not serve for a long
                // time.
                let waits_in_vain =
                    matches!(machine.phase(), Phase::Quarantined(_) | Phase::Removed | Phase::Stateless);
                if waits_in_vain || machine.is_disputed() { Err(not_serving(machine)) } else { Ok(()) }
            }

            Operation::Write { write, durability } => {
                let durability = durability_of(write, *durability, default);
                self.check_write(write, durability, request.epoch, consensus, machine, cx)
            }
            Operation::OpenSession(_, key) => self.check_open_session(key.as_ref(), consensus, machine, cx),
            Operation::ChangeCluster(_) => {
                check_leading(consensus, machine, cx)?;
                check_extended(machine, request.operation.level(), false, consensus)?;
                self.check_capacity(WriteKind::Essential, consensus, machine, cx)
            }
        }
    }

    /// Counts the values that a write or a transaction would return now against the turn's bound for answers. If that
    /// is reached, it refuses the request and returns false. A write that is done must be answered, however much its
    /// client has to read.
    ///
    /// # Errors
    /// If the key index fails. The request is answered.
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

        // The size is only an estimate, since the values may change before the command is applied. So a miss fetches
        // nothing, and counts with the size that the index knows.
        let mut bytes = 0;
        for key in keys {
            let found = Tree::attempt(cx.store, self.replica, false, |tree| state.get(tree, key));
            bytes += match found.inspect_err(|_| cx.reply(request.id, Err(not_serving(machine))))? {
                Ok(entry) => entry.map_or(0, |entry| entry.value.as_bytes().len()),
                Err(miss) => miss.record_bytes,
            };

            // A transaction that reads more is refused as too large, and returns no values.
            if bytes > TRANSACTION_BYTES_MAX {
                break;
            }
        }
        cx.budget.take_answer_bytes(bytes);
        Ok(true)
    }

    /// Queues a command of the node's own, unless too many wait. No request waits for it.
    pub(crate) fn queue_internal(&mut self, command: Command) -> bool {
        // In the meta shard all waiting commands count. In other shards only upkeep counts, so that busy clients can't
        // keep a split or a raise of the level out.
        let waiting =
            if self.shard == META_SHARD { self.proposals.len() } else { 2 * self.proposals.maintenance_count() };
        let is_too_much =
            if command == Command::Mark { self.proposals.has_mark() } else { waiting >= INTERNAL_COMMANDS_MAX };
        if is_too_much {
            return false;
        }
        self.proposals.queue(QueuedCommand::internal(command));
        true
    }

    /// Whether an expiry waits to be proposed or applied.
    pub(crate) fn is_expiring(&self) -> bool {
        self.proposals.has_expiry()
    }

    /// Whether a caller waits for the outcome of its command.
    pub(crate) fn has_pending_commands(&self) -> bool {
        self.proposals.has_callers()
    }

    /// Whether the last expiry has ended, and the node has room for deletes.
    pub(crate) fn admits_expiry(&self, consensus: &Consensus, machine: &Machine, cx: &Context<'_>) -> bool {
        !self.is_expiring() && self.check_capacity(WriteKind::Essential, consensus, machine, cx).is_ok()
    }

    /// Keeps new transactions away from the keys whose expiry has met a lock.
    pub(crate) fn reserve_overdue(&mut self, due: &DueKeys, now: LogTime) {
        self.blocked.overdue.update(due, now);
    }

    /// Queues an expiry, whatever else waits.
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
        // A leader has nobody to probe, so it renews its proof as for a linearizable read.
        if consensus.leads() || read.consistency == Consistency::Linearizable {
            self.reads.waiting.push(Waiter::Read(read));
        } else {
            self.reads.follower.waiting.push(read);
        }
        Ok(())
    }

    /// Begins to hand the leadership to a node.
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
        epoch: Option<Epoch>,
        consensus: &Consensus,
        machine: &Machine,
        cx: &Context<'_>,
    ) -> Result<(), Error> {
        if durability == Durability::Async {
            check_async(write)?;
        }
        check_leading(consensus, machine, cx)?;

        let kind = match write.action {
            // Renewals too: a client must not lose its lock because the disk is nearly full.
            Action::Delete | Action::Renew(_) | Action::Persist => WriteKind::Essential,
            _ => WriteKind::Grows,
        };
        self.check_capacity(kind, consensus, machine, cx)?;
        let state = machine.state().ok_or_else(|| not_serving(machine))?;
        if write.action.is_extended() {
            check_extended(machine, write.action.level(), write.action.ttl().is_some(), consensus)?;
        }
        check_row(state, epoch, &write.key, consensus, cx)
    }

    pub(crate) fn check_transaction(
        &self,
        transaction: &Transaction,
        epoch: Option<Epoch>,
        consensus: &Consensus,
        machine: &Machine,
        cx: &Context<'_>,
    ) -> Result<(), Error> {
        check_leading(consensus, machine, cx)?;
        self.check_capacity(kind_of(transaction), consensus, machine, cx)?;
        let state = machine.state().ok_or_else(|| not_serving(machine))?;
        check_extended(machine, transaction.level(), transaction.needs_time(), consensus)?;

        // The first key decides whether the request is at the right shard. Other keys may belong to other shards.
        transaction.keys().take(1).try_for_each(|key| check_row(state, epoch, key, consensus, cx))
    }

    /// Steps that free locks are taken even where writes are refused. Otherwise a full disk would block keys of other
    /// shards.
    fn check_step(&self, step: &Step, consensus: &Consensus, machine: &Machine, cx: &Context<'_>) -> Result<(), Error> {
        check_leading(consensus, machine, cx)?;
        let state = machine.state().ok_or_else(|| not_serving(machine))?;
        // The coordinator chose this shard by its map, which may be older than a split.
        if !state.arc().is_some_and(|arc| step.positions().into_iter().all(|position| arc.contains(position))) {
            return Err(Error::not_applied(ErrorKind::StaleEpoch, "a key is not in this shard's arc"));
        }
        match step.transaction() {
            Some(transaction) => self.check_capacity(kind_of(transaction), consensus, machine, cx)?,
            None if self.proposals.has_capacity() => {}
            None => return Err(Error::overloaded("the shard's leadership is being handed over", RETRY_SOON_MS)),
        }
        check_extended(machine, step.level(), step.needs_time(), consensus)
    }

    /// Queues a step, unless it would lock a key that it must leave to others.
    fn queue_step(&mut self, waiting: CommandWaiter, step: Box<Step>, machine: &Machine, cx: &mut Context<'_>) {
        if let (Step::Prepare(prepare), Some(state)) = (&*step, machine.state())
            && let Some(refusal) = self.blocked.refusal(prepare, state, cx.steady)
        {
            return cx.reply(waiting.request, Ok(Answer::Stepped(Box::new(refusal))));
        }
        self.proposals.queue(QueuedCommand { waiting, command: Command::Step(step), durability: Durability::Sync });
    }

    /// A shard that is split off inherits only the sessions that were opened before the split. So a session for a key
    /// waits until the shard has applied a split that is under way.
    fn check_open_session(
        &self,
        key: Option<&Key>,
        consensus: &Consensus,
        machine: &Machine,
        cx: &Context<'_>,
    ) -> Result<(), Error> {
        check_leading(consensus, machine, cx)?;
        // Opening a session counts as essential, because a delete that frees the disk may need one.
        self.check_capacity(WriteKind::Essential, consensus, machine, cx)?;
        let state = machine.state().ok_or_else(|| not_serving(machine))?;

        // Below this level no shard drops sessions for the node's bound, so only a refusal keeps their memory bounded.
        if state.level() < Level::SESSION_TRIMMING
            && cx.pressure.sessions_bytes() >= cx.settings.node_sessions_bytes_max()
        {
            let message = "the node holds as many sessions as it may; upgrade all nodes, so that they drop old ones";
            return Err(Error::overloaded(message, RETRY_MUCH_LATER_MS));
        }

        let Some(key) = key else { return Ok(()) };
        check_row(state, None, key, consensus, cx)?;
        // A split that an earlier leader proposed is in the map's plans until the shard has applied it.
        let is_planned = cx.map.map().members.splits.contains_key(&self.shard);
        if self.proposals.has_split() || (is_planned && state.applied().1 != consensus.term()) {
            return Err(Error::not_applied(ErrorKind::NoQuorum, "the shard is being split")
                .with(|detail| detail.retry_after_ms = Some(NEXT_COMMIT_RETRY_MS)));
        }
        Ok(())
    }

    /// Checks that the node and this shard have room for another command.
    pub(super) fn check_capacity(
        &self,
        kind: WriteKind,
        consensus: &Consensus,
        machine: &Machine,
        cx: &Context<'_>,
    ) -> Result<(), Error> {
        let shard = ShardPressure {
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

/// Turns an operator's plan that only chooses a preferred leader into the command that makes the choice last.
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

/// Consumers go on when the disk is nearly full, since they free it.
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

/// The durability that the caller requested, or else the cluster's default. A write that can't be async is sync then.
fn durability_of(write: &Write, asked: Option<Durability>, default: Durability) -> Durability {
    let can_be_async = write.condition == Condition::Always && !write.return_previous && !write.action.has_result();
    asked.unwrap_or(if can_be_async { default } else { Durability::Sync })
}

#[cfg(test)]
mod tests;
