//! Sessions, by which a write that is sent again runs only once.
//!
//! A session belongs to one shard and one user, and a command opens it. It remembers the outcome of each write that
//! its client may still send again, including failed conditions. Sessions are part of the replicated state. Their sizes
//! are encoded bytes and their ages are positions in the log, so that every replica forgets the same at the same index,
//! and no clock is involved.
//!
//! Each shard has at most [`SESSIONS_MAX`] sessions and [`SESSION_BYTES_MAX`] bytes of them. Beyond the bytes, the
//! previous entries in remembered outcomes are dropped first, beginning with the least recently used session. If that
//! is not enough, and beyond the number of sessions in any case, whole sessions are dropped, the least recently used
//! first. A client of a dropped session is told `SessionExpired`, so a write never runs a second time unnoticed.
//!
//! Many shards together can still fill a node. Then their leaders have the least recently used sessions dropped, by a
//! command.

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

/// Most open writes of a session. A further one is refused as `SessionFull`.
pub const SESSION_OPEN_MAX: usize = 1_024;
/// Most sessions of a shard. Beyond it the least recently used ones are dropped.
pub const SESSIONS_MAX: usize = 65_536;
/// Most encoded bytes of all sessions of a shard. Beyond it previous entries are dropped, then sessions.
pub const SESSION_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Most encoded bytes of one outcome. A larger one is remembered without its previous entry.
pub const OUTCOME_BYTES_MAX: usize = 4 * 1024;
/// Bytes of memory that a session takes beside its encoded ones, about. It decides what a trim drops, so it is part of
/// the data format.
pub const SESSION_OVERHEAD_BYTES: usize = 256;

/// The bounds of a shard's sessions. They decide what is forgotten, so they must be the same for all replicas of a
/// shard. Therefore no setting of a single node may change them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionBounds {
    /// Most sessions.
    pub sessions_max: usize,
    /// Most encoded bytes of all sessions.
    pub bytes_max: usize,
    /// Most open writes of a session.
    pub open_max: usize,
    /// Most encoded bytes of one outcome; at most [`OUTCOME_BYTES_MAX`].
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

/// Most bytes that a command can add to a shard's sessions.
#[must_use]
pub fn session_bytes_added_max(command: &Command) -> usize {
    match command {
        Command::OpenSession(user) => empty_bytes(*user),
        Command::Write(Write { session: Some(_), action: Action::Increment(..), .. }) => OUTCOME_BYTES + 8,
        // It adds nothing, but may drop any session, as if the bound were passed.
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

/// All sessions of a shard.
///
/// Two maps keep the sessions in the order of their last use. A use does not update them, because uses are far more
/// frequent than evictions. So their keys may be older than the last use. A search for the least recently used session
/// first updates the entries at the front.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sessions {
    sessions: BTreeMap<SessionId, SessionSlot>,
    /// All sessions, in the order of use.
    by_use: BTreeMap<LastApplied, SessionId>,
    /// All sessions with remembered previous entries, and some that no longer have any.
    with_entries: BTreeMap<LastApplied, SessionId>,
    bytes: usize,
    bounds: SessionBounds,
    changed: BTreeSet<SessionId>,
    removed: BTreeSet<SessionId>,
}

/// A session, with its keys in the two maps.
#[derive(Clone, Debug)]
struct SessionSlot {
    session: Session,
    /// Its key in `Sessions::by_use`.
    by_use: LastApplied,
    /// Its key in `Sessions::with_entries`, if it is there.
    with_entries: Option<LastApplied>,
    /// Whether it is in `Sessions::changed`.
    is_changed: bool,
}

impl Sessions {
    /// All sessions, ascending by number.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (SessionId, &Session)> {
        self.sessions.iter().map(|(id, slot)| (*id, &slot.session))
    }

    /// Adds a session from a checkpoint.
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

    /// Drops the least recently used sessions until all take at most so much memory.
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

    /// The answer to a write in a session that must not be run; `None` if it must be run.
    pub(crate) fn answer(&mut self, stamp: SessionStamp, at: LastApplied) -> Option<CommandOutcome> {
        // Another user's session is answered like an unknown one, so that nobody gets the outcomes of another's writes.
        let Some(slot) = self.sessions.get_mut(&stamp.session).filter(|slot| slot.session.owner == stamp.user) else {
            point!(SessionUnknown);
            return Some(CommandOutcome::SessionExpired);
        };

        // A rising floor drops outcomes, so the session's bytes are taken out of the total here and added again below.
        let session = &mut slot.session;
        self.bytes -= session.bytes;
        session.last_applied = at;
        // The outcome is looked up before the floor rises, which may drop it.
        let remembered = session.outcomes.get(stamp.sequence).cloned();
        session.raise_floor(stamp.floor);

        let answer = if let Some(remembered) = remembered {
            point!(SessionReplayed);
            point!(SessionReplayedConflict if matches!(remembered, CachedOutcome::Conflict { .. }));
            Some(remembered.into())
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

        // Even a repeated or refused write has changed the time of the last use, which is part of the session's record.
        if !std::mem::replace(&mut slot.is_changed, true) {
            self.changed.insert(stamp.session);
        }
        answer
    }

    /// Remembers the outcome of a write that was run.
    pub(crate) fn remember(&mut self, stamp: SessionStamp, outcome: CachedOutcome) {
        let slot = self.sessions.get_mut(&stamp.session).expect("a write runs only in a session that is known");
        self.bytes -= slot.session.bytes;
        assert!(slot.is_changed, "the next checkpoint writes the session with its new outcome");
        slot.session.remember(stamp.sequence, outcome, self.bounds.outcome_bytes_max);
        self.bytes += slot.session.bytes;

        // The session must be in `with_entries` before the bounds are enforced, or a whole session might be dropped
        // while previous entries could still go.
        if slot.session.entries > 0 && slot.with_entries.is_none() {
            slot.with_entries = Some(slot.session.last_applied);
            self.with_entries.insert(slot.session.last_applied, stamp.session);
        }

        self.enforce_bounds();
    }

    /// Remembers the outcome of a transaction over shards, even in a full session: its locks can't go before that. A
    /// session with twice its bound of outcomes is dropped, which decides the transaction too.
    pub(crate) fn force_remember(&mut self, stamp: SessionStamp, outcome: CachedOutcome) {
        let slot = self.sessions.get_mut(&stamp.session).expect("an undecided transaction has its session");

        // A `Resolve` has not passed `answer`, so the floor rises here. That may make room before the bound is checked.
        self.bytes -= slot.session.bytes;
        slot.session.raise_floor(stamp.floor);
        self.bytes += slot.session.bytes;
        if slot.session.open() >= 2 * self.bounds.open_max {
            return self.remove(stamp.session);
        }

        self.mark_changed(stamp.session);
        self.remember(stamp, outcome);
    }

    /// The records of all sessions that changed since the last call: encoded, or `None` for dropped ones.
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

        // The tombstones come first. The number of a dropped session may have been given again, and the later record
        // wins.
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

    /// Drops the previous entries of one session, or a whole session if none has any.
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

    /// The least recently used session. A key in `by_use` is the time of the last use or an earlier one. So the first
    /// entry whose key is up to date comes before all others, whatever their true times are.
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

    /// The least recently used session that has remembered previous entries.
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

    /// Notes that the next checkpoint must write a session.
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
