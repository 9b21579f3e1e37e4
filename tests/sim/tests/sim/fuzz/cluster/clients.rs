//! The clients' writes and reads, and the checks of the answers.
//!
//! Each shard has one key, and each write has a unique value, so that a value identifies its write. Whatever the liar
//! said, a read returns only values that a client asked to be written to that key. The answers of a *judged* shard,
//! which no lie may have touched, must meet more conditions. A revision belongs to only one value. A linearizable read
//! is no older than anything that was acknowledged, or returned by such a read, before its call. A read of bounded age
//! is as new as it says, and as was asked for.

use std::collections::{BTreeMap, BTreeSet};

use kv_core::{
    error::Error,
    io::{Answer, Consistency, Operation},
    types::{Entry, Key, RequestId, Revision, ShardId, Time, Value},
};

/// A request for a shard's key.
#[derive(Clone, Copy, Debug)]
struct PendingRequest {
    shard: ShardId,
    /// `None` for a write.
    read: Option<Consistency>,
    /// The newest revision that was known when the request was made.
    known: Revision,
}

#[derive(Default)]
pub(super) struct Clients {
    last: u64,
    pending: BTreeMap<RequestId, PendingRequest>,
    /// All writes, by their number, which is also their value.
    writes: BTreeMap<RequestId, ShardId>,
    /// The acknowledged writes.
    pub(super) written: BTreeMap<RequestId, Revision>,
    /// The answered reads, with the revisions that they returned.
    pub(super) read: BTreeMap<RequestId, Revision>,
    registers: BTreeMap<ShardId, Register>,
    judged: BTreeSet<ShardId>,
    /// The number of answers to reads of judged shards; each was found to be right.
    pub(super) reads_judged: u64,
}

/// The key of a shard.
#[derive(Default)]
struct Register {
    /// The write of each revision, as far as answers have told.
    written_by: BTreeMap<Revision, RequestId>,
    /// The newest revision that was acknowledged or read, over time.
    known: Vec<(Time, Revision)>,
}

impl Register {
    fn known(&self) -> Revision {
        self.known.last().map_or(Revision(0), |(_, revision)| *revision)
    }

    /// The newest revision that was known before this time.
    fn known_before(&self, time: Time) -> Revision {
        let known = self.known.iter().rev().find(|(since, _)| *since < time);
        known.map_or(Revision(0), |(_, revision)| *revision)
    }

    fn record_writer(&mut self, revision: Revision, by: RequestId) {
        let first = *self.written_by.entry(revision).or_insert(by);
        assert_eq!(first, by, "two values at revision {revision}");
    }

    fn record_revision(&mut self, revision: Revision, now: Time) {
        if revision > self.known() {
            self.known.push((now, revision));
        }
    }
}

impl Clients {
    /// Judges the answers of this shard from now on.
    pub(super) fn judge(&mut self, shard: ShardId) {
        self.judged.insert(shard);
        // Earlier answers may have been lies.
        self.registers.remove(&shard);
        self.pending.retain(|_, asked| asked.shard != shard);
    }

    pub(super) fn next_id(&mut self) -> RequestId {
        self.last += 1;
        RequestId(self.last)
    }

    /// Makes a new operation, and returns it with its number.
    pub(super) fn ask(
        &mut self,
        shard: ShardId,
        read: Option<Consistency>,
        operation: impl FnOnce(RequestId) -> Operation,
    ) -> (RequestId, Operation) {
        let id = self.next_id();
        if read.is_none() {
            self.writes.insert(id, shard);
        }
        let known = self.registers.get(&shard).map_or(Revision(0), Register::known);
        self.pending.insert(id, PendingRequest { shard, read, known });
        (id, operation(id))
    }

    /// A value of at least so many bytes that identifies its write.
    pub(super) fn value(by: RequestId, bytes: usize) -> Value {
        let mut value = by.0.to_le_bytes().to_vec();
        value.resize(bytes.max(8), 1);
        Value::new(value).unwrap()
    }

    fn writer(entry: Option<&Entry>) -> (Revision, RequestId) {
        entry.map_or((Revision(0), RequestId(0)), |entry| {
            let number = entry.value.as_bytes().first_chunk().map_or(u64::MAX, |bytes| u64::from_le_bytes(*bytes));
            (entry.revision, RequestId(number))
        })
    }

    /// Handles the answer to a request.
    pub(super) fn answered(&mut self, id: RequestId, result: &Result<Answer, Error>, now: Time) {
        let Some(asked) = self.pending.remove(&id) else { return };
        let judged = self.judged.contains(&asked.shard);
        match (result, asked.read) {
            (Ok(Answer::Written { revision, .. }), None) => {
                self.written.insert(id, *revision);
                if judged {
                    let register = self.registers.entry(asked.shard).or_default();
                    register.record_writer(*revision, id);
                    register.record_revision(*revision, now);
                }
            }
            (Ok(Answer::Got { entry, age_micros, .. }), Some(wanted)) => {
                let (revision, by) = Self::writer(entry.as_ref());
                let is_ours = by == RequestId(0) || self.writes.get(&by) == Some(&asked.shard);
                assert!(is_ours, "a read of shard {} saw what nobody wrote there: {entry:?}", asked.shard);
                if judged {
                    self.judge_read(asked, wanted, revision, by, *age_micros, now);
                }
                self.read.insert(id, revision);
            }
            // An error says nothing about the value.
            (Err(_), _) => {}
            (Ok(answer), _) => panic!("{asked:?} was answered with {answer:?}"),
        }
    }

    fn judge_read(
        &mut self,
        asked: PendingRequest,
        wanted: Consistency,
        revision: Revision,
        by: RequestId,
        age_micros: Option<u64>,
        now: Time,
    ) {
        self.reads_judged += 1;
        let register = self.registers.entry(asked.shard).or_default();
        register.record_writer(revision, by);

        let due = match wanted {
            Consistency::Linearizable => asked.known,
            Consistency::Bounded { age_micros_max } => {
                let age = age_micros.expect("an age that is bounded is known");
                assert!(age <= age_micros_max, "of shard {} a state of {age} us is shown", asked.shard);
                register.known_before(now.minus_micros(age))
            }
            Consistency::Stale => age_micros.map_or(Revision(0), |age| register.known_before(now.minus_micros(age))),
        };
        assert!(revision >= due, "{asked:?} saw revision {revision} where {due} was known");

        if wanted == Consistency::Linearizable {
            register.record_revision(revision, now);
        }
    }

    /// The number of the shard's requests without an answer.
    pub(super) fn pending_count(&self, shard: ShardId) -> usize {
        self.pending.values().filter(|asked| asked.shard == shard).count()
    }
}

/// The first of a series of names that lies in a shard.
pub(super) fn key_in(contains: impl Fn(&[u8]) -> bool) -> Key {
    let mut names = (0_u32..).map(|number| format!("key{number}"));
    Key::new(names.find(|name| contains(name.as_bytes())).expect("names without end")).unwrap()
}
