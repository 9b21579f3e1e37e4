//! A shard's client sessions in the reference model: the cached outcomes of writes, and the rules for evicting them.
//!
//! Each eviction searches all sessions for its victim. That is slower than the core's ordered lists, but harder to get
//! wrong.

use std::collections::{BTreeMap, BTreeSet};

use kv_core::{
    codec::{put_u32, put_u64},
    command::{CommandOutcome, Previous, RejectedWrite, SessionStamp, Transacted},
    counter::IncrementError,
    state::{
        record::{codec::session_key, digest::RecordSum},
        sessions::SessionBounds,
    },
    topic::TopicResult,
    types::{Entry, LogIndex, Sequence, SessionId, UserId},
};

/// Size of a session's encoded record in bytes, excluding any cached outcomes. In order, the summands are the record's
/// key, the log index of the session's last use, the command's position within that entry, the lowest unacknowledged
/// sequence number, and the number of outcomes.
const SESSION_BYTES: usize = (1 + 8) + 8 + 4 + 8 + 4;

/// A command's position in the log: the index of its entry, and its position within that entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CommandPosition {
    pub(super) index: LogIndex,
    pub(super) position: u32,
}

/// The result of looking up a write in its session, which determines whether the write is executed.
pub(super) enum SessionLookup {
    /// The write is not executed, and has this outcome: either its cached outcome or a session error.
    Cached(CommandOutcome),
    /// The write is new and must be executed.
    Miss,
}

#[derive(Clone, Debug)]
struct Session {
    owner: UserId,
    last_used: CommandPosition,
    floor: Sequence,
    outcomes: BTreeMap<Sequence, CommandOutcome>,
    /// The version of the session's encoded record that the shard's checksum currently includes. It is subtracted from
    /// the checksum when the session changes. Empty if the checksum doesn't include the session yet.
    summed_record: Vec<u8>,
}

impl Session {
    /// Raises the session's floor (its lowest unacknowledged sequence number) and drops the outcomes below it. Returns
    /// the number of bytes freed.
    fn raise_floor(&mut self, floor: Sequence) -> usize {
        self.floor = self.floor.max(floor);
        let kept = self.outcomes.split_off(&self.floor);
        std::mem::replace(&mut self.outcomes, kept).values().map(bytes_of).sum()
    }
}

/// The client sessions of one shard in the reference model.
#[derive(Debug)]
pub(super) struct Sessions {
    bounds: SessionBounds,
    sessions: BTreeMap<SessionId, Session>,
    bytes: usize,
    changed: BTreeSet<SessionId>,
    /// The records of evicted sessions that must still be subtracted from the shard's checksum.
    evicted_records: Vec<(SessionId, Vec<u8>)>,
}

impl Sessions {
    pub(super) fn new(bounds: SessionBounds) -> Self {
        Self { bounds, sessions: BTreeMap::new(), bytes: 0, changed: BTreeSet::new(), evicted_records: Vec::new() }
    }

    pub(super) fn count(&self) -> usize {
        self.sessions.len()
    }

    pub(super) fn open(&mut self, id: SessionId, last_used: CommandPosition, owner: UserId) {
        let session =
            Session { owner, last_used, floor: Sequence(0), outcomes: BTreeMap::new(), summed_record: Vec::new() };
        self.sessions.insert(id, session);
        self.bytes += SESSION_BYTES + owner_of(owner).len();
        self.changed.insert(id);
        self.enforce_limits();
    }

    /// Looks up a write in its session to determine whether the write must be executed. Also marks the session as used,
    /// and drops the cached outcomes that the client has since acknowledged.
    pub(super) fn look_up(&mut self, stamp: SessionStamp, at: CommandPosition) -> SessionLookup {
        let Some(session) = self.sessions.get_mut(&stamp.session).filter(|session| session.owner == stamp.user) else {
            return SessionLookup::Cached(CommandOutcome::SessionExpired);
        };
        session.last_used = at;
        self.changed.insert(stamp.session);
        let remembered = session.outcomes.get(&stamp.sequence).cloned();
        self.bytes -= session.raise_floor(stamp.floor);
        if let Some(remembered) = remembered {
            return SessionLookup::Cached(remembered);
        }
        if stamp.sequence < session.floor {
            return SessionLookup::Cached(CommandOutcome::BelowSessionFloor);
        }
        if session.outcomes.len() >= self.bounds.open_max {
            return SessionLookup::Cached(CommandOutcome::SessionFull);
        }
        SessionLookup::Miss
    }

