//! The questions that a replica asks its state. None of them changes a record or the header.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    ShardState,
    entries::due::{DueKeys, ExpirySearch},
    entries::{pages, writer},
    memtable::tables::Tree,
    meta::downtime::DowntimeHistory,
    record::{
        SplitChild, StateHeader,
        codec::StoredEntry,
        token_state::{self, TokenState},
    },
    sessions::Session,
    transactions::{locks::KeyLock, two_phase},
};
use crate::{
    model::{
        command::two_phase::{LockId, TransactionId},
        level::Level,
        policy::Policy,
        range::KeyRange,
        shard_map::{Arc, NodeDescription, ShardMap},
        topic::Partition,
        transaction::Transaction,
        types::{Entry, Epoch, Key, LogIndex, LogTime, NodeId, Position, Revision, SessionId, ShardId, Term, Token},
        users::UserStore,
    },
    routing::scan::{Page, PageRequest},
    storage::disk::StoreError,
    topics::Lookup,
};

impl ShardState {
    /// The last index applied, and its term.
    #[must_use]
    pub fn applied(&self) -> (LogIndex, Term) {
        (self.header.index, self.header.term)
    }

    /// The last revision assigned.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.header.revision
    }

    /// The epoch of the arc.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.header.epoch
    }

    /// The arc; `None` in the meta shard.
    #[must_use]
    pub fn arc(&self) -> Option<Arc> {
        self.header.arc
    }

    /// The part of the state outside its records.
    #[must_use]
    pub fn header(&self) -> &StateHeader {
        &self.header
    }

    /// Whether a key is in the shard's arc. The meta shard has no arc, and so no keys.
    #[must_use]
    pub fn owns(&self, key: &Key) -> bool {
        self.header.owns(key)
    }

    /// The state's level, by which it applies and encodes.
    #[must_use]
    pub fn level(&self) -> Level {
        self.header.level
    }

    /// The key's entry at the last index applied, whether or not the key is in the arc.
    ///
    /// # Errors
    /// If the key index fails. Its content can't be trusted any more, so the state has to be loaded again.
    pub fn get(&self, tree: &Tree<'_>, key: &Key) -> Result<Option<Entry>, StoreError> {
        Ok(self.stored(tree, key)?.map(|stored| stored.entry))
    }

    /// The same with the key's deadline.
    ///
    /// # Errors
    /// As [`Self::get`].
    #[inline]
    pub fn stored(&self, tree: &Tree<'_>, key: &Key) -> Result<Option<StoredEntry>, StoreError> {
        writer::stored(&self.memtables, tree, key)
    }

    /// Runs a rule of topics on the entries.
    pub(crate) fn with_lookup<T>(&self, tree: &Tree<'_>, rule: impl FnOnce(Lookup<'_>) -> T) -> Result<T, StoreError> {
        writer::with_lookup(&self.memtables, tree, rule)
    }

    /// The fate of the write that a token of this shard identifies.
    #[must_use]
    pub fn durability(&self, token: Token) -> TokenState {
        token_state::durability(&self.header, token)
    }

    /// A session, if it is known.
    #[must_use]
    pub fn session(&self, id: SessionId) -> Option<&Session> {
        self.sessions.get(id)
    }

    /// Encoded bytes of all sessions.
    #[must_use]
    pub fn sessions_bytes(&self) -> usize {
        self.sessions.bytes()
    }

    /// Bytes of memory that all sessions take, about.
    #[must_use]
    pub fn sessions_memory(&self) -> usize {
        self.sessions.memory()
    }

    /// Number of sessions.
    #[must_use]
    pub fn sessions_count(&self) -> usize {
        self.sessions.count()
    }

    /// The map of the cluster, as recorded in the meta shard; `None` while the cluster's level is the first, at which
    /// the map is that of the founding.
    #[must_use]
    pub fn map(&self) -> Option<ShardMap> {
        self.meta.map(&self.header)
    }

    /// The last hour of nodes that were silent in it, as recorded in the meta shard.
    #[must_use]
    pub fn downtimes(&self) -> &BTreeMap<NodeId, DowntimeHistory> {
        self.meta.cluster.downtimes()
    }

    /// Users and audit events, as recorded in the meta shard.
    #[must_use]
    pub fn user_store(&self) -> &std::sync::Arc<UserStore> {
        &self.meta.cluster.user_store
    }

    /// The standing decisions of administrators, as recorded in the meta shard.
    #[must_use]
    pub fn policy(&self) -> &Policy {
        &self.meta.cluster.policy
    }

    /// The shards whose preferred leader an operator has chosen, as recorded in the meta shard.
    #[must_use]
    pub fn chosen_leaders(&self) -> &BTreeSet<ShardId> {
        &self.meta.cluster.chosen_leaders
    }

    /// The nodes of the cluster, as recorded in the meta shard.
    #[must_use]
    pub fn nodes(&self) -> &BTreeMap<NodeId, NodeDescription> {
        &self.meta.nodes
    }

    /// The shard's time, as the last entry with one has set it.
    #[must_use]
    pub fn time(&self) -> LogTime {
        self.header.time
    }

    /// Whether keys may have deadlines.
    #[must_use]
    pub fn has_deadlines(&self) -> bool {
        self.deadlines.any()
    }

    /// Whether the leader has to note the time in the log.
    #[must_use]
    pub fn is_time_record_due(&self, now: LogTime) -> bool {
        self.deadlines.is_time_record_due(&self.header, now)
    }

    /// The first keys that are due at this time, with their deadlines. The next call continues where this one had to
    /// stop.
    ///
    /// # Errors
    /// If the key index fails.
    pub(crate) fn due_keys(
        &mut self,
        tree: &Tree<'_>,
        now: LogTime,
        appended_bytes_max: u64,
    ) -> Result<DueKeys, StoreError> {
        let Self { header, memtables, locks, deadlines, .. } = self;
        deadlines.due(&mut ExpirySearch { header, memtables, tree, locks, now, appended_bytes_max })
    }

    /// Orders the memtables further, until the budget of bytes is used up. Returns whether [`Self::page`] may be
    /// called.
    pub fn order(&mut self, budget: &mut usize) -> bool {
        self.memtables.order(budget)
    }

    /// The first entries of a range at these positions, which must be the shard's own. Also returns the bytes of work
    /// that it took. The tables must be [ordered](Self::order). Times to live count from `now`.
    ///
    /// # Errors
    /// If the key index fails.
    pub fn page(
        &self,
        tree: &Tree<'_>,
        request: &PageRequest,
        arc: Arc,
        now: LogTime,
    ) -> Result<(Page, usize), StoreError> {
        pages::page(&self.memtables, tree, request, arc, now)
    }

    /// The split child that has this position, until the split is settled.
    #[must_use]
    pub fn split_child_at(&self, position: Position) -> Option<&SplitChild> {
        self.header.offshoots.iter().find(|child| child.arc().contains(position))
    }

    /// The lock of a key, whether or not the key is in the arc.
    #[inline]
    #[must_use]
    pub fn lock_of(&self, key: &Key) -> Option<&KeyLock> {
        self.locks.of(key)
    }

    /// A lock on any key of a partition.
    pub(crate) fn lock_in(&self, partition: &Partition) -> Option<&KeyLock> {
        self.locks.in_partition(partition)
    }

    /// A lock for which a transaction in one shard has to wait.
    #[must_use]
    pub fn lock_blocking(&self, transaction: &Transaction) -> Option<&KeyLock> {
        self.locks.blocking(transaction)
    }

    /// Whether a lock is held at a position of the arc.
    #[must_use]
    pub fn holds(&self, lock: LockId) -> bool {
        self.header.has_position(lock.position) && self.locks.has(lock)
    }

    /// The locks in the arc.
    pub fn locks(&self) -> impl Iterator<Item = &KeyLock> {
        self.locks.iter().filter(|lock| self.owns(&lock.key))
    }

    /// The locks in a range and in both arcs, from the range's beginning on.
    pub fn locks_within<'a>(&'a self, range: &'a KeyRange, arc: Arc) -> impl Iterator<Item = &'a KeyLock> {
        self.locks.within(range).filter(move |lock| arc.contains(lock.id().position) && self.owns(&lock.key))
    }

    /// The commit list, as far as its transactions have their primary keys in the arc.
    pub fn commit_list(&self) -> impl Iterator<Item = (Position, LockId)> {
        self.locks.commit_list().iter().copied().filter(|(primary, _)| self.header.has_position(*primary))
    }

    /// Whether a transaction whose primary shard this is may still commit.
    #[must_use]
    pub fn is_undecided(&self, owner: &TransactionId) -> bool {
        two_phase::decision_on(&self.sessions, owner).is_none()
    }
}
