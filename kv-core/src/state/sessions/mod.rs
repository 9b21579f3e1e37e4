//! Client sessions, which ensure that a retried write executes only once.
//!
//! A session belongs to one shard and one user, and is opened by a command in the Raft log. It caches the outcome of
//! every write that its client may still retry, including writes whose condition failed. Sessions are part of the
//! replicated state. Their size is measured in encoded bytes and their age in log positions, so every replica evicts
//! the same data at the same index, and no clock is involved.
//!
//! A shard holds at most [`SESSIONS_MAX`] sessions, with a total size of at most [`SESSION_BYTES_MAX`] bytes. When the
//! size limit is exceeded, the previous entries (old values) in cached outcomes are dropped first, starting with the
//! least recently used session. If that is not enough, or if there are too many sessions, whole sessions are evicted in
//! LRU order. The client of an evicted session receives `SessionExpired`, so a write is never silently executed twice.
//!
//! The sessions of many shards together can still exhaust a node's memory. In that case, the shards' leaders propose a
//! command that evicts the least recently used sessions.

mod outcomes;
#[cfg(feature = "files")]
pub(crate) mod sequences;
mod session;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

pub(crate) use self::session::{decode_session, encode_session};
pub use self::{
    outcomes::CachedOutcome,
    session::{LastApplied, Session},
};
use self::{outcomes::OUTCOME_BYTES, sequences::SequenceMap, session::empty_bytes};
use crate::{
    model::{
        codec::CodecError,
        command::{Action, Command, CommandOutcome, SessionStamp, Write},
        types::{Sequence, SessionId, UserId},
    },
    state::record::{RecordKey, codec::session_key},
};

/// Maximum number of open writes per session, that is, applied writes whose outcome the client has not acknowledged
/// yet. Additional writes are rejected with `SessionFull`.
pub const SESSION_OPEN_MAX: usize = 1_024;
/// Maximum number of sessions per shard. Above this limit, the least recently used sessions are evicted.
pub const SESSIONS_MAX: usize = 65_536;
/// Maximum total encoded size of a shard's sessions, in bytes. Above this limit, cached previous values are dropped
/// first, and then whole sessions.
pub const SESSION_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Maximum encoded size of one cached write outcome, in bytes. A larger outcome is cached without the key's previous
/// value.
pub const OUTCOME_BYTES_MAX: usize = 4 * 1024;
/// Approximate memory overhead of a session on top of its encoded size, in bytes. This value affects which sessions a
/// `TrimSessions` command evicts, so changing it would change the data format.
pub const SESSION_OVERHEAD_BYTES: usize = 256;

/// Limits on a shard's sessions. They determine what is evicted, so they must be identical on all replicas of a shard
/// and cannot be a per-node setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionBounds {
    /// Maximum number of sessions in the shard.
    pub sessions_max: usize,
    /// Maximum total encoded size of the shard's sessions, in bytes.
    pub bytes_max: usize,
    /// Maximum number of open (applied but unacknowledged) writes per session.
    pub open_max: usize,
    /// Maximum encoded size of one cached write outcome, in bytes. Must not exceed [`OUTCOME_BYTES_MAX`].
    pub outcome_bytes_max: usize,
}

impl Default for SessionBounds {
    fn default() -> Self {
        Self {
            sessions_max: SESSIONS_MAX,
            bytes_max: SESSION_BYTES_MAX,
            open_max: SESSION_OPEN_MAX,
            outcome_bytes_max: OUTCOME_BYTES_MAX,
        }
    }
}

