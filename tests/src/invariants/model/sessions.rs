//! The sessions of one shard of the model: the outcomes that are remembered of writes, and the rules by which they are
//! forgotten.
//!
//! The session to forget is searched among all sessions each time. That is slower than the core's ordered lists, and
//! harder to get wrong.

use std::collections::{BTreeMap, BTreeSet};

use kv_core::{
    codec::{put_u8, put_u32, put_u64},
    command::{CommandOutcome, Previous, SessionStamp},
    state::{codec::session_key, digest::RecordSum, sessions::SessionBounds},
    types::{LogIndex, Revision, Sequence, SessionId, UserId},
};

/// Bytes of a session's record without outcomes: its key, then index, position, floor and the number of outcomes.
const SESSION_BYTES: usize = (1 + 8) + 8 + 4 + 8 + 4;
/// Bytes of an outcome in it: sequence, tag, revision.
const OUTCOME_BYTES: usize = 8 + 1 + 8;
/// Bytes of a previous entry in it, without the value: revision and length.
const ENTRY_BYTES: usize = 8 + 4;

/// The place of a command: the index of its entry, and its position in it.
type At = (LogIndex, u32);

/// The answer of a session to a write.
pub(super) enum Answered {
    /// The write is not run; this is its outcome.
    Already(CommandOutcome),
    /// The write must be run.
    NotYet,
}

#[derive(Clone, Debug)]
struct Session {
    owner: UserId,
    used: At,
    floor: Sequence,
    outcomes: BTreeMap<Sequence, CommandOutcome>,
    /// The record that the sum contains; empty if it contains none.
    counted: Vec<u8>,
}

/// All sessions of a shard.
#[derive(Debug)]
pub(super) struct Sessions {
    bounds: SessionBounds,
    sessions: BTreeMap<SessionId, Session>,
    bytes: usize,
    changed: BTreeSet<SessionId>,
    /// The records of forgotten sessions that the sum still contains.
    gone: Vec<(SessionId, Vec<u8>)>,
}

impl Sessions {
    pub(super) fn new(bounds: SessionBounds) -> Self {
        Self { bounds, sessions: BTreeMap::new(), bytes: 0, changed: BTreeSet::new(), gone: Vec::new() }
    }

    pub(super) fn count(&self) -> usize {
        self.sessions.len()
    }

    pub(super) fn open(&mut self, id: SessionId, used: At, owner: UserId) {
        let session = Session { owner, used, floor: Sequence(0), outcomes: BTreeMap::new(), counted: Vec::new() };
        self.sessions.insert(id, session);
        self.bytes += SESSION_BYTES + owner_of(owner).len();
        self.changed.insert(id);
        self.forget();
    }

    /// Handles a write that arrives in a session.
    pub(super) fn ask(&mut self, stamp: SessionStamp, at: At) -> Answered {
        let Some(session) = self.sessions.get_mut(&stamp.session).filter(|session| session.owner == stamp.user) else {
            return Answered::Already(CommandOutcome::SessionExpired);
        };
        session.used = at;
        self.changed.insert(stamp.session);
        let remembered = session.outcomes.get(&stamp.sequence).cloned();
        session.floor = session.floor.max(stamp.floor);
        let kept = session.outcomes.split_off(&session.floor);
        let finished = std::mem::replace(&mut session.outcomes, kept);
        self.bytes -= finished.values().map(bytes_of).sum::<usize>();
        if let Some(remembered) = remembered {
            return Answered::Already(remembered);
        }
        if stamp.sequence < session.floor {
            return Answered::Already(CommandOutcome::Finished);
        }
        if session.outcomes.len() >= self.bounds.open_max {
            return Answered::Already(CommandOutcome::SessionFull);
        }
        Answered::NotYet
    }

    /// Remembers the outcome of a write that was run.
    pub(super) fn remember(&mut self, stamp: SessionStamp, outcome: &CommandOutcome) {
        let mut outcome = outcome.clone();
        if bytes_of(&outcome) > self.bounds.outcome_bytes_max {
            drop_entry(&mut outcome);
        }
        self.bytes += bytes_of(&outcome);
        let session = self.sessions.get_mut(&stamp.session).expect("a write runs in a session that is known");
        session.outcomes.insert(stamp.sequence, outcome);
        self.forget();
    }

    /// Enforces the limits. Beyond the number of sessions, whole sessions are forgotten. Beyond the number of bytes,
    /// the previous entries of a session are forgotten first, and then the session.
    fn forget(&mut self) {
        while self.sessions.len() > self.bounds.sessions_max {
            self.evict();
        }
        while self.bytes > self.bounds.bytes_max {
            let holds_entries = |session: &Session| session.outcomes.values().any(|outcome| entry_bytes(outcome) > 0);
            let with_entries = self.sessions.iter_mut().filter(|(_, session)| holds_entries(session));
            let Some((id, session)) = with_entries.min_by_key(|(_, session)| session.used) else {
                self.evict();
                continue;
            };
            self.bytes -= session.outcomes.values().map(entry_bytes).sum::<usize>();
            session.outcomes.values_mut().for_each(drop_entry);
            self.changed.insert(*id);
        }
    }

