//! Queries on a shard's state. None of them modifies a record or the header.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    ChangedKeys, ChangedPage, ShardState,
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
    transactions::{groups::CounterGroup, locks::KeyLock, two_phase},
};
use crate::{
    model::{
        command::two_phase::{LockId, TransactionId},
        level::Level,
        policy::Policy,
        range::KeyRange,
        shard_map::{Arc, NodeDescription, ShardMap},
        topic::Partition,
        transaction::Access,
        types::{Entry, Epoch, Key, LogIndex, LogTime, NodeId, Position, Revision, SessionId, ShardId, Term, Token},
        users::UserStore,
    },
    routing::scan::{Page, PageRequest},
    storage::disk::StoreError,
    topics::Lookup,
};

impl ShardState {
    /// Returns the index and term of the last applied log entry.
    #[must_use]
    pub fn applied(&self) -> (LogIndex, Term) {
        (self.header.index, self.header.term)
    }

    /// Returns the last revision that the shard has assigned.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.header.revision
    }

    /// Returns the shard's epoch, a version number for its hash range. This is the epoch as of the shard's creation or
    /// last split.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.header.epoch
    }

    /// Returns the arc of the hash ring that the shard owns, or `None` for the meta shard.
    #[must_use]
    pub fn arc(&self) -> Option<Arc> {
        self.header.arc
    }

    /// Returns the shard state's header, which holds the metadata that is not stored as key-value records, such as the
    /// applied index and the revision.
    #[must_use]
    pub fn header(&self) -> &StateHeader {
        &self.header
    }

    /// Returns whether `key` falls into the shard's hash range. The meta shard has no hash range, and owns no keys.
    #[must_use]
    pub fn owns(&self, key: &Key) -> bool {
        self.header.owns(key)
    }

    /// Returns the state's feature level, which determines how it applies commands and encodes records.
    #[must_use]
    pub fn level(&self) -> Level {
        self.header.level
    }

    /// Returns the entry for `key` as of the applied index, regardless of whether this shard owns the key.
    ///
    /// # Errors
    /// Fails if the key index fails. Its contents can then no longer be trusted, so the state must be reloaded.
    pub fn get(&self, tree: &Tree<'_>, key: &Key) -> Result<Option<Entry>, StoreError> {
        Ok(self.stored(tree, key)?.map(|stored| stored.entry))
    }

    /// Returns the entry for `key` together with its expiry deadline, regardless of whether this shard owns the key.
    ///
    /// # Errors
    /// See [`Self::get`].
    #[inline]
    pub fn stored(&self, tree: &Tree<'_>, key: &Key) -> Result<Option<StoredEntry>, StoreError> {
        writer::stored(&self.memtables, tree, key)
    }

    /// Runs the closure `rule`, passing it a function that looks up this shard's entries by key. This is how the topic
    /// code reads the state.
    pub(crate) fn with_lookup<T>(&self, tree: &Tree<'_>, rule: impl FnOnce(Lookup<'_>) -> T) -> Result<T, StoreError> {
        writer::with_lookup(&self.memtables, tree, rule)
    }

    /// Returns the durability status of the write identified by `token`, which must come from this shard.
    #[must_use]
    pub fn durability(&self, token: Token) -> TokenState {
        token_state::durability(&self.header, token)
    }

    /// Returns the client session with the given id, if it exists.
    #[must_use]
    pub fn session(&self, id: SessionId) -> Option<&Session> {
        self.sessions.get(id)
    }

    /// Returns the total encoded size of all client sessions, in bytes.
    #[must_use]
    pub fn sessions_bytes(&self) -> usize {
        self.sessions.bytes()
    }

    /// Returns the approximate memory used by all client sessions, in bytes.
    #[must_use]
    pub fn sessions_memory(&self) -> usize {
        self.sessions.memory()
    }

    /// Returns the number of client sessions.
    #[must_use]
    pub fn sessions_count(&self) -> usize {
        self.sessions.count()
    }

    /// Returns the shard map recorded in the meta shard. Returns `None` in other shards, and at the first feature
    /// level, where the cluster still uses its bootstrap map.
    #[must_use]
    pub fn map(&self) -> Option<ShardMap> {
        self.meta.map(&self.header)
    }

    /// Returns the per-minute downtime of each node that was unresponsive in the last hour, as recorded in the meta
    /// shard.
    #[must_use]
    pub fn downtimes(&self) -> &BTreeMap<NodeId, DowntimeHistory> {
        self.meta.cluster.downtimes()
    }

    /// Returns the users and audit events, as recorded in the meta shard.
    #[must_use]
    pub fn user_store(&self) -> &std::sync::Arc<UserStore> {
        &self.meta.cluster.user_store
    }

    /// Returns the cluster-wide policy set by administrators, as recorded in the meta shard.
    #[must_use]
    pub fn policy(&self) -> &Policy {
        &self.meta.cluster.policy
    }

    /// Returns the shards whose preferred leader was chosen by an operator, as recorded in the meta shard.
    #[must_use]
    pub fn chosen_leaders(&self) -> &BTreeSet<ShardId> {
        &self.meta.cluster.chosen_leaders
    }

    /// Returns the descriptions of the cluster's nodes, as recorded in the meta shard.
    #[must_use]
    pub fn nodes(&self) -> &BTreeMap<NodeId, NodeDescription> {
        &self.meta.nodes
    }

    /// Returns the shard's time, as set by the last log entry that carried a time.
    #[must_use]
    pub fn time(&self) -> LogTime {
        self.header.time
    }

    /// Returns whether any key may have a TTL.
    #[must_use]
    pub fn has_deadlines(&self) -> bool {
        self.deadlines.any()
    }

    /// Returns whether the leader should record the shard's time in the Raft log now.
    #[must_use]
    pub fn is_time_record_due(&self, now: LogTime) -> bool {
        self.deadlines.is_time_record_due(&self.header, now)
    }

    /// Returns the first batch of keys that are due to expire at `now`, with their deadlines. The next call continues
    /// from where this one stopped.
    ///
    /// # Errors
    /// Fails if the key index fails.
    pub(crate) fn due_keys(
        &mut self,
        tree: &Tree<'_>,
        now: LogTime,
        appended_bytes_max: u64,
    ) -> Result<DueKeys, StoreError> {
        let Self { header, memtables, locks, deadlines, .. } = self;
        deadlines.due(&mut ExpirySearch { header, memtables, tree, locks, now, appended_bytes_max })
    }

    /// Continues sorting the memtables until `budget` (in bytes) runs out. Returns whether they are fully sorted, so
    /// that [`Self::page`] may be called.
    pub fn order(&mut self, budget: &mut usize) -> bool {
        self.memtables.order(budget)
    }

    /// Reads the first page of entries in the requested range that lie in `arc`, which this shard must own. Also
    /// returns the work done, in bytes. The memtables must be [sorted](Self::order). Remaining TTLs are calculated from
    /// `now`.
    ///
    /// # Errors
    /// Fails if the key index fails.
    pub fn page(
        &self,
        tree: &Tree<'_>,
        request: &PageRequest,
        arc: Arc,
        now: LogTime,
    ) -> Result<(Page, usize), StoreError> {
        pages::page(&self.memtables, tree, request, arc, now)
    }

    /// Reads the first page of the keys that changed after a revision. The memtables must be [sorted](Self::order).
    ///
    /// # Errors
    /// Fails if the key index fails.
    pub fn changed_page(&self, tree: &Tree<'_>, keys: &ChangedKeys<'_>) -> Result<ChangedPage, StoreError> {
        keys.page(&self.memtables, tree)
    }

    /// Returns the child shard that now owns the hash ring `position`, if the position was split off from this shard
    /// and the split is not complete yet.
    #[must_use]
    pub fn split_child_at(&self, position: Position) -> Option<&SplitChild> {
        self.header.offshoots.iter().find(|child| child.arc().contains(position))
    }

    /// Returns the write lock on `key` or one of its read or range locks, if any, regardless of whether this shard owns
    /// the key.
    #[inline]
    #[must_use]
    pub fn lock_of(&self, key: &Key) -> Option<&KeyLock> {
        self.locks.of(key)
    }

    /// Returns one of the transaction locks on the topic partition's keys, or `None` if none of its keys is locked.
    pub(crate) fn lock_in(&self, partition: &Partition) -> Option<&KeyLock> {
        self.locks.in_partition(partition)
    }

    /// Iterates over the locks that conflict with an `access` to `key`.
    pub(crate) fn conflicting_locks(&self, key: &Key, access: Access) -> impl Iterator<Item = &KeyLock> + use<'_> {
        self.locks.conflicting(key, access.is_exclusive(self.header.level))
    }

    /// Returns the counter group on `key`, if there is one.
    pub(crate) fn counter_group(&self, key: &Key) -> Option<&CounterGroup> {
        self.locks.group(key)
    }

    /// Returns the counter's key if `lock` is a member of a counter group.
    pub(crate) fn counter_of(&self, lock: LockId) -> Option<&Key> {
        self.locks.get(lock).map(|lock| &lock.key).filter(|key| self.locks.group(key).is_some())
    }

    /// Returns whether the transaction `owner` holds a lock on `key`.
    pub(crate) fn is_locked_by(&self, key: &Key, owner: &TransactionId) -> bool {
        self.locks.held_by(key.as_bytes(), owner).next().is_some()
    }

    /// Returns whether `lock` is currently held and its key belongs to this shard.
    #[must_use]
    pub fn holds(&self, lock: LockId) -> bool {
        self.header.has_position(lock.position) && self.locks.has(lock)
    }

    /// Returns the transaction locks on keys that this shard owns.
    pub fn locks(&self) -> impl Iterator<Item = &KeyLock> {
        self.locks.iter().filter(|lock| self.owns(&lock.key))
    }

    /// Returns the write locks on keys in `range` that lie both in `arc` and in this shard's own arc, in key order.
    pub fn write_locks_within(&self, range: &KeyRange, arc: Arc) -> impl Iterator<Item = &KeyLock> {
        self.locks
            .write_locks_within(range)
            .filter(move |lock| arc.contains(lock.id().position) && self.owns(&lock.key))
    }

    /// Returns the shard's commit list: the locks of the cross-shard transactions that it has recorded as committed.
    /// Each lock id is paired with the hash ring position of its transaction's primary key. Transactions whose primary
    /// key is outside the shard's hash range are omitted.
    pub fn commit_list(&self) -> impl Iterator<Item = (Position, LockId)> {
        self.locks.commit_list().iter().copied().filter(|(primary, _)| self.header.has_position(*primary))
    }

    /// Returns whether the transaction `owner` is undecided and may still commit. This shard must be the transaction's
    /// primary shard, which decides its outcome.
    #[must_use]
    pub fn is_undecided(&self, owner: &TransactionId) -> bool {
        two_phase::decision_on(&self.sessions, owner).is_none()
    }
}
