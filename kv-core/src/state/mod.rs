//! The replicated state of one shard: a deterministic function of its log.
//!
//! [`ShardState::apply`] applies committed entries in order, with the commands of [`crate::model::command`]. No code
//! here depends on a clock, on random numbers or on an undefined map order. So all replicas have the same state at the
//! same index, can prove it by a [digest](record::digest), and answer a repeated command in the same way.
//!
//! The parts, each of which uses only those above it:
//!
//! | folder | holds |
//! |---|---|
//! | [`record`] | the stored form of everything: keys of records, the header, the digest |
//! | [`memtable`] | the records that changed since the last checkpoint, in front of the key index |
//! | [`sessions`] | the outcomes of writes that a client may send again |
//! | [`entries`] | writes, deadlines and pages of the users' keys |
//! | [`transactions`] | locks, and the steps of two-phase commit |
//! | [`meta`] | nodes, shards and users, in the meta shard only |
//! | [`pin`] | the entries at one index, for snapshots |
//!
//! Sessions, locks and the meta shard's records are completely in memory. [`ShardState::freeze`] returns the records
//! that changed since the last freeze, with the [`StateHeader`], and the checkpoint worker writes these. The replica
//! decides which entries are applied and when.

mod apply;
mod entries;
mod full_digest;
pub mod memtable;
pub mod meta;
mod old_records;
pub mod pin;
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
    record::{SPACE_COMMIT_LIST, SPACE_LOCKS, StateHeader},
    sessions::{SessionBounds, Sessions},
    transactions::locks::Locks,
};
pub use self::{
    entries::deadlines::TIME_RECORD_INTERVAL_MICROS_MAX, memtable::tables::Tree, record::token_state::TokenState,
    sessions::Session,
};
use crate::model::{
    codec::CodecError,
    command::two_phase::Change,
    level::Level,
    types::{LogIndex, SessionId},
};

/// The state of one shard at the last index applied.
#[derive(Clone, Debug)]
pub struct ShardState {
    header: StateHeader,
    memtables: Memtables,
    sessions: Sessions,
    locks: Locks,
    meta: MetaShard,
    deadlines: Deadlines,
    /// Whether an entry was applied since the last freeze.
    changed: bool,
    /// Bytes of values that commands have read, until they are taken. It is in no digest.
    read_bytes: usize,
    /// Bytes of the heads of partitions that the present entry has read.
    head_bytes: usize,
    /// The changes that the last entry has computed, until they are taken.
    computed: Vec<Change>,
}

impl ShardState {
    /// The state of a checkpoint, or the initial state of a shard. Entries are read from the tree. `resident` has the
    /// other records that [stay in memory](record::is_resident).
    ///
    /// # Errors
    /// If one of these records does not decode.
    pub fn from_header(
        header: StateHeader,
        session_records: Vec<(SessionId, Bytes)>,
        resident: Vec<(Bytes, Bytes)>,
    ) -> Result<Self, CodecError> {
        let mut sessions = Sessions::default();
        let mut locks = Locks::default();
        let mut meta = MetaShard::default();

        for (id, encoded) in session_records {
            // Below this level the numbers of sessions only rise, so one above the last number shows damage.
            if id > header.last_session && header.level < Level::GENERATIONS {
                return Err(CodecError("sessions up to the last number given"));
            }
            sessions.restore(id, encoded)?;
        }

        // The files keep the records of a dropped child until the next base merge, but those are no part of the state.
        for (key, encoded) in resident.into_iter().filter(|(key, _)| !header.is_dropped(key)) {
            match key.first() {
                Some(&(SPACE_LOCKS | SPACE_COMMIT_LIST)) => locks.restore(&key, encoded)?,
                _ => meta.restore(&key, encoded)?,
            }
        }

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
        assert!(!self.changed, "the seed is set before the first change");
        assert!(self.memtables.active.bytes() == 0, "the seed is set before the first change");
        self.memtables = Memtables::with_seed(seed);
        self
    }

    /// The bounds of its sessions.
    #[must_use]
    pub fn session_bounds(&self) -> SessionBounds {
        self.sessions.bounds()
    }

    /// Bytes of the records that changed since the last freeze, without sessions.
    #[must_use]
    pub fn active_bytes(&self) -> usize {
        self.memtables.active.bytes()
    }

    /// Bytes of the records that are being written into the tree.
    #[must_use]
    pub fn frozen_bytes(&self) -> usize {
        self.memtables.frozen.as_ref().map_or(0, |(_, table)| table.bytes())
    }

    /// Whether a frozen memtable is not yet in the tree.
    #[must_use]
    pub fn has_frozen(&self) -> bool {
        self.memtables.frozen.is_some()
    }

    /// Whether anything was applied since the last freeze.
    #[must_use]
    pub fn is_changed(&self) -> bool {
        self.changed
    }

    /// Returns the records that changed since the last freeze, for a checkpoint at the last index applied. Lookups use
    /// the frozen memtable until [`ShardState::drop_frozen`].
    ///
    /// # Panics
    /// If the memtable frozen before is still held.
    pub fn freeze(&mut self) -> (FrozenMemtable, StateHeader) {
        // A session changes with each of its writes, so it is encoded only here, once for each checkpoint.
        for (key, record) in self.sessions.take_changes() {
            self.memtables.active.set(&key, record.as_deref());
        }
        self.changed = false;
        (self.memtables.freeze(self.header.index), self.header.clone())
    }

    /// Removes the memtable that was frozen at this index, because its records are in the tree. The caller gets it,
    /// since freeing it takes a while.
    pub fn drop_frozen(&mut self, index: LogIndex) -> Option<FrozenMemtable> {
        self.memtables.drop_frozen(index)
    }

    /// Changes the state without a log entry, as a flipped bit in memory would: a record of the active memtable, or, if
    /// it has none, the last revision. Only for the simulator.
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
