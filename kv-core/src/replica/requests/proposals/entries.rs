//! Batches queued commands into Raft entries, acknowledges async writes before they commit where that is safe, and
//! abandons entries whose outcome this replica will never see.

use xxhash_rust::xxh3::xxh3_64;

use super::{
    CommandWaiter, EntryTotals, OwnGeneration, Proposals, ProposedEntry, QueuedCommand, entry_size::entry_commands,
};
use crate::{
    model::{
        command::{Command, encode_commands, estimated_encoded_bytes, two_phase::Step},
        error::{Error, ErrorKind, RETRY_IMMEDIATELY_MS},
        level::Level,
        types::{Generation, LogIndex, Token},
    },
    replica::{
        consensus::Consensus,
        machine::Machine,
        requests::refusals::{hint, not_leading},
    },
    state::{ShardState, record::token_state::toggle_restore_tag, sessions},
    turn::{
        Context,
        io::{Answer, Durability},
    },
};

impl Proposals {
    /// Returns the index of the first entry that this leader has proposed but not yet applied.
    #[inline]
    pub(in crate::replica::requests) fn first_unapplied_proposal(&self) -> Option<LogIndex> {
        self.proposed.first_key_value().map(|(index, _)| *index)
    }

    /// Proposes the queued commands to raft, unless a leadership transfer is in progress.
    pub(in crate::replica::requests) fn propose(
        &mut self,
        consensus: &mut Consensus,
        machine: &Machine,
        cx: &mut Context<'_>,
    ) {
        if self.queued.is_empty() {
            return;
        }
        if consensus.is_transferring_leadership() {
            // Leave the commands queued. They are proposed if the transfer fails, and rejected as not applied if it
            // succeeds.
            point!(WriteWaitedForLeaderTransfer);
            return;
        }

        let mut queued = self.take_queued();
        if !consensus.leads() {
            for request in queued.iter().filter_map(|queued| queued.waiting.unanswered()) {
                cx.reply(request, Err(not_leading(consensus, cx)));
            }
            return;
        }

        if self.generation != OwnGeneration::Applied && !self.propose_generation(consensus, machine, cx) {
            return self.refuse_group(queued, cx);
        }

        // An entry is applied atomically, so split the commands into entries that are each small enough to apply in one
        // turn.
        while !queued.is_empty() {
            let commands = queued.iter().map(|queued| &queued.command);
            let later = queued.split_off(entry_commands(commands, cx.settings.answer_bytes_max / 2));
            point!(CommandsCut if !later.is_empty());
            self.propose_group(queued, consensus, machine, cx);
            queued = later;
        }
    }

    /// Proposes a mark, the command that makes all replicas take a checkpoint, in a log entry of its own. Returns the
    /// entry's index, or `None` if raft can't accept a proposal right now.
    pub(in crate::replica::requests) fn propose_mark(
        &mut self,
        consensus: &mut Consensus,
        machine: &Machine,
        cx: &mut Context<'_>,
    ) -> Option<LogIndex> {
        let needs_generation = self.generation != OwnGeneration::Applied;
        if consensus.is_transferring_leadership()
            || (needs_generation && !self.propose_generation(consensus, machine, cx))
        {
            return None;
        }
        let index = consensus.last_index().next();
        self.propose_group(vec![QueuedCommand::internal(Command::Mark)], consensus, machine, cx);
        (consensus.last_index() == index).then_some(index)
    }