    /// Caches the outcome of an executed write in its session, and then enforces the session limits.
    pub(super) fn record_outcome(&mut self, stamp: SessionStamp, outcome: &CommandOutcome) {
        let mut outcome = outcome.clone();
        if bytes_of(&outcome) > self.bounds.outcome_bytes_max {
            drop_entry(&mut outcome);
        }
        self.bytes += bytes_of(&outcome);
        let session = self.sessions.get_mut(&stamp.session).expect("a write runs in a session that is known");
        session.outcomes.insert(stamp.sequence, outcome);
        self.enforce_limits();
    }

    /// Looks up the outcome of a cross-shard transaction without marking its session as used.
    pub(super) fn peek(&self, stamp: SessionStamp) -> SessionLookup {
        match self.sessions.get(&stamp.session) {
            Some(session) if session.owner == stamp.user && stamp.sequence >= session.floor => {
                session.outcomes.get(&stamp.sequence).cloned().map_or(SessionLookup::Miss, SessionLookup::Cached)
            }
            _ => SessionLookup::Cached(CommandOutcome::SessionExpired),
        }
    }

    /// Caches the outcome of a cross-shard transaction in its session.
    ///
    /// Such outcomes may exceed the usual limit on cached outcomes per session. If the session already holds twice that
    /// many, it is evicted instead.
    pub(super) fn record_cross_shard_outcome(&mut self, stamp: SessionStamp, outcome: &CommandOutcome) {
        let session = self.sessions.get_mut(&stamp.session).expect("an undecided transaction has its session");
        self.bytes -= session.raise_floor(stamp.floor);
        if session.outcomes.len() >= 2 * self.bounds.open_max {
            return self.remove(stamp.session);
        }
        self.changed.insert(stamp.session);
        self.record_outcome(stamp, outcome);
    }

    /// Enforces the session limits. If there are too many sessions, the least recently used ones are evicted. If the
    /// sessions use too many bytes, the values cached in their outcomes (previous values and transaction reads) are
    /// dropped first, and then whole sessions are evicted.
    fn enforce_limits(&mut self) {
        while self.sessions.len() > self.bounds.sessions_max {
            self.evict();
        }
        while self.bytes > self.bounds.bytes_max {
            let holds_entries = |session: &Session| session.outcomes.values().any(|outcome| entry_bytes(outcome) > 0);
            let with_entries = self.sessions.iter_mut().filter(|(_, session)| holds_entries(session));
            let Some((id, session)) = with_entries.min_by_key(|(_, session)| session.last_used) else {
                self.evict();
                continue;
            };
            self.bytes -= session.outcomes.values().map(entry_bytes).sum::<usize>();
            session.outcomes.values_mut().for_each(drop_entry);
            self.changed.insert(*id);
        }
    }

    /// Evicts sessions until their estimated memory usage is at most `bytes_max`.
    pub(super) fn trim(&mut self, bytes_max: usize) {
        while self.bytes + 256 * self.count() > bytes_max {
            self.evict();
        }
    }

    pub(super) fn has(&self, id: SessionId) -> bool {
        self.sessions.contains_key(&id)
    }

    /// Evicts the least recently used session.
    fn evict(&mut self) {
        let oldest = self.sessions.iter().min_by_key(|(_, session)| session.last_used);
        self.remove(*oldest.expect("what is over its bound is not empty").0);
    }

