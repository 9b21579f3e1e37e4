//! The replicated state of one shard: a deterministic function of its log.
//!
//! [`ShardState::apply`] applies committed entries in order, with the commands of [`crate::model::command`]. No code here
//! depends on a clock, on random numbers or on an undefined map order. So all replicas have the same state at the same
//! index, can prove it by a [`digest`], and answer a repeated command in the same way.
//!
//! Users' entries are in memory tables in front of a tree ([`tables`]). Sessions, [`locks`] and the descriptions of the
//! cluster's nodes are completely in memory. [`ShardState::freeze`] returns the records that changed since the last freeze, with
//! the [`StateHeader`]. A checkpoint writes these.
//!
//! The replica decides which entries are applied and when. The checkpoint worker handles the files.

mod apply;
pub mod codec;
mod deadlines;
pub mod digest;
mod full_digest;
pub mod generations;
pub mod memtable;
pub mod meta;
mod pages;
pub mod record;
pub mod sessions;
mod split_child;
#[cfg(test)]
mod tests;
pub mod token_state;
pub mod transactions;
mod writes;

use std::collections::BTreeMap;

use bytes::Bytes;

use self::{
    codec::{Stored, decode_record, entry_key, node_key},
    record::{FrozenTable, RecordKey, SPACE_LISTED, SPACE_LOCKS, StateHeader},
    sessions::{SessionBounds, Sessions},
};
pub use self::{deadlines::NOTE_MICROS, sessions::Session, token_state::TokenState};
pub use crate::state::memtable::tables::Tree;
use crate::{
    model::{
        codec::{CodecError, Reader},
        configuration::{ConfigurationChange, NotAdmitted},
        level::Level,
        ring,
        shard_map::{Arc, NodeDescription, ShardMap},
        types::{Entry, Epoch, Key, LogIndex, MapVersion, NodeId, Revision, SessionId, Term, Token},
        users::Ledger,
    },
    state::{
        memtable::tables::Tables,
        meta::{ClusterState, is_cluster_key, silence::Silence},
        transactions::locks::Locks,
    },
    storage::disk::{StateStore, StoreError},
};

/// The state of one shard at the last index applied.
#[derive(Clone, Debug)]
pub struct ShardState {
    header: StateHeader,
    tables: Tables,
    sessions: Sessions,
    locks: Locks,
    nodes: BTreeMap<NodeId, NodeDescription>,
    cluster: ClusterState,
    changed: bool,
    /// No row of a deadline in the arc is below this key; `None` if there is none. It only saves work, and is in no digest.
    first_row: Option<RecordKey>,
    /// Bytes of values that commands have read, until they are taken. In no digest either.
    read_bytes: usize,
}

impl ShardState {
    /// The state of a checkpoint, or the initial state of a shard. Entries are read from the tree. `resident` has the
    /// other records that [stay in memory](record::is_resident).
    ///
    /// # Errors
    /// If one of these records does not decode.
    pub fn from_header(
        header: StateHeader,
        sessions: Vec<(SessionId, Bytes)>,
        resident: Vec<(Bytes, Bytes)>,
    ) -> Result<Self, CodecError> {
        Self::restore(header, sessions, resident, Sessions::default())
    }

    /// Sets the bounds of its sessions, which apply from the next command on.
    #[must_use]
    pub fn with_session_bounds(mut self, bounds: SessionBounds) -> Self {
        self.sessions.set_bounds(bounds);
        self
    }

    /// Sets the seed of the hash by which records are found. It does not affect the state, nor the order of its
    /// records.
    ///
    /// # Panics
    /// If the state has changed since it was made, because its records could not be found any more.
    #[must_use]
    pub fn with_table_seed(mut self, seed: u64) -> Self {
        assert!(!self.changed && self.tables.active.bytes() == 0, "the seed is set before the first change");
        self.tables = Tables::with_seed(seed);
        self
    }

    /// The bounds of its sessions.
    #[must_use]
    pub fn session_bounds(&self) -> SessionBounds {
        self.sessions.bounds()
    }

