//! Sends responses: to writes once their entry is applied, to reads once their read index is applied, and to requests
//! that wait for a write to become durable.

use super::{
    Requests,
    backups::{RESTORE_OVER, check_readable, restoring_error},
    cold::{ColdGet, age_after_fetch, begin_fetch},
    proposals::CommandWaiter,
    ranges::RangeCheck,
    reads::{Read, Target, Waiter},
    refusals::{check_row, hint, not_serving},
};
use crate::{
    model::{
        backup::BackupAnswer,
        command::{
            ClusterOutcome, Command, CommandOutcome, Transaction,
            two_phase::{Step, StepAnswer},
        },
        error::{Error, ErrorKind, RETRY_IMMEDIATELY_MS},
        types::{Entry, Revision, Time, Token},
    },
    replica::{
        consensus::Consensus,
        machine::{Applied, Machine},
    },
    state::{
        ShardState, TokenState, Tree,
        memtable::tree::CacheMiss,
        record::token_state::{tagged_durability, toggle_restore_tag},
        transactions::locks::Intent,
    },
    storage::disk::StoreError,
    turn::{
        Context,
        fetch::KEY_MISSES_MAX,
        io::{Answer, Consistency, KeyRead},
        message::PeerMessage,
    },
};

impl Requests {
    /// Responds to the writes in an entry that was just applied. All of them get a response, even if the key index
    /// fails partway through.
    ///
    /// # Errors
    /// Fails if the key index fails.
    pub(crate) fn answer_applied(
        &mut self,
        applied: Applied,
        consensus: &Consensus,
        machine: &Machine,
        cx: &mut Context<'_>,
    ) -> Result<(), StoreError> {
        let Applied { index, term, commands, outcomes } = applied;
        if !self.topic_waits.is_idle() {
            self.topic_waits.record_applied(&commands);
        }

        if self.blocked.len() > 0 && commands.iter().any(|command| !matches!(command, Command::Write(_))) {
            self.blocked.queue.record_change();
        }

        let Some(proposed) = self.proposals.take(index) else { return Ok(()) };
        if proposed.term != term {
            // Another leader's entry was committed at this index, so the proposed entry can never commit.
            for request in proposed.waiting.iter().filter_map(CommandWaiter::unanswered) {
                let error =
                    Error::not_applied(ErrorKind::NotLeader, "another leader's entry was committed in its place");
                let (row, leader) = hint(consensus, cx);
                cx.reply(request, Err(error.with(|detail| (detail.row, detail.leader) = (row, leader))));
            }
            return Ok(());
        }

        assert_eq!(proposed.waiting.len(), outcomes.len(), "index and term identify the entry that was proposed");
        if let [Command::BeginGeneration(_), ..] = commands[..] {
            self.proposals.record_generation_applied();
        }
        let token = Token { shard: self.shard, term, index };
        let token = machine.state().map_or(token, |state| toggle_restore_tag(state.header(), *cx.cluster, token));

        // A failed lookup must not exit the loop. The entry is applied, so each of its writes still needs a response.
        let mut looked_up = Ok(());
        for ((waiting, mut outcome), command) in proposed.waiting.into_iter().zip(outcomes).zip(&commands) {
            let Some(request) = waiting.unanswered() else { continue };

            if let (Command::Step(step), CommandOutcome::Stepped(stepped)) = (command, &mut outcome)
                && let (Step::Prepare(prepare), Some(state)) = (&**step, machine.state())
            {
                self.blocked.record_prepare(prepare, &mut stepped.answer, state);
            }
            let met = match outcome {
                // The write hit a lock and had no effect. It waits, and is proposed again when the lock is released.
                CommandOutcome::Locked => {
                    point!(WriteWaitedForALock);
                    self.blocked.queue_command(waiting, command.clone(), cx);
                    continue;
                }
                CommandOutcome::Conflict { current } if looked_up.is_ok() => {
                    self.conflicting_entry(command, current, machine, cx)
                }
                _ => Ok(None),
            };

            let mut result = answer_of(outcome, token, consensus, cx);
            if let (Command::Step(step), Ok(Answer::Stepped(answer))) = (command, &mut result)
                && let (Step::Prepare(prepare), StepAnswer::Granted(granted)) = (&**step, &mut **answer)
                && !prepare.part.ranges.is_empty()
            {
                let check = Target::Check(Box::new(RangeCheck::new(prepare, std::mem::take(granted))));
                let read = Read::new(request, check, Consistency::Linearizable, waiting.deadline);
                self.ranges.queue_confirmed(read, index, None);
                continue;
            }
            match met {
                Ok(Some(entry)) => {
                    result = result.map_err(|error| error.with(|detail| detail.current_entry = Some(entry)));
                }
                Ok(None) => {}
                Err(error) => looked_up = Err(error),
            }
            cx.reply(request, result);
        }
        looked_up
    }

