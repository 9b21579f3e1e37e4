//! Applies log entries to a shard's state. This is the only way in which the state changes.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::{
    ShardState,
    entries::{computed::is_oversized_timer, deadlines::Deadlines, writer::Writer},
    memtable::tables::Tree,
    record::{codec::child_session_key, token_state},
    sessions::{CachedOutcome, LastApplied, encode_session},
    transactions::{locks::Intent, two_phase::Participant},
};
use crate::{
    model::{
        backup::{Noted, NotesUpdate},
        command::{Command, CommandOutcome, SessionStamp, Transaction, Write, two_phase::Change},
        configuration::{ConfigurationChange, NotAdmitted},
        leap::Leap,
        level::Level,
        shard_map::{DroppedChild, Split},
        types::{Generation, Key, LogIndex, LogTime, Position, RECOVERY_BUMP, Revision, Term, UserId},
    },
    storage::disk::StoreError,
    topics::ExpiredKey,
};

impl ShardState {
    /// Applies the log entry that follows [`ShardState::applied`], and appends one outcome per command to `outcomes`. A
    /// leader's first entry has no commands. Existing records are read from `tree`.
    ///
    /// # Errors
    /// Fails if the key index fails. The entry may then be partially applied, so the state must be discarded and
    /// reloaded.
    ///
    /// # Panics
    /// Panics if the entry is not the next one, or if its term is lower than the previous entry's.
    pub fn apply(
        &mut self,
        tree: &Tree<'_>,
        index: LogIndex,
        term: Term,
        commands: &[Command],
        outcomes: &mut Vec<CommandOutcome>,
    ) -> Result<(), StoreError> {
        self.apply_with_value_budget(tree, index, term, commands, usize::MAX, outcomes)
    }

    /// Applies a log entry like [`ShardState::apply`], but returns outcomes [without their
    /// values](CommandOutcome::drop_values) once more than `kept_bytes_max` bytes of values have been read. The
    /// resulting state is the same either way.
    ///
    /// # Errors
    /// See [`ShardState::apply`].
    ///
    /// # Panics
    /// See [`ShardState::apply`].
    #[inline]
    pub fn apply_with_value_budget(
        &mut self,
        tree: &Tree<'_>,
        index: LogIndex,
        term: Term,
        commands: &[Command],
        kept_bytes_max: usize,
        outcomes: &mut Vec<CommandOutcome>,
    ) -> Result<(), StoreError> {
        self.advance(index, term);
        self.computed.clear();
        self.head_bytes = 0;
        let level_before = self.header.level;
        let time_before = self.header.time;

        for (position, command) in commands.iter().enumerate() {
            let at = (index, u32::try_from(position).expect("an entry has at most 1 MiB or one command"));
            let outcome = match command {
                Command::Write(write) => self.write(tree, at, write)?,
                Command::Transact(transaction) => self.transact(tree, at, transaction, self.header.is_closed())?,
                Command::Step(step) => self.participant(tree).step(at, step)?,

                Command::Time(time) => self.set_time(*time),
                Command::Expire(due) => self.expire(tree, due)?,
                Command::OpenSession(user) => self.open_session(at, *user),
                Command::DescribeNode(node) => {
                    self.meta.describe_node(&mut self.header, &mut self.memtables.active, node)
                }
                Command::Mark => CommandOutcome::Marked,

                Command::RaiseLevel(level) => self.raise_level(*level),
                Command::BeginGeneration(generation) => self.begin_generation(*generation),
                Command::TrimSessions(bytes) => {
                    self.sessions.trim(usize::try_from(*bytes).unwrap_or(usize::MAX));
                    CommandOutcome::Trimmed
                }

                Command::TrimDeletions { horizon, is_off } => self.trim_deletions(*horizon, *is_off),

                Command::Recover { level, last, bump } => self.recover(*level, *last, *bump),
                Command::Note(note) => self.apply_note(note),
                // Only the running restore may write to a closed shard. Late writes from a restore that has ended are
                // rejected.
                Command::Restore(number, puts) if self.header.notes.restore.is_writing(*number) => {
                    self.transact(tree, at, puts, false)?
                }
                Command::Restore(..) => CommandOutcome::RestoreOver,

                Command::Split(split) => self.split(split),
                Command::Settle(shard) => {
                    self.header.settle(*shard);
                    CommandOutcome::Divided
                }
                Command::Drop(child) => self.drop_child(child),
                Command::Discard(keys) => self.discard(keys),
                Command::Swept(since) => {
                    self.header.finish_sweep(*since);
                    CommandOutcome::Divided
                }

                Command::Cluster(command) => {
                    self.meta.change_cluster(&mut self.header, &mut self.memtables.active, command)
                }
            };

            outcomes.push(outcome);
            // A small entry can read many large values, and its outcomes would keep them all in memory.
            if self.read_bytes > kept_bytes_max {
                outcomes.last_mut().into_iter().for_each(CommandOutcome::drop_values);
            }
        }

        assert!(self.header.level >= level_before, "the level of a state never falls");
        assert!(self.header.time >= time_before, "the time of a shard never goes back");
        Ok(())
    }