    /// Proposes a `BeginGeneration` command ahead of the first command in this term, if the cluster's feature level
    /// supports it. Returns false if raft has no capacity for the proposal.
    ///
    /// The command sets a new random id that is embedded in sessions and watch tokens. A shard restored from a disk
    /// copy can then reject those issued after the copy was made.
    fn propose_generation(&mut self, consensus: &mut Consensus, machine: &Machine, cx: &mut Context<'_>) -> bool {
        let level = cx.map.map().members.level.max(machine.state().map_or(Level::FIRST, ShardState::level));
        let proposed = OwnGeneration::Proposed(consensus.term());
        if level < Level::GENERATIONS || self.generation == proposed {
            return true;
        }
        let generation = Generation::draw(xxh3_64(&cx.unique.next_number().to_le_bytes()));

        let mut group = vec![QueuedCommand::internal(Command::BeginGeneration(generation))];
        // A generation alone raises a new shard to level 3. Until its next raise, it would follow that level's rules.
        if machine.state().is_some_and(|state| state.arc().is_some() && state.level() < level) {
            group.push(QueuedCommand::internal(Command::RaiseLevel(level)));
        }

        // `propose_group` doesn't report a rejection, so check whether the log grew to see if raft accepted the entry.
        let last = consensus.last_index();
        self.propose_group(group, consensus, machine, cx);
        if consensus.last_index() > last {
            self.generation = proposed;
        }
        self.generation == proposed
    }

    fn refuse_group(&mut self, group: Vec<QueuedCommand>, cx: &mut Context<'_>) {
        point!(ProposedTooMuch);
        for request in group.iter().filter_map(|queued| queued.waiting.unanswered()) {
            let error = Error::overloaded("the shard has too many uncommitted proposals", RETRY_IMMEDIATELY_MS);
            cx.reply(request, Err(error));
        }

        // Requeue the commands that clean up a split's leftover records. The sweep has already moved past them, and
        // would not queue them again.
        let is_sweep_command =
            |queued: &QueuedCommand| matches!(queued.command, Command::Discard(_) | Command::Swept(_));
        group.into_iter().filter(is_sweep_command).for_each(|queued| self.queue(queued));
    }

    fn propose_group(
        &mut self,
        mut group: Vec<QueuedCommand>,
        consensus: &mut Consensus,
        machine: &Machine,
        cx: &mut Context<'_>,
    ) {
        // A child shard's clock starts from the time of the split.
        let has_deadlines =
            machine.state().is_some_and(|state| state.has_deadlines() && state.applied().1 == consensus.term());
        let needs_time = |queued: &QueuedCommand| match &queued.command {
            Command::Split(_) => has_deadlines,
            command => command.needs_time(),
        };

        // Applying an entry must be deterministic, so replicas can't read their own clocks. The leader inserts its time
        // ahead of the commands instead.
        if group.iter().any(needs_time) {
            group.insert(0, QueuedCommand::internal(Command::Time(machine.time(cx))));
        }
        let data = encode_commands(group.iter().map(|queued| &queued.command));
        let bytes = data.len();
        let Ok(index) = consensus.propose(data) else { return self.refuse_group(group, cx) };
        cx.pressure.record_proposed(bytes);

        let term = consensus.term();
        let mut totals = EntryTotals { stamps: Vec::with_capacity(group.len()), ..EntryTotals::default() };
        let mut kept = Vec::with_capacity(group.len());
        let mut lock_steps = Vec::new();

        // Add each command to the totals before checking the next one, because it may prevent a later command from
        // being acknowledged early.
        for QueuedCommand { mut waiting, command, durability } in group {
            let early = durability == Durability::Async && self.may_acknowledge_early(&command, consensus, machine, cx);
            if early {
                debug_assert!(!waiting.answered, "a request is answered once");
                waiting.answered = true;
                let token = Token { shard: consensus.shard(), term, index };
                let token =
                    machine.state().map_or(token, |state| toggle_restore_tag(state.header(), *cx.cluster, token));
                cx.reply(waiting.request, Ok(Answer::Accepted { token }));
            }
            self.add(index, &command, early.then_some(cx.now), &mut totals);
            kept.push(waiting);
            if let Command::Step(step) = command
                && matches!(*step, Step::Prepare(_) | Step::Finish(_))
            {
                lock_steps.push(*step);
            }
        }

        assert!(
            self.early_commands <= cx.settings.async_commands_max && self.early_bytes <= cx.settings.async_bytes_max,
            "the writes that a lost leader can take back are bounded"
        );
        assert!(
            self.proposed.last_key_value().is_none_or(|(last, proposed)| *last < index || proposed.term < term),
            "a leader proposes one entry for each index"
        );

        self.count += kept.len();
        self.proposed.insert(index, ProposedEntry { term, waiting: kept, lock_steps, totals });
    }