    /// Returns the key's current entry, for the conflict error of a failed conditional write that had `return_previous`
    /// set. Returns `None` if the key is no longer at revision `current`.
    ///
    /// Invariant: the entry is only read when the response is built. It is neither cached in the client's session nor
    /// included in the state digest, so that replicas running different builds have identical states.
    fn conflicting_entry(
        &self,
        command: &Command,
        current: Revision,
        machine: &Machine,
        cx: &mut Context<'_>,
    ) -> Result<Option<Entry>, StoreError> {
        let (Command::Write(write), Some(state)) = (command, machine.state()) else { return Ok(None) };
        if !write.return_previous || current == Revision(0) || !cx.budget.may_answer() {
            return Ok(None);
        }
        let entry = state.get(&Tree::new(cx.store, self.replica), &write.key)?;
        let entry = entry.filter(|entry| entry.revision == current);
        let bytes = entry.as_ref().map_or(0, |entry| entry.value.as_bytes().len());
        cx.budget.take_answer_bytes(bytes);
        Ok(entry)
    }

    /// Responds to the reads for which the state is now fresh enough, and to the durability waits whose outcome is
    /// known.
    ///
    /// # Errors
    /// Fails if the key index fails. The remaining reads are served after the state is reloaded.
    pub(crate) fn answer_waiting(
        &mut self,
        consensus: &Consensus,
        machine: &Machine,
        cx: &mut Context<'_>,
    ) -> Result<(), StoreError> {
        let Some(state) = machine.state() else { return Ok(()) };
        if !self.cold.fetched.is_empty() {
            self.answer_fetched(state, consensus, machine, cx)?;
        }
        // Most passes only handle writes, so both queues are usually empty.
        if !self.reads.confirmed.is_empty() || !self.reads.follower.waiting.is_empty() {
            self.answer_confirmed(state, consensus, machine, cx)?;
        }
        if !self.durable_waits.is_empty() {
            self.answer_durable_waits(state, cx);
        }
        if self.topic_waits.is_idle() { Ok(()) } else { self.topic_waits.answer(consensus, machine, cx) }
    }

    /// Completes a follower's pending ReadIndex request once the read index is applied. Records that the state is known
    /// to be current as of the time that the request was sent.
    pub(crate) fn settle_probe(&mut self, machine: &Machine) {
        if let Some(as_of) = machine.applied().and_then(|applied| self.reads.follower.settle_probe(applied)) {
            self.reads.fresh_as_of = self.reads.fresh_as_of.max(Some(as_of));
        }
    }

    #[inline(never)]
    fn answer_fetched(
        &mut self,
        state: &ShardState,
        consensus: &Consensus,
        machine: &Machine,
        cx: &mut Context<'_>,
    ) -> Result<(), StoreError> {
        let mut looked_up = Ok(());
        for get in std::mem::take(&mut self.cold.fetched) {
            // The state may have been lost during the fetch and reloaded at an older index. A bounded-staleness read
            // may also have exceeded its bound in the meantime, and then needs a new confirmation.
            if get.index > state.applied().0 || looked_up.is_err() {
                self.cold.fetched.push(get);
            } else if let Some(age_micros) = age_after_fetch(&get.read, get.as_of, cx.now) {
                looked_up = self.answer_from(state, &get.read, age_micros, consensus, machine, cx);
                self.cold.fetched.extend(looked_up.is_err().then_some(get));
            } else {
                self.reads.needs_reconfirmation.push(get.read);
            }
        }
        looked_up
    }