    fn remove(&mut self, id: SessionId) {
        let session = self.sessions.remove(&id).expect("it was just found");
        self.bytes -=
            SESSION_BYTES + owner_of(session.owner).len() + session.outcomes.values().map(bytes_of).sum::<usize>();
        self.changed.remove(&id);
        self.evicted_records.push((id, session.summed_record));
    }

    /// Returns the current encoded record of every session.
    pub(super) fn records(&self) -> impl Iterator<Item = (SessionId, Vec<u8>)> + '_ {
        self.sessions.iter().map(|(id, session)| (*id, record_of(session)))
    }

    /// Returns a copy of the sessions for the new shard that a split creates. The copies are marked as changed, because
    /// the new shard's checksum doesn't include them yet.
    pub(super) fn split_off(&self) -> Self {
        let uncounted =
            |(id, session): (&SessionId, &Session)| (*id, Session { summed_record: Vec::new(), ..session.clone() });
        let sessions: BTreeMap<_, _> = self.sessions.iter().map(uncounted).collect();
        let changed = sessions.keys().copied().collect();
        Self { bounds: self.bounds, sessions, bytes: self.bytes, changed, evicted_records: Vec::new() }
    }

    /// Updates the shard's checksum with the session changes since the last call.
    pub(super) fn count_changes(&mut self, sum: &mut RecordSum) {
        for (id, counted) in self.evicted_records.drain(..).filter(|(_, counted)| !counted.is_empty()) {
            sum.subtract(&session_key(id), &counted);
        }
        for id in std::mem::take(&mut self.changed) {
            let session = self.sessions.get_mut(&id).expect("a session that goes is no longer among the changed");
            let record = record_of(session);
            sum.add(&session_key(id), &record);
            let before = std::mem::replace(&mut session.summed_record, record);
            if !before.is_empty() {
                sum.subtract(&session_key(id), &before);
            }
        }
    }
}

/// Returns the size of a cached outcome within its session's record, in bytes.
fn bytes_of(outcome: &CommandOutcome) -> usize {
    8 + outcome_record(outcome).len()
}

/// Returns the number of bytes that can be freed by dropping the key entries (previous values or transaction reads)
/// from a cached outcome.
fn entry_bytes(outcome: &CommandOutcome) -> usize {
    let mut without = outcome.clone();
    drop_entry(&mut without);
    bytes_of(outcome) - bytes_of(&without)
}

fn drop_entry(outcome: &mut CommandOutcome) {
    match outcome {
        CommandOutcome::Written { previous: previous @ Previous::Entry(_), .. } => *previous = Previous::Unavailable,
        CommandOutcome::Transacted(transacted) => {
            if let Transacted::Committed { reads, .. } = &mut **transacted {
                reads.take_if(|reads| !reads.is_empty());
            }
        }
        _ => {}
    }
}