/// Returns an upper bound on the number of bytes that applying `command` can add to a shard's sessions.
#[must_use]
pub fn session_bytes_added_max(command: &Command) -> usize {
    match command {
        Command::OpenSession(user) => empty_bytes(*user),
        Command::Write(Write { session: Some(_), action: Action::Increment(..), .. }) => OUTCOME_BYTES + 8,
        // A trim adds nothing, but it can evict any session, so treat it as exceeding the size limit.
        Command::TrimSessions(_) => SESSION_BYTES_MAX,
        Command::Transact(transaction) | Command::Restore(_, transaction) => {
            transaction.session.map_or(0, |_| OUTCOME_BYTES_MAX)
        }
        Command::Step(step) => step.stamp().map_or(0, |_| OUTCOME_BYTES_MAX),
        Command::Write(Write { session: Some(_), return_previous: false, .. }) => OUTCOME_BYTES,
        Command::Write(Write { session: Some(_), return_previous: true, .. }) => OUTCOME_BYTES_MAX,
        Command::Write(Write { session: None, .. })
        | Command::DescribeNode(_)
        | Command::Mark
        | Command::Time(_)
        | Command::Expire(_)
        | Command::RaiseLevel(_)
        | Command::TrimDeletions { .. }
        | Command::BeginGeneration(_)
        | Command::Recover { .. }
        | Command::Note(_)
        | Command::Split(_)
        | Command::Settle(_)
        | Command::Drop(_)
        | Command::Discard(_)
        | Command::Swept(_)
        | Command::Cluster(_) => 0,
    }
}

/// The session table of a shard.
///
/// Two maps, keyed by time of last use, order the sessions for LRU eviction. The maps are updated lazily, because
/// sessions are used far more often than they are evicted, so their keys may be out of date. The search for the least
/// recently used session refreshes any stale keys that it finds at the front of a map.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sessions {
    sessions: BTreeMap<SessionId, SessionSlot>,
    /// All sessions in LRU order, keyed by time of last use. The map is updated lazily, so a session may have been used
    /// more recently than its key says.
    by_use: BTreeMap<LastApplied, SessionId>,
    /// The sessions whose cached write outcomes include a key's previous value, in LRU order. May also contain sessions
    /// that no longer hold any such value.
    with_entries: BTreeMap<LastApplied, SessionId>,
    bytes: usize,
    bounds: SessionBounds,
    changed: BTreeSet<SessionId>,
    removed: BTreeSet<SessionId>,
}

/// A session together with its keys in the two LRU maps of `Sessions`.
#[derive(Clone, Debug)]
struct SessionSlot {
    session: Session,
    /// The session's current key in `Sessions::by_use`.
    by_use: LastApplied,
    /// The session's current key in `Sessions::with_entries`, or `None` if it is not in that map.
    with_entries: Option<LastApplied>,
    /// Whether the session is listed in `Sessions::changed`, to be written by the next checkpoint.
    is_changed: bool,
}