    /// Starts fetching the record for a get that missed the cache, and parks the get until the fetch completes.
    #[cold]
    fn wait_for_fetch(&mut self, mut get: ColdGet, miss: CacheMiss, consensus: &Consensus, cx: &mut Context<'_>) {
        point!(GetWaitedForAFetch);
        // Charge the response size now. Otherwise a single turn could accept any number of reads with large responses.
        cx.budget.take_answer_bytes(miss.record_bytes);
        if let Some(number) = begin_fetch(&mut get.read, miss.lookup, consensus, cx) {
            self.cold.fetching.insert(number, get);
        }
    }

    fn answer_confirmed(
        &mut self,
        state: &ShardState,
        consensus: &Consensus,
        machine: &Machine,
        cx: &mut Context<'_>,
    ) -> Result<(), StoreError> {
        let applied = state.applied().0;
        let mut failed = Ok(());
        for confirmed in std::mem::take(&mut self.reads.confirmed) {
            // After a key index failure, the remaining reads stay queued until the state is reloaded.
            if confirmed.index > applied || failed.is_err() {
                self.reads.confirmed.push(confirmed);
                continue;
            }

            // Later bounded-staleness reads can reuse this confirmation.
            self.reads.fresh_as_of = self.reads.fresh_as_of.max(Some(confirmed.as_of));
            match &confirmed.waiter {
                Waiter::Probe { from, probe } => {
                    let index = Some(confirmed.index);
                    cx.send(*from, PeerMessage::ReadProbeAnswer { shard: self.shard, probe: *probe, index });
                }
                Waiter::Internal(proof) => {
                    self.reads.last_confirmed = self.reads.last_confirmed.max((*proof, confirmed.index))
                }
                Waiter::Read(read) => match age_if_within(read.consistency, cx.now.micros_since(confirmed.as_of)) {
                    Some(age) => failed = self.answer_read(read, Some(age), consensus, machine, cx),
                    None => {
                        point!(ReadConfirmationTooSlow);
                        failed = self.answer_read(&read.as_linearizable(), Some(0), consensus, machine, cx);
                    }
                },
            }
            if failed.is_err() {
                self.reads.confirmed.push(confirmed);
            }
        }

        // On a follower, bounded-staleness reads wait until a probe confirms that the state is fresh enough.
        let is_probing = self.reads.is_probing();
        for read in std::mem::take(&mut self.reads.follower.waiting) {
            debug_assert_ne!(read.consistency, Consistency::Linearizable, "only a leader takes linearizable reads");
            if failed.is_err() {
                self.reads.follower.waiting.push(read);
                continue;
            }

            if let Some(age) = self.age_if_fresh(read.consistency, cx) {
                failed = self.answer_read(&read, age, consensus, machine, cx);
            } else if read.is_confirmed && self.was_confirmed_current() {
                point!(ProbeTookTooLong);
                failed = self.answer_read(&read.as_linearizable(), Some(0), consensus, machine, cx);
            } else {
                let has_lost_its_probe = read.is_probe_sent && !is_probing;
                let queue = if has_lost_its_probe {
                    &mut self.reads.needs_reconfirmation
                } else {
                    &mut self.reads.follower.waiting
                };
                queue.push(read);
                continue;
            }
            if failed.is_err() {
                self.reads.follower.waiting.push(read);
            }
        }
        failed
    }