    /// Applies a log entry that changes the Raft configuration.
    ///
    /// # Errors
    /// Fails if the change is not valid for the current configuration. The configuration is then left unchanged, but
    /// the applied index still advances.
    pub fn apply_configuration(
        &mut self,
        index: LogIndex,
        term: Term,
        change: &ConfigurationChange,
    ) -> Result<(), NotAdmitted> {
        // Advance the applied index even if the change is not admitted, because the entry is still in the log.
        self.advance(index, term);
        let present = self.header.configurations.last().map(|(_, configuration)| configuration);
        let next = present.ok_or(NotAdmitted)?.after(change)?;
        self.header.configurations.push((index, next));
        Ok(())
    }

    /// Discards the Raft configurations that were superseded at or before `index`, the Raft log's truncation point. The
    /// configuration in effect at `index` is kept, because a checkpoint needs every configuration from the start of the
    /// log onwards.
    pub fn discard_configurations_before(&mut self, index: LogIndex) {
        let upto = self.header.configurations.partition_point(|(from, _)| *from <= index);
        self.header.configurations.drain(..upto.saturating_sub(1));
        debug_assert!(upto == 0 || self.header.configurations[0].0 <= index, "the configuration at the index stays");
    }

    /// Returns and resets the number of value bytes that commands have read since the last call. Even a small command
    /// can read a lot.
    pub fn take_read_bytes(&mut self) -> usize {
        std::mem::take(&mut self.read_bytes)
    }

    /// Removes and returns the key changes that were computed while applying the last log entry, such as a
    /// transaction's increments and a topic command's writes. They appear in neither the entry's commands nor its
    /// outcomes.
    pub fn take_computed(&mut self) -> Vec<Change> {
        std::mem::take(&mut self.computed)
    }

    fn write(&mut self, tree: &Tree<'_>, at: LastApplied, write: &Write) -> Result<CommandOutcome, StoreError> {
        let is_own = self.header.owns(&write.key);
        let is_locked = self.locks.of(&write.key).is_some();
        let is_closed = self.header.is_closed();
        self.run_once(at, write.session, KeyAccess { is_own, is_closed, is_locked }, |state| {
            state.writer(tree).run(write)
        })
    }

    fn transact(
        &mut self,
        tree: &Tree<'_>,
        at: LastApplied,
        transaction: &Transaction,
        is_closed: bool,
    ) -> Result<CommandOutcome, StoreError> {
        let is_own = transaction.keys().all(|key| self.header.owns(key));
        // If this entry has used up its budget for topic commands, report the command as locked. The leader then
        // proposes it again in a later entry.
        let is_locked = self.locks.blocking(transaction, self.header.level).is_some()
            || (transaction.topic.is_some() && !self.writer(tree).may_read_head());
        self.run_once(at, transaction.session, KeyAccess { is_own, is_closed, is_locked }, |state| {
            state.writer(tree).run_transaction(transaction, &[], transaction.bytes())
        })
    }

    /// Runs a command, unless its session already has an outcome for it. The session is checked before key ownership,
    /// because a cached outcome is final even if the key has since moved to another shard.
    #[inline]
    fn run_once(
        &mut self,
        at: LastApplied,
        stamp: Option<SessionStamp>,
        access: KeyAccess,
        run: impl FnOnce(&mut Self) -> Result<CachedOutcome, StoreError>,
    ) -> Result<CommandOutcome, StoreError> {
        if self.header.arc.is_none() {
            return Ok(CommandOutcome::WrongShardKind);
        }

        // Check the session first. A retry must get its original outcome, even if the key has since moved or been
        // locked.
        if let Some(answer) = stamp.and_then(|stamp| self.sessions.answer(stamp, at)) {
            return Ok(answer);
        }

        // These rejections are not cached in the session. The write did not run, and the client may retry it with the
        // same sequence number.
        if !access.is_own {
            return Ok(CommandOutcome::NotInArc);
        }
        if access.is_closed {
            return Ok(CommandOutcome::Closed);
        }
        if access.is_locked {
            return Ok(CommandOutcome::Locked);
        }

        let done = run(self)?;
        if let Some(stamp) = stamp {
            self.sessions.cache_outcome(stamp, done.clone());
        }
        Ok(done.into())
    }