    /// Forgets the session that was not used for the longest time.
    fn evict(&mut self) {
        let oldest = self.sessions.iter().min_by_key(|(_, session)| session.used);
        let id = *oldest.expect("what is over its bound is not empty").0;
        let session = self.sessions.remove(&id).expect("it was just found");
        self.bytes -=
            SESSION_BYTES + owner_of(session.owner).len() + session.outcomes.values().map(bytes_of).sum::<usize>();
        self.changed.remove(&id);
        self.gone.push((id, session.counted));
    }

    /// The records of all sessions as they are now.
    pub(super) fn records(&self) -> impl Iterator<Item = (SessionId, Vec<u8>)> + '_ {
        self.sessions.iter().map(|(id, session)| (*id, record_of(session)))
    }

    /// The same sessions for a shard that is split off. Its sum has none of them yet.
    pub(super) fn split_off(&self) -> Self {
        let uncounted =
            |(id, session): (&SessionId, &Session)| (*id, Session { counted: Vec::new(), ..session.clone() });
        let sessions: BTreeMap<_, _> = self.sessions.iter().map(uncounted).collect();
        let changed = sessions.keys().copied().collect();
        Self { bounds: self.bounds, sessions, bytes: self.bytes, changed, gone: Vec::new() }
    }

    /// Updates the sum with the changes since the last call.
    pub(super) fn count_changes(&mut self, sum: &mut RecordSum) {
        for (id, counted) in self.gone.drain(..).filter(|(_, counted)| !counted.is_empty()) {
            sum.subtract(&session_key(id), &counted);
        }
        for id in std::mem::take(&mut self.changed) {
            let session = self.sessions.get_mut(&id).expect("a session that goes is no longer among the changed");
            let record = record_of(session);
            sum.add(&session_key(id), &record);
            let before = std::mem::replace(&mut session.counted, record);
            if !before.is_empty() {
                sum.subtract(&session_key(id), &before);
            }
        }
    }
}

/// The bytes that a remembered outcome takes in its session's record.
fn bytes_of(outcome: &CommandOutcome) -> usize {
    OUTCOME_BYTES + entry_bytes(outcome)
}

fn entry_bytes(outcome: &CommandOutcome) -> usize {
    match outcome {
        CommandOutcome::Written { previous: Previous::Entry(entry), .. } => ENTRY_BYTES + entry.value.as_bytes().len(),
        _ => 0,
    }
}

fn drop_entry(outcome: &mut CommandOutcome) {
    if let CommandOutcome::Written { previous: previous @ Previous::Entry(_), .. } = outcome {
        *previous = Previous::Unavailable;
    }
}

/// The record of a session, as a checkpoint holds it.
fn record_of(session: &Session) -> Vec<u8> {
    let mut out = Vec::new();
    put_u64(&mut out, session.used.0.0);
    put_u32(&mut out, session.used.1);
    put_u64(&mut out, session.floor.0);
    put_u32(&mut out, u32::try_from(session.outcomes.len()).expect("at most 1,024 are open"));
    for (sequence, outcome) in &session.outcomes {
        put_u64(&mut out, sequence.0);
        let (tag, revision) = match outcome {
            CommandOutcome::Written { revision, previous: Previous::NotAsked } => (1, *revision),
            CommandOutcome::Written { revision, previous: Previous::Absent } => (2, *revision),
            CommandOutcome::Written { revision, previous: Previous::Entry(_) } => (3, *revision),
            CommandOutcome::Written { revision, previous: Previous::Unavailable } => (4, *revision),
            CommandOutcome::Conflict { current } => (5, *current),
            // No other outcome is remembered.
            _ => (0, Revision(0)),
        };
        put_u8(&mut out, tag);
        put_u64(&mut out, revision.0);
        if let CommandOutcome::Written { previous: Previous::Entry(entry), .. } = outcome {
            let value = entry.value.as_bytes();
            put_u64(&mut out, entry.revision.0);
            put_u32(&mut out, u32::try_from(value.len()).expect("a remembered value has at most 4 KiB"));
            out.extend_from_slice(value);
        }
    }
    out.extend(owner_of(session.owner));
    out
}

/// The end of a session's record.
fn owner_of(owner: UserId) -> Vec<u8> {
    if owner == UserId::NOBODY { Vec::new() } else { owner.0.to_le_bytes().to_vec() }
}
