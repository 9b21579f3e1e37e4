//! Tracks the clients' writes and reads, and checks the responses.
//!
//! Each shard has one key, and each write has a unique value, so a value identifies its write. Whatever the lying node
//! sent, a read may only return a value that a client tried to write to that key. Responses from a *judged* shard,
//! which no lie should have affected, must meet further conditions:
//!
//! - Each revision corresponds to only one value.
//! - A linearizable read is at least as new as anything that was acknowledged, or returned by another linearizable
//!   read, before it was sent.
//! - A bounded-staleness read is as fresh as its response claims, and as the client requested.

use std::collections::{BTreeMap, BTreeSet};

use kv_core::{
    error::Error,
    io::{Answer, Consistency, Operation},
    types::{Entry, Key, RequestId, Revision, ShardId, Time, Value},
};

/// An in-flight client request that reads or writes a shard's key.
#[derive(Clone, Copy, Debug)]
struct PendingRequest {
    shard: ShardId,
    /// The requested consistency if the request is a read, or `None` if it is a write.
    read: Option<Consistency>,
    /// The newest revision of the requested key that any client had observed when this request was sent.
    known: Revision,
}

#[derive(Default)]
pub(super) struct Clients {
    last: u64,
    pending: BTreeMap<RequestId, PendingRequest>,
    /// The target shard of every write, by request id. The request id is also the value that was written.
    writes: BTreeMap<RequestId, ShardId>,
    /// The revision of each acknowledged write, by request id.
    pub(super) written: BTreeMap<RequestId, Revision>,
    /// The revision that each successful read returned, by request id.
    pub(super) read: BTreeMap<RequestId, Revision>,
    registers: BTreeMap<ShardId, Register>,
    judged: BTreeSet<ShardId>,
    /// Number of read responses, at any consistency level, that were checked against the known history of the shard's
    /// key. Each of them passed, because a failed check panics.
    pub(super) reads_judged: u64,
}

/// What the clients know about the history of one shard's key.
#[derive(Default)]
struct Register {
    /// The write that produced each revision, as far as responses have revealed it.
    written_by: BTreeMap<Revision, RequestId>,
    /// The revisions of the key that clients observed through acknowledged writes and linearizable reads, each with the
    /// time at which it was first observed. A revision is only added if it is newer than all earlier ones.
    known: Vec<(Time, Revision)>,
}

impl Register {
    fn known(&self) -> Revision {
        self.known.last().map_or(Revision(0), |(_, revision)| *revision)
    }

    /// Returns the newest revision that clients knew of before `time`.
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
    /// Starts checking this shard's responses for linearizability and bounded staleness. Requests that were sent
    /// earlier are not checked.
    pub(super) fn judge(&mut self, shard: ShardId) {
        self.judged.insert(shard);
        // Earlier responses may have been affected by lies.
        self.registers.remove(&shard);
        self.pending.retain(|_, asked| asked.shard != shard);
    }

    pub(super) fn next_id(&mut self) -> RequestId {
        self.last += 1;
        RequestId(self.last)
    }

    /// Registers a new read or write, and returns its request id together with the operation that `operation` builds
    /// for that id.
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

    /// Returns a value of at least `bytes` bytes that encodes the id of the request that writes it.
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

    /// Records and checks the response to a client request.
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
            // An error reveals nothing about the key's value.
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

    /// Returns the number of requests to the shard that are still awaiting a response.
    pub(super) fn pending_count(&self, shard: ShardId) -> usize {
        self.pending.values().filter(|asked| asked.shard == shard).count()
    }
}

/// Returns the first key in the series "key0", "key1", ... that `contains` accepts. Used to find a key in a given
/// shard.
pub(super) fn key_in(contains: impl Fn(&[u8]) -> bool) -> Key {
    let mut names = (0_u32..).map(|number| format!("key{number}"));
    Key::new(names.find(|name| contains(name.as_bytes())).expect("names without end")).unwrap()
}