/// Encodes a command outcome as it is stored in a session's record: a tag for the kind of outcome, a number such as the
/// revision, and any remaining fields.
fn outcome_record(outcome: &CommandOutcome) -> Vec<u8> {
    let count = |count: usize| u32::try_from(count).expect("an outcome is short").to_le_bytes().to_vec();
    let entry = |entry: Option<&Entry>| {
        let (revision, value) = entry.map_or((0, &[][..]), |entry| (entry.revision.0, entry.value.as_bytes()));
        [&revision.to_le_bytes()[..], &count(value.len()), value].concat()
    };

    let (tag, number, rest) = match outcome {
        CommandOutcome::Written { revision, previous: Previous::NotAsked } => (1, revision.0, Vec::new()),
        CommandOutcome::Written { revision, previous: Previous::Absent } => (2, revision.0, Vec::new()),
        CommandOutcome::Written { revision, previous: Previous::Entry(held) } => (3, revision.0, entry(Some(held))),
        CommandOutcome::Written { revision, previous: Previous::Unavailable } => (4, revision.0, Vec::new()),
        CommandOutcome::Conflict { current } => (5, current.0, Vec::new()),
        CommandOutcome::Incremented { revision, number } => (6, revision.0, number.to_le_bytes().to_vec()),
        CommandOutcome::IncrementFailed(IncrementError::NoNumber) => (7, 0, Vec::new()),
        CommandOutcome::IncrementFailed(IncrementError::Overflow) => (8, 0, Vec::new()),
        CommandOutcome::IncrementFailed(IncrementError::OutOfBounds { value }) => {
            (15, value.cast_unsigned(), Vec::new())
        }
        CommandOutcome::TooLarge => (9, 0, Vec::new()),
        CommandOutcome::Transacted(transacted) => match &**transacted {
            Transacted::Aborted => (13, 0, Vec::new()),
            Transacted::Unmet { requirement, current } => (10, current.0, count(*requirement)),
            Transacted::Rejected(write) => {
                let (code, index, counter) = match *write {
                    RejectedWrite::Increment(index, IncrementError::NoNumber) => (1, index, 0),
                    RejectedWrite::Increment(index, IncrementError::Overflow) => (2, index, 0),
                    RejectedWrite::Increment(index, IncrementError::OutOfBounds { value }) => (11, index, value),
                    RejectedWrite::AbsentKey(index) => (12, index, 0),
                };
                (16, 0, [&[code][..], &count(index), &counter.to_le_bytes()].concat())
            }
            Transacted::Refused(refusal) => (14, *refusal as u64, Vec::new()),
            Transacted::Committed { revisions, reads, topic } => {
                let mut rest: Vec<u8> = revisions.iter().flat_map(|revision| revision.0.to_le_bytes()).collect();
                rest.extend(reads.iter().flat_map(|reads| count(reads.len())));
                rest.extend(reads.iter().flatten().flat_map(|read| entry(read.as_ref())));
                rest.extend(topic.iter().flat_map(topic_record));
                (11 + u8::from(reads.is_some()) + 128 * u8::from(topic.is_some()), revisions.len() as u64, rest)
            }
        },
        // No other outcomes are cached in sessions.
        _ => (0, 0, Vec::new()),
    };

    [&[tag][..], &number.to_le_bytes(), &rest].concat()
}

/// Encodes the result of a topic command, which is appended to its transaction's encoded outcome.
fn topic_record(result: &TopicResult) -> Vec<u8> {
    match result {
        TopicResult::Appended(first) => [&[1][..], &first.to_le_bytes()].concat(),
        TopicResult::Published(told) => {
            [&[4][..], &told.offset.to_le_bytes(), &[told.is_delayed, told.is_duplicate].map(u8::from)].concat()
        }
        TopicResult::Claimed(claimed) => {
            let mut out = [&[2][..], &claimed.token.to_le_bytes(), &claimed.revision.0.to_le_bytes()].concat();
            out.extend([u8::from(claimed.has_more), claimed.deliveries.len() as u8]);
            for (offset, attempts) in &claimed.deliveries {
                put_u64(&mut out, *offset);
                put_u32(&mut out, *attempts);
            }
            out
        }
        TopicResult::Done { count, needs_sweep } => {
            [&[3][..], &count.to_le_bytes(), &[u8::from(*needs_sweep)]].concat()
        }
    }
}

/// Encodes a session's record as it is stored in a checkpoint.
fn record_of(session: &Session) -> Vec<u8> {
    let mut out = Vec::new();
    put_u64(&mut out, session.last_used.index.0);
    put_u32(&mut out, session.last_used.position);
    put_u64(&mut out, session.floor.0);
    put_u32(&mut out, u32::try_from(session.outcomes.len()).expect("at most 1,024 are open"));
    for (sequence, outcome) in &session.outcomes {
        put_u64(&mut out, sequence.0);
        out.extend(outcome_record(outcome));
    }
    out.extend(owner_of(session.owner));
    out
}

/// Encodes a session's owner, which is the last field of the session's record. The field is empty if the session has no
/// user.
fn owner_of(owner: UserId) -> Vec<u8> {
    if owner == UserId::NOBODY { Vec::new() } else { owner.0.to_le_bytes().to_vec() }
}
