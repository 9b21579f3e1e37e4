//! A single client session, and the encoding of its record.

use bytes::Bytes;

use super::{
    outcomes::{CachedOutcome, decode_outcome, encode_outcome},
    sequences::SequenceMap,
};
use crate::model::{
    codec::{CodecError, Reader, put_u32, put_u64},
    types::{LogIndex, Sequence, UserId},
};

/// Size of a session's record key in bytes: the key space byte and the session id.
const KEY_BYTES: usize = 1 + 8;

/// Encoded size of a session with no outcomes and no owner, in bytes: the record key, the log index and command
/// position of the last use, the floor, and the outcome count.
const SESSION_BYTES: usize = KEY_BYTES + 8 + 4 + 8 + 4;

/// The logical time of a session's last use: the index of the log entry, and the position of the command within that
/// entry.
pub type LastApplied = (LogIndex, u32);

/// A client session, which caches the outcomes of the client's unacknowledged writes so that retries are not executed
/// twice.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Session {
    pub(super) owner: UserId,
    pub(super) last_applied: LastApplied,
    pub(super) floor: Sequence,
    pub(super) outcomes: SequenceMap<CachedOutcome>,
    pub(super) bytes: usize,
    pub(super) entries: usize,
}

impl Session {
    pub(crate) fn restore(
        owner: UserId,
        last_applied: LastApplied,
        floor: Sequence,
        outcomes: SequenceMap<CachedOutcome>,
    ) -> Self {
        let bytes = empty_bytes(owner) + outcomes.iter().map(|(_, outcome)| outcome.bytes()).sum::<usize>();
        let entries = outcomes.iter().filter(|(_, outcome)| outcome.holds_entry()).count();
        Self { owner, last_applied, floor, outcomes, bytes, entries }
    }

    /// Returns the user who opened the session.
    #[must_use]
    pub fn owner(&self) -> UserId {
        self.owner
    }

    /// Returns the log position at which the session was last used.
    #[must_use]
    pub fn last_applied(&self) -> LastApplied {
        self.last_applied
    }

    /// Returns the session's floor: the lowest sequence number that the client may still retry. Outcomes below it are
    /// discarded, and writes below it are rejected as already finished.
    #[must_use]
    pub fn floor(&self) -> Sequence {
        self.floor
    }

    /// Returns the number of open writes: those that were applied and that the client has not acknowledged yet by
    /// raising the floor.
    #[must_use]
    pub fn open(&self) -> usize {
        self.outcomes.len()
    }

    /// Returns whether the session has a cached outcome for the write with this sequence number.
    #[must_use]
    pub fn has_applied(&self, sequence: Sequence) -> bool {
        self.outcomes.contains(sequence)
    }

    /// Returns the cached outcome of the write with this sequence number, if any.
    #[must_use]
    pub fn outcome(&self, sequence: Sequence) -> Option<&CachedOutcome> {
        self.outcomes.get(sequence)
    }

    /// Iterates over the cached write outcomes in ascending sequence order, starting at the session's floor.
    pub fn outcomes(&self) -> impl Iterator<Item = (Sequence, &CachedOutcome)> {
        self.outcomes.iter()
    }

    /// Returns the encoded size of the session's record in bytes, including the record key.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn raise_floor(&mut self, floor: Sequence) {
        if floor <= self.floor {
            return;
        }
        self.floor = floor;
        while let Some(outcome) = self.outcomes.pop_below(floor) {
            self.bytes -= outcome.bytes();
            self.entries -= usize::from(outcome.holds_entry());
        }
        debug_assert!(self.entries <= self.outcomes.len(), "only outcomes hold previous entries");
    }

    pub(super) fn cache_outcome(&mut self, sequence: Sequence, mut outcome: CachedOutcome, outcome_bytes_max: usize) {
        if outcome.bytes() > outcome_bytes_max {
            point!(OutcomeCut);
            outcome.drop_entry();
        }
        self.bytes += outcome.bytes();
        self.entries += usize::from(outcome.holds_entry());
        if let Some(old) = self.outcomes.insert(sequence, outcome) {
            self.bytes -= old.bytes();
            self.entries -= usize::from(old.holds_entry());
        }
    }

    pub(super) fn drop_entries(&mut self) {
        self.outcomes.values_mut().for_each(CachedOutcome::drop_entry);
        self.bytes = empty_bytes(self.owner) + self.outcomes.iter().map(|(_, outcome)| outcome.bytes()).sum::<usize>();
        self.entries = 0;
        debug_assert!(
            !self.outcomes.iter().any(|(_, outcome)| outcome.holds_entry()),
            "a session that shrank has no entry left"
        );
    }
}

/// Returns the encoded size in bytes of a session that has no cached outcomes.
pub(super) fn empty_bytes(owner: UserId) -> usize {
    SESSION_BYTES + if owner == UserId::NOBODY { 0 } else { size_of::<u64>() }
}

pub(crate) fn encode_session(session: &Session) -> Bytes {
    let mut out = Vec::with_capacity(session.bytes());
    let (index, position) = session.last_applied();
    put_u64(&mut out, index.0);
    put_u32(&mut out, position);
    put_u64(&mut out, session.floor().0);
    put_u32(&mut out, u32::try_from(session.open()).expect("at most 2,048 are open"));
    for (sequence, outcome) in session.outcomes() {
        put_u64(&mut out, sequence.0);
        encode_outcome(outcome, &mut out);
    }
    if session.owner() != UserId::NOBODY {
        put_u64(&mut out, session.owner().0);
    }
    debug_assert_eq!(out.len() + KEY_BYTES, session.bytes(), "a session counts the bytes of its record");
    out.into()
}

pub(crate) fn decode_session(bytes: Bytes) -> Result<Session, CodecError> {
    let mut reader = Reader::new(bytes);
    let last_applied = (LogIndex(reader.u64()?), reader.u32()?);
    let floor = Sequence(reader.u64()?);
    let count = reader.u32()?;
    let mut outcomes = SequenceMap::default();
    for _ in 0..count {
        let sequence = Sequence(reader.u64()?);
        if sequence < floor || outcomes.last().is_some_and(|last| sequence <= last) {
            return Err(CodecError("sequences that rise from the floor"));
        }
        outcomes.insert(sequence, decode_outcome(&mut reader)?);
    }
    let owner = if reader.remaining() > 0 { UserId::decode(&mut reader)? } else { UserId::NOBODY };
    reader.finish()?;
    Ok(Session::restore(owner, last_applied, floor, outcomes))
}
