//! Applies entries to a shard's state. Nothing else changes the state.

use crate::{
    model::{
        command::{ClusterCommand, ClusterOutcome, Command, CommandOutcome, NotChanged},
        leap::Leap,
        level::Level,
        shard_map::NodeDescription,
        types::{LogIndex, MapVersion, Position, RECOVERY_LEAP, Revision, Term, UserId},
    },
    state::{ShardState, codec::node_key, memtable::tables::Tree, sessions::LastApplied},
    storage::disk::{StateStore, StoreError},
};

impl ShardState {
    /// Applies the entry after [`ShardState::applied`], and appends an outcome for each of its commands. A leader's
    /// first entry has no commands. Old records are read through `tree`.
    ///
    /// # Errors
    /// If the key index fails. Then only a part of the entry may have been applied, and the state must be dropped and
    /// loaded again.
    ///
    /// # Panics
    /// If the entry is not the next one, or its term is lower than the last.
    pub fn apply<S: StateStore>(
        &mut self,
        tree: &Tree<'_, S>,
        index: LogIndex,
        term: Term,
        commands: &[Command],
        outcomes: &mut Vec<CommandOutcome>,
    ) -> Result<(), StoreError> {
        self.apply_keeping(tree, (index, term), commands, usize::MAX, outcomes)
    }

    /// As [`ShardState::apply`], but once so many bytes of values are read, outcomes come [without their
    /// values](CommandOutcome::drop_values). The state is the same either way.
    ///
    /// # Errors
    /// As [`ShardState::apply`].
    ///
    /// # Panics
    /// As [`ShardState::apply`].
    #[inline]
    pub fn apply_keeping<S: StateStore>(
        &mut self,
        tree: &Tree<'_, S>,
        (index, term): (LogIndex, Term),
        commands: &[Command],
        kept_bytes_max: usize,
        outcomes: &mut Vec<CommandOutcome>,
    ) -> Result<(), StoreError> {
        self.advance(index, term);
        for (position, command) in commands.iter().enumerate() {
            let at = (index, u32::try_from(position).expect("an entry has at most 1 MiB or one command"));
            let outcome = match command {
                Command::Write(write) => self.write(tree, at, write)?,
                Command::Transact(transaction) => self.transact(tree, at, transaction)?,
                Command::Step(step) => self.step(tree, at, step)?,
                Command::Time(time) => self.set_time(*time),
                Command::Expire(due) => self.expire(tree, due)?,
                Command::OpenSession(user) => self.open_session(at, *user),
                Command::DescribeNode(node) => self.describe_node(node),
                Command::Mark => CommandOutcome::Marked,
                Command::Raise(level) => self.raise(*level),
                Command::BeginGeneration(generation) => self.begin_generation(*generation),
                Command::TrimSessions(bytes) => {
                    self.sessions.trim(usize::try_from(*bytes).unwrap_or(usize::MAX));
                    CommandOutcome::Trimmed
                }
                Command::Recover { level, last, leap } => self.recover(*level, *last, *leap),
                Command::Split(split) => self.split(split),
                Command::Settle(shard) => self.settle(*shard),
                Command::Discard(keys) => self.discard(keys),
                Command::Swept(since) => self.swept(*since),
                Command::Cluster(command) => self.change_cluster(command),
            };
            outcomes.push(outcome);
            if self.read_bytes > kept_bytes_max {
                outcomes.last_mut().into_iter().for_each(CommandOutcome::drop_values);
            }
        }
        Ok(())
    }

    fn open_session(&mut self, at: LastApplied, owner: UserId) -> CommandOutcome {
        // No write runs in the meta shard, so a session would be useless there.
        if self.header.arc.is_none() {
            return CommandOutcome::Misplaced;
        }
        self.header.last_session = self.next_session();
        self.sessions.open(self.header.last_session, at, owner);
        CommandOutcome::SessionOpened(self.header.last_session)
    }

    fn describe_node(&mut self, node: &NodeDescription) -> CommandOutcome {
        if self.header.arc.is_some() {
            return CommandOutcome::Misplaced;
        }
        if self.nodes.get(&node.node) != Some(node) {
            self.next_revision();
            self.record_node(node);
        }
        CommandOutcome::NodeDescribed
    }

    fn record_node(&mut self, node: &NodeDescription) {
        let mut record = Vec::with_capacity(64 + node.text_bytes());
        node.encode(&mut record);
        self.tables.active.set(&node_key(node.node), Some(&record));
        self.nodes.insert(node.node, node.clone());
    }

    fn raise(&mut self, level: Level) -> CommandOutcome {
        if self.header.arc.is_none() {
            return CommandOutcome::Misplaced;
        }
        self.header.level = self.header.level.max(level);
        CommandOutcome::Raised
    }

    /// Goes on after a recovery. Revisions that the lost replicas have given are never given again. The generation that
    /// follows renumbers the sessions.
    ///
    /// All splits end here: the arc ends at `last`, and the records beyond it are leftover records.
    fn recover(&mut self, level: Level, last: Position, leap: Option<Leap>) -> CommandOutcome {
        let Some(arc) = &mut self.header.arc else { return CommandOutcome::Misplaced };
        if arc.last != last || !self.header.split_children.is_empty() {
            arc.last = last.max(arc.first);
            self.header.split_children.clear();
            self.header.leftovers_since = self.header.index;
        }
        self.header.level = self.header.level.max(level);
        if let Some(leap) = leap {
            self.header.revision.0 = leap.from(self.header.revision.0);
        } else {
            self.header.revision.0 += RECOVERY_LEAP;
            self.header.last_session.0 += RECOVERY_LEAP;
        }
        self.search_rows_anew();
        CommandOutcome::Recovered
    }

    fn change_cluster(&mut self, command: &ClusterCommand) -> CommandOutcome {
        if self.header.arc.is_some() {
            return CommandOutcome::Misplaced;
        }
        let mut changes = Vec::new();
        if let ClusterCommand::Recover(map) = command {
            self.header.level = self.header.level.max(map.members.level);
            self.header.revision = self.header.revision.max(Revision(map.version.0));
            for node in self.cluster.recover(map, &self.nodes, &mut changes) {
                self.record_node(&node);
            }
        }
        if let ClusterCommand::Raise { level, map } = command {
            if self.header.level < *level {
                self.header.level = *level;
                self.next_revision();
                for node in self.cluster.found(map, &self.nodes, &mut changes) {
                    self.record_node(&node);
                }
            }
        } else if self.header.level < Level::MEMBERS {
            return CommandOutcome::Cluster(ClusterOutcome::NotChanged(NotChanged::Level));
        }
        let version = MapVersion(self.header.revision.next().0);
        let (outcome, newcomer) = self.cluster.apply(command, (self.header.level, version), &self.nodes, &mut changes);
        let newcomer = newcomer.filter(|node| self.nodes.get(&node.node) != Some(node));
        // The revision is the map's version.
        let is_in_map = !matches!(
            command,
            ClusterCommand::Raise { .. } | ClusterCommand::Minute { .. } | ClusterCommand::Ledger(_)
        );
        if is_in_map && (newcomer.is_some() || !changes.is_empty()) {
            self.next_revision();
        }
        if let Some(node) = newcomer {
            self.record_node(&node);
        }
        for (key, record) in changes {
            self.tables.active.set(&key, record.as_deref());
        }
        CommandOutcome::Cluster(outcome)
    }

    pub(super) fn next_revision(&mut self) -> Revision {
        self.header.revision = self.header.revision.next();
        self.header.revision
    }
}