    fn restore(
        header: StateHeader,
        session_records: Vec<(SessionId, Bytes)>,
        resident: Vec<(Bytes, Bytes)>,
        mut sessions: Sessions,
    ) -> Result<Self, CodecError> {
        for (id, encoded) in session_records {
            if id > header.last_session && header.level < Level::GENERATIONS {
                return Err(CodecError("sessions up to the last number given"));
            }
            sessions.restore(id, encoded)?;
        }
        let mut nodes = BTreeMap::new();
        let mut cluster = ClusterState::default();
        let mut locks = Locks::default();
        for (key, encoded) in resident {
            if matches!(key.first(), Some(&(SPACE_LOCKS | SPACE_LISTED))) {
                locks.restore(&key, encoded)?;
                continue;
            }
            if is_cluster_key(&key) {
                cluster.restore(&key, encoded)?;
                continue;
            }
            let mut reader = Reader::new(encoded);
            let node = NodeDescription::decode(&mut reader)?;
            reader.finish()?;
            if *key != *node_key(node.node) {
                return Err(CodecError("a node under its own number"));
            }
            nodes.insert(node.node, node);
        }
        let mut state = Self {
            header,
            tables: Tables::default(),
            sessions,
            locks,
            nodes,
            cluster,
            changed: false,
            first_row: None,
            read_bytes: 0,
        };
        state.search_rows_anew();
        Ok(state)
    }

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
        self.arc().is_some_and(|arc| arc.contains(ring::position(key.as_bytes())))
    }

    /// The state's level, by which it applies and encodes.
    #[must_use]
    pub fn level(&self) -> Level {
        self.header.level
    }

    /// Applies an entry that changes the configuration. One that the configuration does not admit changes nothing.
    ///
    /// # Errors
    /// If it was not admitted.
    pub fn apply_configuration(
        &mut self,
        index: LogIndex,
        term: Term,
        change: &ConfigurationChange,
    ) -> Result<(), NotAdmitted> {
        self.advance(index, term);
        let present = self.header.configurations.last().map(|(_, configuration)| configuration);
        let next = present.ok_or(NotAdmitted)?.after(change)?;
        self.header.configurations.push((index, next));
        Ok(())
    }

    /// Forgets the configurations that were replaced before this index. Keeps the one that is valid at the index,
    /// because a checkpoint needs them from the start of the log on.
    pub fn forget_configurations_before(&mut self, index: LogIndex) {
        let upto = self.header.configurations.partition_point(|(from, _)| *from <= index);
        self.header.configurations.drain(..upto.saturating_sub(1));
    }

    /// The key's entry at the last index applied, whether or not the key is in the arc.
    ///
    /// # Errors
    /// If the key index fails. Its content can't be trusted any more, so the state has to be loaded again.
    pub fn get<S: StateStore>(&self, tree: &Tree<'_, S>, key: &Key) -> Result<Option<Entry>, StoreError> {
        Ok(self.stored(tree, key)?.map(|stored| stored.entry))
    }

    /// The same with the key's deadline.
    ///
    /// # Errors
    /// As [`Self::get`].
    #[inline]
    pub fn stored<S: StateStore>(&self, tree: &Tree<'_, S>, key: &Key) -> Result<Option<Stored>, StoreError> {
        let record = self.tables.get(tree, &entry_key(key))?;
        record.map(decode_record).transpose().map_err(|error| StoreError(error.to_string()))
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

    /// Bytes of the records that changed since the last freeze, without sessions.
    #[must_use]
    pub fn active_bytes(&self) -> usize {
        self.tables.active.bytes()
    }

    /// Bytes of the records that are being written into the tree.
    #[must_use]
    pub fn frozen_bytes(&self) -> usize {
        self.tables.frozen.as_ref().map_or(0, |(_, table)| table.bytes())
    }

    /// Whether a frozen table is not yet in the tree.
    #[must_use]
    pub fn has_frozen(&self) -> bool {
        self.tables.frozen.is_some()
    }

    /// Whether anything was applied since the last freeze.
    #[must_use]
    pub fn is_changed(&self) -> bool {
        self.changed
    }

    /// Returns the records that changed since the last freeze, for a checkpoint at the last index applied. Lookups use
    /// the frozen table until [`ShardState::drop_frozen`].
    ///
    /// # Panics
    /// If the table frozen before is still held.
    pub fn freeze(&mut self) -> (FrozenTable, StateHeader) {
        for (key, record) in self.sessions.take_changes() {
            self.tables.active.set(&key, record.as_deref());
        }
        self.changed = false;
        (self.tables.freeze(self.header.index), self.header.clone())
    }

    /// Removes the table that was frozen at this index, because its records are in the tree. The caller gets it, since
    /// freeing it takes a while.
    pub fn drop_frozen(&mut self, index: LogIndex) -> Option<FrozenTable> {
        self.tables.drop_frozen(index)
    }

    /// Changes the state without a log entry, as a flipped bit in memory would: a record of the active table, or, if it
    /// has none, the last revision. Only for the simulator.
    #[doc(hidden)]
    pub fn damage(&mut self, random: u64) {
        let table = &mut self.tables.active;
        let is_entry = |(key, value): &(&[u8], Option<&[u8]>)| {
            key.first() == Some(&record::SPACE_ENTRIES) && value.is_some_and(|value| !value.is_empty())
        };
        let entries: Vec<_> = table.sorted().filter(is_entry).collect();
        let picked = random.checked_rem(entries.len() as u64).and_then(|at| entries.get(usize::try_from(at).ok()?));
        let Some((key, Some(value))) = picked else {
            self.header.revision = self.header.revision.next();
            return;
        };
        let (key, mut damaged) = (key.to_vec(), value.to_vec());
        *damaged.last_mut().expect("only non-empty values are picked") ^= 1 << (random >> 32 & 7);
        table.set(&key, Some(&damaged));
    }

    /// The map of the cluster, as recorded in the meta shard; `None` while the cluster's level is the first, at which the
    /// map is that of the founding.
    #[must_use]
    pub fn map(&self) -> Option<ShardMap> {
        let version = MapVersion(self.header.revision.0);
        let has_map = self.header.arc.is_none() && self.header.level >= Level::MEMBERS;
        has_map.then(|| self.cluster.map(self.header.level, version, &self.nodes))
    }

    /// The last hour of nodes that were silent in it, as recorded in the meta shard.
    #[must_use]
    pub fn silences(&self) -> &BTreeMap<NodeId, Silence> {
        self.cluster.silences()
    }

    /// Users and administrative acts, as recorded in the meta shard.
    #[must_use]
    pub fn ledger(&self) -> &std::sync::Arc<Ledger> {
        &self.cluster.ledger
    }

    /// The nodes of the cluster, as recorded in the meta shard.
    #[must_use]
    pub fn nodes(&self) -> &BTreeMap<NodeId, NodeDescription> {
        &self.nodes
    }

    fn advance(&mut self, index: LogIndex, term: Term) {
        assert_eq!(index, self.header.index.next(), "entries are applied one after the other");
        assert!(term >= self.header.term, "terms never decrease along a log");
        token_state::record_term(&mut self.header, index, term);
        self.changed = true;
    }
}
