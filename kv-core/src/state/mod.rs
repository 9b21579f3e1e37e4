//! The replicated state of one shard, which is a deterministic function of its Raft log.
//!
//! [`ShardState::apply`] applies committed entries in order, executing the commands defined in
//! [`crate::model::command`]. No code here depends on a clock, random numbers or an undefined map iteration order. All
//! replicas therefore have the same state at the same index, can verify this by comparing [digests](record::digest),
//! and respond to a retried command in the same way.
//!
//! Each of the following modules only depends on the ones above it:
//!
//! | module | contents |
//! |---|---|
//! | [`record`] | the storage format: record keys, the header and the digest |
//! | [`memtable`] | the records changed since the last checkpoint, layered over the key index |
//! | [`sessions`] | the cached outcomes of writes that a client may retry |
//! | [`entries`] | writes, TTLs and scans of user keys |
//! | [`transactions`] | locks and the steps of two-phase commit |
//! | [`meta`] | nodes, shards and users, in the meta shard only |
//! | [`pin`] | a view of the entries at one log index, for snapshots |
//!
//! Sessions, locks and the meta shard's records are kept entirely in memory. [`ShardState::freeze`] returns the records
//! changed since the last freeze, together with the [`StateHeader`], for the checkpoint worker to write. The replica
//! decides which entries are applied, and when.

mod apply;
mod entries;
mod full_digest;
pub mod memtable;
pub mod meta;
pub mod pin;
mod prefetch;
mod queries;
pub mod record;
pub mod sessions;
#[cfg(test)]
mod tests;
pub mod transactions;

use bytes::Bytes;

pub(crate) use self::entries::due::{DueKeys, EXPIRY_KEYS_MAX};
use self::{
    entries::deadlines::Deadlines,
    memtable::{FrozenMemtable, tables::Memtables},
    meta::shard::MetaShard,
    record::{SPACE_ADDITIONAL_LOCKS, SPACE_COMMIT_LIST, SPACE_LOCKS, StateHeader},
    sessions::{SessionBounds, Sessions},
    transactions::locks::Locks,
};
pub use self::{
    entries::{
        changed::{ChangedKeys, ChangedPage},
        deadlines::TIME_RECORD_INTERVAL_MICROS_MAX,
    },
    memtable::tables::Tree,
    record::token_state::TokenState,
    sessions::Session,
};
use crate::model::{
    codec::CodecError,
    command::two_phase::Change,
    level::Level,
    types::{LogIndex, SessionId},
};

/// The replicated state of one shard, as of its last applied log index.
#[derive(Clone, Debug)]
pub struct ShardState {
    header: StateHeader,
    memtables: Memtables,
    sessions: Sessions,
    locks: Locks,
    meta: MetaShard,
    deadlines: Deadlines,
    /// Whether any log entry was applied since the memtable was last frozen.
    changed: bool,
    /// Number of value bytes that commands have read since the last `take_read_bytes`. Not covered by the digest.
    read_bytes: usize,
    /// Number of bytes of topic partition metadata (head records) read so far while applying the current log entry.
    head_bytes: usize,
    /// The key changes computed while applying the last log entry, such as a transaction's increments and a topic
    /// command's writes. Kept until `take_computed` is called.
    computed: Vec<Change>,
}

impl ShardState {
    /// Creates a shard's state from a checkpoint, or creates the initial state of a new shard. User entries are read
    /// from the key index on demand. `resident` holds the records that are [always kept in
    /// memory](record::is_resident), apart from sessions: transaction locks and the meta shard's records.
    ///
    /// # Errors
    /// Fails if a session or resident record can't be decoded.
    pub fn from_header(
        header: StateHeader,
        session_records: Vec<(SessionId, Bytes)>,
        resident: Vec<(Bytes, Bytes)>,
    ) -> Result<Self, CodecError> {
        let mut sessions = Sessions::default();
        let mut locks = Locks::default();
        let mut meta = MetaShard::default();

        for (id, encoded) in session_records {
            // Below this feature level, session ids only increase, so an id above the last one assigned indicates
            // corruption.
            if id > header.last_session && header.level < Level::GENERATIONS {
                return Err(CodecError("sessions up to the last number given"));
            }
            sessions.restore(id, encoded)?;
        }

        // The files keep a dropped child shard's records until the next major compaction, but they are not part of the
        // state.
        for (key, encoded) in resident.into_iter().filter(|(key, _)| !header.is_dropped(key)) {
            match key.first() {
                Some(&(SPACE_LOCKS | SPACE_ADDITIONAL_LOCKS | SPACE_COMMIT_LIST)) => locks.restore(&key, encoded)?,
                _ => meta.restore(&key, encoded)?,
            }
        }

        point!(SharedLockLoaded if locks.iter().any(|lock| lock.is_additional && locks.group(&lock.key).is_none()));
        point!(CounterGroupLoaded if locks.iter().any(|lock| locks.group(&lock.key).is_some()));
        point!(RangeLockLoaded if locks.iter().any(|lock| lock.range_end.is_some()));

        let memtables = Memtables::default();
        let deadlines = Deadlines::unknown(&header);
        Ok(Self {
            header,
            memtables,
            sessions,
            locks,
            meta,
            deadlines,
            changed: false,
            read_bytes: 0,
            head_bytes: 0,
            computed: Vec::new(),
        })
    }