    /// Returns the state's staleness in microseconds if a read with consistency `wanted` can be served immediately, and
    /// `None` otherwise. Returns `Some(None)` if the read can be served but the staleness is unknown.
    pub(super) fn age_if_fresh(&self, wanted: Consistency, cx: &Context<'_>) -> Option<Option<u64>> {
        let age = self.reads.fresh_as_of.map(|since| cx.now.micros_since(since));
        match wanted {
            Consistency::Linearizable => None,
            Consistency::Stale => Some(age),
            Consistency::Bounded { age_micros_max } => age.filter(|age| *age <= age_micros_max).map(Some),
        }
    }

    /// Serves a read from the current state, unless the read has to wait for a transaction lock or a disk fetch.
    pub(super) fn answer_read(
        &mut self,
        read: &Read,
        age_micros: Option<u64>,
        consensus: &Consensus,
        machine: &Machine,
        cx: &mut Context<'_>,
    ) -> Result<(), StoreError> {
        let Some(state) = machine.state() else {
            cx.reply(read.request, Err(not_serving(machine)));
            return Ok(());
        };
        // The read may have been admitted while the state was still loading or lagging, so check again.
        if let Err(error) = check_readable(machine) {
            cx.reply(read.request, Err(error));
            return Ok(());
        }
        if self.blocked.block_read_if_locked(read, age_micros, state, cx) {
            return Ok(());
        }
        self.answer_from(state, read, age_micros, consensus, machine, cx)
    }

    /// Serves a read from `state`, after checking that the shard owns the key.
    ///
    /// Invariant: each event loop turn reads a bounded number of bytes for responses. Beyond that, reads are rejected
    /// as overloaded. The limit is needed because a small request can read a large value, and a response only counts
    /// towards its client's limits once it is built.
    #[inline]
    fn answer_from(
        &mut self,
        state: &ShardState,
        read: &Read,
        age_micros: Option<u64>,
        consensus: &Consensus,
        machine: &Machine,
        cx: &mut Context<'_>,
    ) -> Result<(), StoreError> {
        assert!(!machine.is_disputed(), "a state in dispute is shown to nobody");
        assert!(
            read.consistency == Consistency::Stale
                || age_micros.is_some_and(|age| age_if_within(read.consistency, age) == Some(age)),
            "a read is answered only from a state that is proven to be new enough"
        );

        let as_of = |now: Time| age_micros.map(|age| now.minus_micros(age));

        // Scans and watches can be expensive, so they are queued and share the turn's scan budget.
        let Target::Key(key, kind) = &read.target else {
            self.ranges.queue_confirmed(read.clone(), state.applied().0, as_of(cx.now));
            return Ok(());
        };

        let result = match check_row(state, key, consensus, cx) {
            Err(error) => Err(error),
            Ok(()) if !cx.budget.may_answer() => Err(too_many_answers()),
            Ok(()) => {
                // A cache miss normally starts an asynchronous fetch, so that the event loop doesn't block on the disk.
                // A read that misses repeatedly is allowed to block, because otherwise it could starve if its record
                // keeps being evicted.
                let may_wait = read.misses >= KEY_MISSES_MAX && cx.budget.take_read_wait();
                let found = Tree::attempt(cx.store, self.replica, may_wait, |tree| state.stored(tree.caching(), key));
                let stored = match found? {
                    Ok(stored) => stored,
                    Err(miss) => {
                        let get = ColdGet { read: read.clone(), index: state.applied().0, as_of: as_of(cx.now) };
                        self.wait_for_fetch(get, *miss, consensus, cx);
                        return Ok(());
                    }
                };

                let ttl_millis = stored
                    .as_ref()
                    .and_then(|stored| stored.deadline.and_then(|_| stored.ttl_millis(machine.time(cx))));
                // A key whose TTL has run out still exists until a log entry expires it, so that all replicas agree.
                let entry = stored.map(|stored| stored.entry);
                let bytes = entry.as_ref().map_or(0, |entry| entry.value.as_bytes().len());
                cx.budget.take_answer_bytes(bytes);

                Ok(match (kind, state.lock_of(key).filter(|lock| lock.intent != Intent::Keep)) {
                    (KeyRead::Ttl, _) => Answer::GotTtl { entry, ttl_millis },
                    // The entry predates the lock's write. A stale read can't determine how long ago that write was
                    // committed, so it reports no age.
                    (KeyRead::Entry, Some(lock)) => Answer::Got {
                        entry,
                        revision: Revision(lock.revision.0.saturating_sub(1)),
                        age_micros: age_micros.filter(|_| read.consistency != Consistency::Stale),
                    },
                    (KeyRead::Entry, None) => Answer::Got { entry, revision: state.revision(), age_micros },
                })
            }
        };
        cx.reply(read.request, result);
        Ok(())
    }