    fn set_time(&mut self, time: LogTime) -> CommandOutcome {
        if self.header.arc.is_none() || self.header.level < Level::MEMBERS {
            return CommandOutcome::WrongShardKind;
        }
        self.header.time = self.header.time.max(time);
        CommandOutcome::ClockSet
    }

    fn expire(&mut self, tree: &Tree<'_>, due: &[(LogTime, Key)]) -> Result<CommandOutcome, StoreError> {
        let mut revisions = Vec::with_capacity(due.len());
        let mut of_topics = BTreeMap::<_, Vec<_>>::new();
        let mut opened = BTreeSet::new();
        for (deadline, key) in due {
            // The leader chose these keys from an earlier state. A split, restore or lock may have happened since.
            let of_topic = ExpiredKey::classify(key, self.header.level);
            let partition = of_topic.as_ref().map(|(partition, _)| partition);
            let mut is_retained = *deadline > self.header.time
                || !self.header.owns(key)
                || self.header.pauses_expiry()
                || self.locks.must_defer_expiry(key, partition, self.header.level);

            if !is_retained
                && let Some(partition) = partition
                && !opened.contains(partition)
            {
                if self.writer(tree).charge_head(partition)? {
                    opened.insert(partition.clone());
                } else {
                    is_retained = true;
                }
            }

            let gone = if is_retained { None } else { self.writer(tree).expire(key, *deadline)? };
            revisions.push(gone.as_ref().map_or(Revision(0), |(revision, _)| *revision));
            if let Some(((partition, kind), (_, entry))) = of_topic.zip(gone)
                && !is_oversized_timer(kind, &entry, self.header.level)
            {
                of_topics.entry(partition).or_default().push(ExpiredKey::of(kind, entry));
            }
        }

        // Run the topics' expiry handling once per partition, after all keys are deleted.
        self.writer(tree).handle_expired(of_topics)?;
        Ok(CommandOutcome::Expired(revisions))
    }

    fn open_session(&mut self, at: LastApplied, owner: UserId) -> CommandOutcome {
        // The meta shard accepts no writes, so it has no use for sessions.
        if self.header.arc.is_none() {
            return CommandOutcome::WrongShardKind;
        }
        let id = self.header.next_session(|id| self.sessions.get(id).is_some());
        self.sessions.open(id, at, owner);
        CommandOutcome::SessionOpened(id)
    }

    fn begin_generation(&mut self, generation: Generation) -> CommandOutcome {
        if self.header.arc.is_none() {
            return CommandOutcome::WrongShardKind;
        }
        self.header.begin_generation(generation);
        CommandOutcome::LevelRaised
    }

    fn raise_level(&mut self, level: Level) -> CommandOutcome {
        if self.header.arc.is_none() {
            return CommandOutcome::WrongShardKind;
        }
        self.header.raise_level(level);
        CommandOutcome::LevelRaised
    }

    fn trim_deletions(&mut self, horizon: Revision, is_off: bool) -> CommandOutcome {
        if self.header.arc.is_none() || self.header.level < Level::CATCH_UPS {
            return CommandOutcome::WrongShardKind;
        }
        self.header.trim_deletions(horizon, is_off);
        CommandOutcome::Trimmed
    }

    /// Adjusts the shard's state after a recovery from quorum loss. Bumps the revision, so that no revision issued by
    /// the lost replicas is reused. A separate `BeginGeneration` command follows, and chooses the new session ids.
    ///
    /// Also ends any splits in progress, and makes `last` the end of the shard's hash range. Records beyond it no
    /// longer belong to the shard, and are deleted later, like those left over from a split.
    fn recover(&mut self, level: Level, last: Position, revision_bump: Option<Leap>) -> CommandOutcome {
        // A major compaction may already have removed the records of dropped child shards, so their arcs can't be taken
        // back.
        let last = last.min(self.header.last_not_dropped());
        let Some(arc) = &mut self.header.arc else { return CommandOutcome::WrongShardKind };
        if arc.last != last || !self.header.offshoots.is_empty() {
            arc.last = last.max(arc.first);
            self.header.offshoots.clear();
            self.header.strays_since = self.header.index;
        }

        self.header.level = self.header.level.max(level);
        if let Some(revision_bump) = revision_bump {
            self.header.revision.0 = revision_bump.from(self.header.revision.0);
        } else {
            self.header.revision.0 += RECOVERY_BUMP;
            self.header.last_session.0 += RECOVERY_BUMP;
        }

        // Watches may have seen changes that the lost replicas took with them.
        self.header.forget_deletions();

        // The arc may have grown to include deadline rows that earlier searches skipped.
        self.deadlines = Deadlines::unknown(&self.header);
        CommandOutcome::Recovered
    }