impl Sessions {
    /// Iterates over all sessions in ascending id order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (SessionId, &Session)> {
        self.sessions.iter().map(|(id, slot)| (*id, &slot.session))
    }

    /// Decodes a session record loaded from a checkpoint and adds it to the table.
    pub(crate) fn restore(&mut self, id: SessionId, encoded: Bytes) -> Result<(), CodecError> {
        let session = decode_session(encoded)?;
        if self.sessions.contains_key(&id) || self.by_use.contains_key(&session.last_applied) {
            return Err(CodecError("sessions that differ"));
        }
        self.insert(id, session);
        Ok(())
    }

    pub(crate) fn bounds(&self) -> SessionBounds {
        self.bounds
    }

    pub(crate) fn set_bounds(&mut self, bounds: SessionBounds) {
        self.bounds = bounds;
    }

    pub(crate) fn get(&self, id: SessionId) -> Option<&Session> {
        self.sessions.get(&id).map(|slot| &slot.session)
    }

    pub(crate) fn count(&self) -> usize {
        self.sessions.len()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn memory(&self) -> usize {
        self.bytes + SESSION_OVERHEAD_BYTES * self.sessions.len()
    }

    /// Evicts the least recently used sessions until the table uses at most `memory_max` bytes.
    pub(crate) fn trim(&mut self, memory_max: usize) {
        while self.memory() > memory_max {
            self.evict();
        }
    }

    pub(crate) fn open(&mut self, id: SessionId, at: LastApplied, owner: UserId) {
        debug_assert!(!self.sessions.contains_key(&id), "a new session has a number that is not in use");
        self.insert(id, Session::restore(owner, at, Sequence(0), SequenceMap::default()));
        self.mark_changed(id);
        self.enforce_bounds();
    }

    /// Checks a write against its session before it executes. Returns the response if the write must not execute, for
    /// example because it is a retry or the session has expired, or `None` if it should execute.
    pub(crate) fn answer(&mut self, stamp: SessionStamp, at: LastApplied) -> Option<CommandOutcome> {
        // Treat another user's session as unknown, so that nobody can read the outcomes of another user's writes.
        let Some(slot) = self.sessions.get_mut(&stamp.session).filter(|slot| slot.session.owner == stamp.user) else {
            point!(SessionUnknown);
            return Some(CommandOutcome::SessionExpired);
        };

        // Raising the floor drops outcomes, so subtract the session's size from the total here and add it back below.
        let session = &mut slot.session;
        self.bytes -= session.bytes;
        session.last_applied = at;
        // Look up the outcome before raising the floor, which may drop it.
        let cached = session.outcomes.get(stamp.sequence).cloned();
        session.raise_floor(stamp.floor);

        let answer = if let Some(cached) = cached {
            point!(SessionReplayed);
            point!(SessionReplayedConflict if matches!(cached, CachedOutcome::Conflict { .. }));
            Some(cached.into())
        } else if stamp.sequence < session.floor {
            point!(SessionFinished);
            Some(CommandOutcome::BelowSessionFloor)
        } else if session.open() >= self.bounds.open_max {
            point!(SessionFull);
            Some(CommandOutcome::SessionFull)
        } else {
            None
        };

        self.bytes += session.bytes;

        // Even a retried or rejected write updates the last-use time, which is part of the session's record.
        if !std::mem::replace(&mut slot.is_changed, true) {
            self.changed.insert(stamp.session);
        }
        answer
    }

    /// Caches the outcome of an executed write in its session, so that a retry gets the same response.
    pub(crate) fn cache_outcome(&mut self, stamp: SessionStamp, outcome: CachedOutcome) {
        let slot = self.sessions.get_mut(&stamp.session).expect("a write runs only in a session that is known");
        self.bytes -= slot.session.bytes;
        assert!(slot.is_changed, "the next checkpoint writes the session with its new outcome");
        slot.session.cache_outcome(stamp.sequence, outcome, self.bounds.outcome_bytes_max);
        self.bytes += slot.session.bytes;

        // Add the session to `with_entries` before enforcing the limits. Otherwise a whole session might be evicted
        // while there are still previous entries to drop.
        if slot.session.entries > 0 && slot.with_entries.is_none() {
            slot.with_entries = Some(slot.session.last_applied);
            self.with_entries.insert(slot.session.last_applied, stamp.session);
        }

        self.enforce_bounds();
    }

    /// Caches the outcome of a cross-shard transaction in its session, even if the session is full. The transaction's
    /// locks can't be released until it has an outcome.
    ///
    /// If the session already has twice the allowed number of unacknowledged writes, evicts the session instead. The
    /// transaction can then no longer commit, so its locks can be released too.
    pub(crate) fn force_cache_outcome(&mut self, stamp: SessionStamp, outcome: CachedOutcome) {
        let slot = self.sessions.get_mut(&stamp.session).expect("an undecided transaction has its session");

        // A `Resolve` step does not go through `answer`, so raise the floor here. That may free slots before the limit
        // is checked.
        self.bytes -= slot.session.bytes;
        slot.session.raise_floor(stamp.floor);
        self.bytes += slot.session.bytes;
        if slot.session.open() >= 2 * self.bounds.open_max {
            return self.remove(stamp.session);
        }

        self.mark_changed(stamp.session);
        self.cache_outcome(stamp, outcome);
    }

    /// Returns the records of all sessions that changed since the last call, with `None` as the tombstone of an evicted
    /// session.
    pub(crate) fn take_changes(&mut self) -> Vec<(RecordKey, Option<Bytes>)> {
        debug_assert_eq!(
            self.bytes,
            self.iter().map(|(_, session)| session.bytes).sum(),
            "the bytes are those of all sessions"
        );
        debug_assert_eq!(
            self.changed.len(),
            self.sessions.values().filter(|slot| slot.is_changed).count(),
            "a checkpoint gets every session that changed"
        );

        // Tombstones come first, because an evicted session's id may have been reused, and the later record wins.
        let mut records: Vec<_> =
            std::mem::take(&mut self.removed).into_iter().map(|id| (session_key(id), None)).collect();
        for id in std::mem::take(&mut self.changed) {
            let slot = self.sessions.get_mut(&id).expect("a dropped session is removed from the changed ones");
            slot.is_changed = false;
            debug_assert!(
                slot.session.entries == 0 || slot.with_entries.is_some(),
                "every previous entry can be found and dropped"
            );
            records.push((session_key(id), Some(encode_session(&slot.session))));
        }
        records
    }

    fn enforce_bounds(&mut self) {
        while self.sessions.len() > self.bounds.sessions_max {
            self.evict();
        }
        while self.bytes > self.bounds.bytes_max {
            self.reclaim_bytes();
        }
    }

    /// Frees space by dropping the keys' previous values from one session's cached write outcomes. If no session holds
    /// such values, a whole session is evicted instead.
    fn reclaim_bytes(&mut self) {
        let Some(id) = self.least_recently_used_with_entries() else { return self.evict() };
        point!(SessionShrunk);
        let slot = self.sessions.get_mut(&id).expect("both maps have only known sessions");
        self.bytes -= slot.session.bytes;
        debug_assert!(slot.session.entries > 0, "each round frees bytes, so the loop ends");
        slot.session.drop_entries();
        self.bytes += slot.session.bytes;
        self.mark_changed(id);
    }

    fn evict(&mut self) {
        point!(SessionEvicted);
        let id = self.least_recently_used();
        self.remove(id);
    }

    /// Returns the least recently used session.
    ///
    /// The timestamps in `by_use` may be stale, but are never later than a session's actual last use. Stale entries at
    /// the front are refreshed, and the first one that is already up to date must be the oldest.
    fn least_recently_used(&mut self) -> SessionId {
        loop {
            let (at, id) = self.by_use.pop_first().expect("there is a session if the bound is exceeded");
            let slot = self.sessions.get_mut(&id).expect("both maps have only known sessions");
            slot.by_use = slot.session.last_applied;
            self.by_use.insert(slot.by_use, id);
            if slot.by_use == at {
                return id;
            }
        }
    }

    /// Returns the least recently used session whose cached write outcomes include a key's previous value, if there is
    /// such a session.
    fn least_recently_used_with_entries(&mut self) -> Option<SessionId> {
        loop {
            let (at, id) = self.with_entries.pop_first()?;
            let slot = self.sessions.get_mut(&id).expect("both maps have only known sessions");
            slot.with_entries = (slot.session.entries > 0).then_some(slot.session.last_applied);
            let Some(now_at) = slot.with_entries else { continue };
            self.with_entries.insert(now_at, id);
            if now_at == at {
                return Some(id);
            }
        }
    }

    fn remove(&mut self, id: SessionId) {
        let Some(slot) = self.sessions.remove(&id) else { return };
        self.by_use.remove(&slot.by_use);
        if let Some(at) = slot.with_entries {
            self.with_entries.remove(&at);
        }
        self.bytes -= slot.session.bytes;
        self.changed.remove(&id);
        self.removed.insert(id);
        debug_assert!(!self.sessions.is_empty() || self.bytes == 0, "the last session takes the last bytes along");
    }

    /// Marks a session as dirty, so that the next checkpoint writes it.
    fn mark_changed(&mut self, id: SessionId) {
        let slot = self.sessions.get_mut(&id).expect("only a known session changes");
        if !std::mem::replace(&mut slot.is_changed, true) {
            self.changed.insert(id);
        }
    }

    fn insert(&mut self, id: SessionId, session: Session) {
        let at = session.last_applied;
        self.by_use.insert(at, id);
        let with_entries = (session.entries > 0).then_some(at);
        if with_entries.is_some() {
            self.with_entries.insert(at, id);
        }
        self.bytes += session.bytes;

        self.sessions.insert(id, SessionSlot { session, by_use: at, with_entries, is_changed: false });
    }
}