    /// Responds to the requests that are waiting for an async write to become durable. Each gets its response once the
    /// write is known to be committed or lost, or its outcome can no longer be determined.
    pub(super) fn answer_durable_waits(&mut self, state: &ShardState, cx: &mut Context<'_>) {
        self.durable_waits.retain(|wait| {
            let result = match tagged_durability(state.header(), *cx.cluster, wait.token) {
                TokenState::Undecided => return true,
                TokenState::Durable => Ok(Answer::Durable),
                TokenState::Lost => {
                    point!(TokenLost);
                    Ok(Answer::Lost)
                }
                TokenState::Forgotten => Ok(Answer::Forgotten),
            };
            cx.reply(wait.request, result);
            false
        });
    }

    /// Returns whether any request that is waiting for a transaction lock may be able to proceed.
    #[inline]
    pub(crate) fn can_unblock(&self, machine: &Machine) -> bool {
        self.blocked.can_unblock(machine)
    }

    /// Serves the reads and proposes the commands that no longer have to wait for transaction locks.
    ///
    /// # Errors
    /// Fails if the key index fails. The remaining reads are served after the state is reloaded.
    pub(crate) fn unblock(
        &mut self,
        consensus: &Consensus,
        machine: &Machine,
        cx: &mut Context<'_>,
    ) -> Result<(), StoreError> {
        let Some(state) = machine.state() else { return Ok(()) };
        self.blocked.advance_queue(machine, &mut self.proposals, cx);

        let mut answered = Ok(());
        for lock in self.blocked.released_locks(machine).collect::<Vec<_>>() {
            for blocked in self.blocked.take_reads(lock) {
                // A range read may have to wait for several older locks in turn. After a key index failure, the
                // remaining reads are also requeued until the state is reloaded.
                if let Some(lock) = blocked.next_lock(state).or_else(|| answered.is_err().then_some(lock)) {
                    self.blocked.queue_read(blocked, lock, state);
                    continue;
                }

                // A bounded-staleness read may have exceeded its bound while waiting, and then needs a new
                // confirmation.
                let age_micros = blocked.age_micros(cx.now);
                if age_micros.is_none() {
                    self.reads.needs_reconfirmation.push(blocked.read);
                    continue;
                }

                answered = self.answer_from(state, &blocked.read, age_micros, consensus, machine, cx);
                if answered.is_err() {
                    self.blocked.queue_read(blocked, lock, state);
                }
            }
        }
        answered
    }

    /// Serves queued range reads (scans and watches) until this event loop turn's budget runs out.
    ///
    /// # Errors
    /// Fails if the key index fails. The remaining reads are served after the state is reloaded.
    #[inline]
    pub(crate) fn answer_ranges(
        &mut self,
        consensus: &Consensus,
        machine: &mut Machine,
        cx: &mut Context<'_>,
    ) -> Result<(), StoreError> {
        let answered = self.ranges.answer(&mut self.reads, consensus, machine, cx);
        for (owner, unmet) in self.ranges.unmet.drain(..) {
            self.blocked.queue.record_unmet_range(&owner, &unmet, cx);
        }
        answered
    }