    fn apply_note(&mut self, note: &NotesUpdate) -> CommandOutcome {
        let header = &mut self.header;
        if header.level < Level::BACKUP_NOTES {
            return CommandOutcome::WrongShardKind;
        }
        header.notes.take(note.notes);
        if header.arc.is_some() {
            header.revision = header.revision.max(note.floor.min(NotesUpdate::FLOOR_MAX));
        }
        CommandOutcome::Noted(Box::new(Noted { arc: header.arc, notes: header.notes }))
    }

    fn split(&mut self, split: &Split) -> CommandOutcome {
        let Some(arc) = self.header.arc else { return CommandOutcome::WrongShardKind };
        // A leader may propose the same split twice. The second time, the split point is outside the arc.
        let is_inside = arc.first < split.cut && split.cut <= arc.last;
        // The sessions saved for a child shard are dropped by the child's id, so a new child that reused the id would
        // lose its sessions.
        let is_id_used = self.header.dropped.iter().any(|child| child.shard == split.child);
        if !is_inside || is_id_used || self.header.level < Level::MEMBERS {
            return CommandOutcome::Divided;
        }

        point!(ShardSplit);
        point!(SplitMovedSharedLock if self.locks().any(|lock| lock.is_additional && lock.intent == Intent::Keep && lock.id().position >= split.cut));
        point!(SplitMovedCounterGroup if self.locks().any(|lock| matches!(lock.intent, Intent::Add(_)) && lock.id().position >= split.cut));
        point!(SplitMovedRangeLock if self.locks().any(|lock| lock.range_end.is_some() && lock.id().position >= split.cut));
        // A client may retry a write after its key has moved, so the child shard needs the cached outcomes.
        for (id, session) in self.sessions.iter() {
            self.memtables.active.set(&child_session_key(split.child, id), Some(&encode_session(session)));
        }
        self.header.cut(split, arc);
        CommandOutcome::Divided
    }

    fn drop_child(&mut self, child: &DroppedChild) -> CommandOutcome {
        self.header.drop_child(child);

        // Remove the child's locks from memory too. They count towards the lock limit, and a replica that loads this
        // state won't have them, so the two replicas would diverge.
        self.locks.remove_from_memory_if(|key| self.header.is_dropped(key));
        CommandOutcome::Divided
    }

    fn discard(&mut self, keys: &[Bytes]) -> CommandOutcome {
        // A recovery may have returned an arc to this shard since the leader found these keys.
        for key in keys.iter().filter(|key| self.header.is_leftover(key)) {
            self.memtables.active.set(key, None);
            self.locks.remove_from_memory(key);
        }
        CommandOutcome::Divided
    }

    #[inline]
    fn participant<'a>(&'a mut self, tree: &'a Tree<'a>) -> Participant<'a> {
        let Self { header, memtables, deadlines, read_bytes, head_bytes, computed, sessions, locks, .. } = self;
        Participant {
            writer: Writer { header, memtables, tree, deadlines, read_bytes, head_bytes, computed },
            sessions,
            locks,
        }
    }

    #[inline]
    fn writer<'a>(&'a mut self, tree: &'a Tree<'a>) -> Writer<'a> {
        self.participant(tree).writer
    }

    fn advance(&mut self, index: LogIndex, term: Term) {
        assert_eq!(index, self.header.index.next(), "entries are applied one after the other");
        assert!(term >= self.header.term, "terms never decrease along a log");
        token_state::record_term(&mut self.header, index, term);
        self.changed = true;
    }
}

/// The conditions that determine whether a write or transaction may access its keys.
#[derive(Clone, Copy)]
struct KeyAccess {
    /// Whether all of the command's keys belong to this shard.
    is_own: bool,
    /// Whether the shard rejects client writes because a backup is being restored.
    is_closed: bool,
    /// Whether the command has to wait, usually because a cross-shard transaction holds a lock on one of its keys. A
    /// topic command also has to wait if its log entry has already read too much topic metadata.
    is_locked: bool,
}