    /// Sets the limits on the state's client sessions, which take effect from the next command.
    #[must_use]
    pub fn with_session_bounds(mut self, bounds: SessionBounds) -> Self {
        self.sessions.set_bounds(bounds);
        self
    }

    /// Sets the seed of the memtables' hash function. The seed affects neither the state's contents nor the order of
    /// its records.
    ///
    /// # Panics
    /// Panics if the state has changed since it was created, because its records could no longer be found.
    #[must_use]
    pub fn with_table_seed(mut self, seed: u64) -> Self {
        assert!(!self.changed, "the seed is set before the first change");
        assert!(self.memtables.active.bytes() == 0, "the seed is set before the first change");
        self.memtables = Memtables::with_seed(seed);
        self
    }

    /// Returns the limits on the state's client sessions.
    #[must_use]
    pub fn session_bounds(&self) -> SessionBounds {
        self.sessions.bounds()
    }

    /// Returns the size in bytes of the active memtable, which holds the records changed since the last freeze,
    /// excluding sessions.
    #[must_use]
    pub fn active_bytes(&self) -> usize {
        self.memtables.active.bytes()
    }

    /// Returns the size in bytes of the frozen memtable that is being written to a checkpoint, or 0 if there is none.
    #[must_use]
    pub fn frozen_bytes(&self) -> usize {
        self.memtables.frozen.as_ref().map_or(0, |(_, table)| table.bytes())
    }

    /// Returns whether there is a frozen memtable that has not been added to the key index yet.
    #[must_use]
    pub fn has_frozen(&self) -> bool {
        self.memtables.frozen.is_some()
    }

    /// Returns whether any log entry was applied since the memtable was last frozen.
    #[must_use]
    pub fn is_changed(&self) -> bool {
        self.changed
    }

    /// Freezes the active memtable for a checkpoint at the applied index, and returns it with the state's header.
    /// Lookups keep using the frozen memtable until [`ShardState::drop_frozen`] is called.
    ///
    /// # Panics
    /// Panics if the previous frozen memtable has not been dropped yet.
    pub fn freeze(&mut self) -> (FrozenMemtable, StateHeader) {
        // A session changes with every write, so only encode it here, once per checkpoint.
        for (key, record) in self.sessions.take_changes() {
            self.memtables.active.set(&key, record.as_deref());
        }
        self.changed = false;
        (self.memtables.freeze(self.header.index), self.header.clone())
    }

    /// Removes the memtable that was frozen at `index`, now that its records are in the key index. It is returned to
    /// the caller, because freeing it is slow.
    pub fn drop_frozen(&mut self, index: LogIndex) -> Option<FrozenMemtable> {
        self.memtables.drop_frozen(index)
    }

    /// Corrupts the state without a log entry, like a bit flip in memory. Modifies an entry in the active memtable, or
    /// the last revision if there is no suitable entry. Only for use by the simulator.
    #[doc(hidden)]
    pub fn corrupt(&mut self, random: u64) {
        let table = &mut self.memtables.active;
        let is_entry = |(key, value): &(&[u8], Option<&[u8]>)| {
            key.first() == Some(&record::SPACE_ENTRIES) && value.is_some_and(|value| !value.is_empty())
        };
        let entries: Vec<_> = table.sorted().filter(is_entry).collect();
        let picked = random.checked_rem(entries.len() as u64).and_then(|at| entries.get(usize::try_from(at).ok()?));
        let Some((key, Some(value))) = picked else {
            self.header.revision = self.header.revision.next();
            return;
        };
        let key = key.to_vec();
        let mut corrupted = value.to_vec();
        *corrupted.last_mut().expect("only non-empty values are picked") ^= 1 << (random >> 32 & 7);
        table.set(&key, Some(&corrupted));
    }
}