    /// Returns whether an async write can be acknowledged before its entry commits. The write must be certain to
    /// succeed if the entry does commit. The check takes all of this leader's unapplied commands into account,
    /// including earlier commands in the same entry.
    fn may_acknowledge_early(
        &self,
        command: &Command,
        consensus: &Consensus,
        machine: &Machine,
        cx: &Context<'_>,
    ) -> bool {
        let (Some(state), Command::Write(write)) = (machine.state(), command) else { return false };

        // The totals must cover every entry that the state has not applied. They don't include entries from earlier
        // terms, or entries that were already applied once before the state was reloaded.
        let is_current = state.applied().1 == consensus.term() && state.applied().0 >= self.last_removed;
        point!(AsyncWaitedForItsTerm if state.applied().1 != consensus.term());
        // A split or a `Prepare` earlier in the log may move the key to another shard, or lock it, before this write is
        // applied.
        let may_be_gone = self.splits > 0;
        let may_be_locked = self.prepares > 0 || state.lock_of(&write.key).is_some();
        if !is_current || !state.owns(&write.key) || may_be_gone || may_be_locked || state.header().is_closed() {
            return false;
        }

        let settings = cx.settings;
        let is_within_count = self.early_commands < settings.async_commands_max;
        let small = self.early_bytes + estimated_encoded_bytes(command) <= settings.async_bytes_max;
        let is_within_age = self.is_oldest_early_within(cx.now, settings.async_micros_max);
        // These limits bound how many acknowledged writes can be lost if this leader fails.
        if !(is_within_count && small && is_within_age) {
            point!(AsyncWaitedForCommands if !is_within_count);
            point!(AsyncWaitedForBytes if !small);
            point!(AsyncWaitedForAge if !is_within_age);
            return false;
        }

        let Some(stamp) = write.session else { return true };
        // No entry before this write may trigger a session eviction, because that could evict the write's own session.
        let bytes = state.sessions_bytes() + self.session_bytes + sessions::session_bytes_added_max(command);
        let sessions = state.sessions_count() + self.sessions;
        let bounds = state.session_bounds();
        let sessions_fit = bytes <= bounds.bytes_max && sessions <= bounds.sessions_max;
        point!(AsyncWaitedForEviction if !sessions_fit);
        sessions_fit && self.stamp_is_certain(state, stamp)
    }

    /// Fails the proposed commands up to `index` with an unknown outcome, because this replica skipped their entries
    /// instead of applying them.
    pub(in crate::replica::requests) fn abandon_up_to(&mut self, index: LogIndex, cx: &mut Context<'_>) {
        while let Some(first) = self.proposed.first_key_value().map(|(first, _)| *first).filter(|first| *first <= index)
        {
            let waiting = self.take(first).map_or_default(|proposed| proposed.waiting);
            for request in waiting.iter().filter_map(CommandWaiter::unanswered) {
                let message = "the replica installed the state of another replica, which had already applied the write";
                cx.reply(request, Err(Error::unknown(ErrorKind::NoQuorum, message)));
            }
        }
    }

    /// Fails all proposed commands with an unknown outcome after this replica lost leadership. They may still be
    /// committed by the next leader.
    pub(in crate::replica::requests) fn abandon_all(&mut self, consensus: &Consensus, cx: &mut Context<'_>) {
        for waiting in self.take_all() {
            if !waiting.answered {
                point!(WritesUnknown);
                let message = "the leader lost its leadership before the write was decided";
                // The entry may have reached a follower, and the next leader may commit it.
                let error = Error::unknown(ErrorKind::NotLeader, message);
                let (row, leader) = hint(consensus, cx);
                cx.reply(waiting.request, Err(error.with(|detail| (detail.row, detail.leader) = (row, leader))));
            }
        }
    }
}