    /// Returns whether a scan or watch request is ready to be served as soon as an event loop turn has budget for it.
    pub(crate) fn has_ranges_to_read(&self, machine: &Machine) -> bool {
        self.ranges.has_ranges_to_read(machine)
    }
}

/// Returns the overload error for a request that arrives after the event loop turn has exhausted its response budget.
pub(super) fn too_many_answers() -> Error {
    Error::overloaded(
        "the requested data exceeds the node's memory limit for reads; retry shortly",
        RETRY_IMMEDIATELY_MS,
    )
}

fn answer_of(outcome: CommandOutcome, token: Token, consensus: &Consensus, cx: &Context<'_>) -> Result<Answer, Error> {
    match outcome {
        CommandOutcome::Written { revision, previous } => {
            Ok(Answer::Written { revision, previous, token: Some(token) })
        }
        CommandOutcome::Conflict { current } => Err(Error::conflict(current)),
        CommandOutcome::SessionOpened(session) => Ok(Answer::SessionOpened(session)),
        CommandOutcome::Incremented { revision, number } => Ok(Answer::Counted { revision, number }),
        CommandOutcome::IncrementFailed(reason) => Err(reason.into()),
        CommandOutcome::Transacted(transacted) => Ok(Answer::Transacted(transacted)),
        CommandOutcome::Noted(noted) => Ok(Answer::Backup(Box::new(BackupAnswer::Noted(*noted)))),
        CommandOutcome::Closed => Err(restoring_error()),
        CommandOutcome::RestoreOver => Err(Error::invalid(RESTORE_OVER)),
        CommandOutcome::TooLarge => Err(Transaction::too_large()),
        CommandOutcome::Stepped(stepped) => Ok(Answer::Stepped(Box::new(stepped.answer))),
        CommandOutcome::Locked => Err(Error::overloaded("a transaction has locked the key", RETRY_IMMEDIATELY_MS)),

        CommandOutcome::NodeDescribed
        | CommandOutcome::ClockSet
        | CommandOutcome::Expired(_)
        | CommandOutcome::Marked
        | CommandOutcome::LevelRaised
        | CommandOutcome::Trimmed
        | CommandOutcome::Recovered
        | CommandOutcome::Divided => Ok(Answer::Durable),

        CommandOutcome::Cluster(ClusterOutcome::NotChanged(reason)) => Err(reason.into()),
        CommandOutcome::Cluster(outcome) => Ok(Answer::ClusterChanged(outcome)),

        // This attempt had no effect, but it is unknown whether an earlier attempt of the same write did.
        CommandOutcome::SessionExpired => Err(Error::not_applied(
            ErrorKind::SessionExpired,
            "the session is no longer known: an earlier attempt of the write may have taken effect, this one did not",
        )),
        CommandOutcome::BelowSessionFloor => {
            Err(Error::invalid("the write's sequence is below its session's floor: it was answered before"))
        }
        CommandOutcome::SessionFull => {
            let message = "the session has 1,024 writes open above its floor; raise the floor to the lowest number \
                 that is still outstanding";
            Err(Error::overloaded(message, RETRY_IMMEDIATELY_MS))
        }

        CommandOutcome::NotInArc => {
            let (row, leader) = hint(consensus, cx);
            Err(Error::not_applied(ErrorKind::NotLeader, "the key is not in this shard's arc")
                .with(|detail| (detail.row, detail.leader) = (row, leader)))
        }
        CommandOutcome::WrongShardKind => Err(Error::invalid("the command does not belong to this shard")),
    }
}

/// Returns the staleness to report for a state that was current `age_micros` ago, or `None` if that is too stale for
/// `wanted`. A linearizable read always reports 0, because it is current as of its invocation, however long the
/// leadership confirmation took.
fn age_if_within(wanted: Consistency, age_micros: u64) -> Option<u64> {
    match wanted {
        Consistency::Linearizable => Some(0),
        Consistency::Stale => Some(age_micros),
        Consistency::Bounded { age_micros_max } => (age_micros <= age_micros_max).then_some(age_micros),
    }
}
