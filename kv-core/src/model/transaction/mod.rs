//! Atomic multi-key transactions.
//!
//! If all of a transaction's keys share a hash tag, no shard split can separate them, so the transaction is applied as
//! a single command. Any other transaction is *spread*, and goes through the two-phase commit
//! [`steps`](super::command::two_phase). So does every transaction with a range requirement.

pub(crate) mod fields;
mod ranges;
mod rejected_write;

use std::collections::BTreeSet;

use self::fields::{decode_key, decode_stamp, decode_value, encode_stamp};
pub use self::{
    fields::SessionStamp,
    ranges::{RANGE_ENTRIES_MAX, RangeDigest, RangeRequirement, TRANSACTION_RANGES_MAX},
    rejected_write::{RejectedWrite, RejectionFields},
};
use super::{
    codec::{CodecError, Decoded, Reader, put_bytes, put_list, put_option, put_u8, put_u64, put_varint},
    counter::Bounds,
    error::Error,
    level::Level,
    refusal::Refusal,
    ring,
    topic::{Publishing, TopicAction, TopicCommand, TopicResult},
    types::{Entry, Key, Position, Revision, Ttl, UserId, Value},
};

/// Maximum number of distinct keys in a transaction. The same limit applies to the number of requirements and the
/// number of reads. Larger transactions are rejected as invalid.
pub const TRANSACTION_KEYS_MAX: usize = 128;
/// Maximum total size of a transaction's keys and values in bytes, including the values that it reads. Larger
/// transactions are rejected as invalid.
pub const TRANSACTION_BYTES_MAX: usize = 2 * 1024 * 1024;

/// The first varint in the encoding of a transaction that has increments or a topic command. Any other transaction
/// starts with its number of preconditions, which is always smaller than this marker.
const COMPUTED_WRITES_MARKER: u64 = 255;
/// Replaces [`COMPUTED_WRITES_MARKER`] if any increment has bounds. Every increment is then encoded with its bounds.
const BOUNDED_INCREMENTS_MARKER: u64 = 254;
/// Replaces both other markers if any increment has a time to live. Every increment is then encoded with its bounds and
/// its time to live.
const EXPIRING_INCREMENTS_MARKER: u64 = 253;
/// The first varint in the encoding of a transaction that has range requirements. They follow it, and then comes the
/// encoding of the rest, which may start with another marker.
const RANGES_MARKER: u64 = 252;

/// An atomic multi-key transaction. If all requirements hold, the reads and then the writes are executed at a single
/// point in time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Transaction {
    /// The preconditions: each key must be at the given revision, where 0 means that the key must not exist.
    pub requirements: Vec<(Key, Revision)>,
    /// The preconditions on key ranges. In an outcome, their indexes follow those of `requirements`. Requires cluster
    /// feature level 7.
    pub ranges: Vec<RangeRequirement>,
    /// Keys to read. Reads see the state before the writes.
    pub reads: Vec<Key>,
    /// The puts and deletes to apply, at most one per key.
    pub mutations: Vec<Mutation>,
    /// The counters to increment.
    pub increments: Vec<Increment>,
    /// An optional command on a topic partition, such as a publish. If present, the partition's shard is the one that
    /// decides whether the transaction commits, so the keys that the command writes never have to be locked in advance.
    pub topic: Option<Box<TopicCommand>>,
    /// The transaction's idempotency key, if it is sent in a client session.
    pub session: Option<SessionStamp>,
}

/// A put or delete in a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mutation {
    /// The key to put or delete.
    pub key: Key,
    /// The new value and its lifetime, or `None` to delete the key.
    pub put: Option<(Value, Lifetime)>,
}

/// An increment of a counter in a transaction. An existing counter keeps its expiry deadline.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Increment {
    /// The counter's key.
    pub key: Key,
    /// The amount to add.
    pub by: i64,
    /// The limits that the sum must respect.
    pub bounds: Bounds,
    /// The time to live that the counter gets if this increment creates it. Requires cluster feature level 7.
    pub ttl: Option<Ttl>,
}

impl Increment {
    /// Returns the lifetime with which the sum is written. `exists` is whether the counter existed before.
    #[must_use]
    pub fn lifetime(&self, exists: bool) -> Lifetime {
        self.ttl.filter(|_| !exists).map_or(Lifetime::Kept, Lifetime::For)
    }
}

/// An increment that can commit concurrently with others of the same counter, because it isn't zero and its transaction
/// doesn't read the counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Addition {
    /// The amount to add.
    pub by: i64,
    /// The limits that the sum must respect.
    pub bounds: Bounds,
    /// The time to live that the counter gets if it is created.
    pub ttl: Option<Ttl>,
}

impl Addition {
    /// Returns whether both increments have the same sign, bounds and time to live.
    pub(crate) fn has_terms_of(self, other: Self) -> bool {
        self.by.signum() == other.by.signum() && self.bounds == other.bounds && self.ttl == other.ttl
    }

    pub(crate) fn encode(self, out: &mut Vec<u8>) {
        put_u64(out, self.by.cast_unsigned());
        self.bounds.encode(out);
        put_varint(out, self.ttl.map_or(0, Ttl::millis));
    }

    pub(crate) fn decode(reader: &mut Reader) -> Decoded<Self> {
        Ok(Self { by: reader.u64()?.cast_signed(), bounds: Bounds::decode(reader)?, ttl: Ttl::decode(reader)? })
    }
}

/// The way in which a transaction uses a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// The key is read, or has a requirement.
    Read,
    /// The key is put, deleted or incremented, or is the head key of the topic command's partition.
    Write,
    /// The key is a counter, and its increment may join a counter group.
    Add(Addition),
}

impl Access {
    /// Combines two accesses to one key. The result is `Write` if and only if they conflict.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        match (self, other) {
            (Self::Read, Self::Read) => self,
            (Self::Add(one), Self::Add(other)) if one.has_terms_of(other) => self,
            _ => Self::Write,
        }
    }

    /// Returns whether this access conflicts with other transactions' read locks, in a shard that has `level`.
    #[must_use]
    pub fn is_exclusive(self, level: Level) -> bool {
        self != Self::Read || level < Level::SHARED_LOCKS
    }
}

/// Determines when a key expires after a put.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Lifetime {
    /// The key never expires.
    #[default]
    Forever,
    /// The key expires after the given time to live.
    For(Ttl),
    /// The key keeps its existing expiry deadline, if any. Requires cluster feature level 3. From level 6, the put
    /// fails if the key is absent.
    Kept,
}

impl Lifetime {
    /// Returns the lifetime that a put's two options ask for.
    ///
    /// # Errors
    /// Returns `Invalid` if both are given.
    pub fn new(ttl: Option<Ttl>, keep_ttl: bool) -> Result<Self, Error> {
        match (ttl, keep_ttl) {
            (Some(_), true) => {
                Err(Error::invalid("the put both sets a time to live and keeps the old one; leave one out"))
            }
            (None, true) => Ok(Self::Kept),
            (ttl, false) => Ok(ttl.into()),
        }
    }

    /// Returns the explicit time to live, or `None` for `Forever` and `Kept`.
    #[must_use]
    pub fn ttl(self) -> Option<Ttl> {
        if let Self::For(ttl) = self { Some(ttl) } else { None }
    }
}

impl From<Option<Ttl>> for Lifetime {
    fn from(ttl: Option<Ttl>) -> Self {
        ttl.map_or(Self::Forever, Self::For)
    }
}

/// The outcome of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Transacted {
    /// The transaction committed, and all of its writes were applied.
    Committed {
        /// The revision of each mutation, followed by that of each increment. Deleting a nonexistent key gives 0.
        revisions: Vec<Revision>,
        /// The result of each read, or `None` if the client's session no longer stores the results.
        reads: Option<Vec<Option<Entry>>>,
        /// The result of the transaction's topic command, if it had one.
        topic: Option<TopicResult>,
    },
    /// The transaction was not applied because one of its requirements did not hold.
    Unmet {
        /// The index of a failed requirement. In a single-shard transaction, this is the first one that failed.
        requirement: usize,
        /// The current revision of the key whose requirement failed, or 0 if the key does not exist or the requirement
        /// is on a range.
        current: Revision,
    },
    /// The cross-shard transaction was aborted because it conflicted with another transaction or took too long. Nothing
    /// was applied, and a retry with a new sequence number may succeed.
    Aborted,
    /// The transaction was not applied, because its topic command was rejected. Below feature level 6, this also
    /// reports a failed increment.
    Refused(Refusal),
    /// The transaction was not applied, because one of its writes was rejected.
    Rejected(RejectedWrite),
}

impl Transaction {
    /// Iterates over all keys that the transaction touches, possibly with duplicates. A topic partition is represented
    /// by its head key, and a range by its lower bound.
    pub fn keys(&self) -> impl Iterator<Item = &Key> + Clone {
        let required = self.requirements.iter().map(|(key, _)| key);
        self.written_keys().chain(required).chain(&self.reads).chain(self.ranges.iter().map(|range| &range.from))
    }

    /// Iterates over the same keys as [`Self::keys`], each with the way in which it is used. A key that is both read and
    /// written appears with both kinds of access.
    pub fn accesses(&self) -> impl Iterator<Item = (&Key, Access)> {
        let writes = self.written_keys().count();
        self.keys().enumerate().map(move |(at, key)| (key, if at < writes { Access::Write } else { Access::Read }))
    }

    /// Like [`Self::accesses`], but reports the increments that may join a counter group as [`Access::Add`].
    pub(crate) fn shared_accesses(&self) -> impl Iterator<Item = (&Key, Access)> {
        self.accesses().map(|(key, access)| (key, self.addition(key).map_or(access, Access::Add)))
    }

    /// Returns the transaction's increment of `key`, if it has one that may join a counter group.
    pub(crate) fn addition(&self, key: &Key) -> Option<Addition> {
        let &Increment { by, bounds, ttl, .. } = self.increments.iter().find(|increment| increment.key == *key)?;
        let is_read = self.keys().filter(|other| *other == key).nth(1).is_some()
            || self.ranges.iter().any(|range| range.contains(key));
        (by != 0 && !is_read).then_some(Addition { by, bounds, ttl })
    }

    /// Iterates over the keys that the transaction writes: first its topic partition's head key, then its counters,
    /// then its puts and deletes.
    ///
    /// The order matters, because the shard of the first key decides the commit, and keys in that shard need no locks.
    /// Listing counters early can therefore avoid locking them.
    pub fn written_keys(&self) -> impl Iterator<Item = &Key> + Clone {
        let heads = usize::from(self.topic.is_some());
        let counters = self.increments.len();
        // Use a single indexed loop, because every additional `chain` would slow down all transactions.
        (0..heads + counters + self.mutations.len()).map(move |at| {
            match (at.checked_sub(heads + counters), &self.topic) {
                (Some(at), _) => &self.mutations[at].key,
                (None, Some(command)) if at == 0 => command.partition.head(),
                (None, _) => &self.increments[at - heads].key,
            }
        })
    }

    /// Checks whether the transaction has an increment or a topic command. The shard computes the values that these
    /// write, rather than receiving them from the client.
    #[must_use]
    pub fn computes(&self) -> bool {
        self.topic.is_some() || !self.increments.is_empty()
    }

    fn has_bounds(&self) -> bool {
        self.increments.iter().any(|increment| increment.bounds.is_set())
    }

    fn has_expiring_increment(&self) -> bool {
        self.increments.iter().any(|increment| increment.ttl.is_some())
    }

    /// Returns the marker of the oldest encoding that can represent the transaction's increments.
    fn marker(&self) -> u64 {
        if self.has_expiring_increment() {
            EXPIRING_INCREMENTS_MARKER
        } else if self.has_bounds() {
            BOUNDED_INCREMENTS_MARKER
        } else {
            COMPUTED_WRITES_MARKER
        }
    }

    /// Checks whether the transaction has no writes.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        self.mutations.is_empty() && !self.computes()
    }

    /// Checks whether the transaction needs two-phase commit, because its keys have more than one hash tag and so may
    /// span shards, or because it has a range to lock.
    #[must_use]
    pub fn is_spread(&self) -> bool {
        let mut tags = self.keys().map(|key| ring::hash_tag(key.as_bytes()));
        !self.ranges.is_empty() || tags.next().is_some_and(|first| tags.any(|tag| tag != first))
    }

    /// Returns a transaction with only the requirements, reads and writes whose keys have a hash ring position that
    /// satisfies `has`. The result is meant for a non-primary shard in two-phase commit, so it has no topic command or
    /// session.
    #[must_use]
    pub fn part(&self, has: impl Fn(Position) -> bool) -> Self {
        let has = |key: &Key| has(ring::position(key.as_bytes()));
        Self {
            requirements: self.requirements.iter().filter(|(key, _)| has(key)).cloned().collect(),
            ranges: self.ranges.iter().filter(|range| has(&range.from)).cloned().collect(),
            reads: self.reads.iter().filter(|key| has(key)).cloned().collect(),
            mutations: self.mutations.iter().filter(|mutation| has(&mutation.key)).cloned().collect(),
            increments: self.increments.iter().filter(|increment| has(&increment.key)).cloned().collect(),
            topic: None,
            session: None,
        }
    }

    /// Returns the hash ring position of the transaction's *primary key*. The shard that owns this key receives the
    /// transaction and holds its session.
    ///
    /// If the transaction has a topic command, the primary key is the partition's head key. Otherwise it is the first
    /// key among the increments, writes, preconditions, reads and ranges, in that order.
    #[must_use]
    pub fn position(&self) -> Position {
        self.keys().next().map_or_default(|key| ring::position(key.as_bytes()))
    }

    /// Returns the total size in bytes of the transaction's keys and of the values that it writes, including the
    /// approximate size of its topic command.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let values = self.mutations.iter().filter_map(|mutation| mutation.put.as_ref());
        self.topic.as_ref().map_or(0, |command| command.bytes_about())
            + self.ranges.iter().map(|range| range.to.len()).sum::<usize>()
            + self
                .keys()
                .map(|key| key.as_bytes().len())
                .chain(values.map(|(value, _)| value.as_bytes().len()))
                .sum::<usize>()
    }

    /// Returns an upper bound on the encoded size of the transaction's requirements, reads and writes, in bytes.
    pub(crate) fn estimated_encoded_bytes(&self) -> usize {
        let bounds = if self.marker() == COMPUTED_WRITES_MARKER { 0 } else { Bounds::BYTES * self.increments.len() };
        16 * self.keys().count() + self.bytes() + bounds + 16 * self.ranges.len()
    }

    /// Performs all validation that does not depend on the stored state.
    ///
    /// # Errors
    /// Returns `Invalid` if the transaction is empty, is too large, writes a key twice, or has an invalid topic
    /// command.
    pub fn check(&self) -> Result<(), Error> {
        if self.keys().next().is_none() {
            return Err(Error::invalid("the transaction is empty; require, read or write a key"));
        }

        RangeRequirement::check_limits(&self.ranges)?;

        // Counting distinct keys requires building a set. Skip that if the three lists are too short to exceed the
        // limit together.
        let longest = self.requirements.len().max(self.reads.len()).max(self.written_keys().count());
        let has_too_many = || self.keys().collect::<BTreeSet<_>>().len() > TRANSACTION_KEYS_MAX;
        if longest > TRANSACTION_KEYS_MAX || (3 * longest + self.ranges.len() > TRANSACTION_KEYS_MAX && has_too_many())
        {
            return Err(Error::invalid(format!(
                "the transaction has more than {TRANSACTION_KEYS_MAX} keys, requirements or reads; split it"
            )));
        }
        if self.bytes() > TRANSACTION_BYTES_MAX {
            return Err(Self::too_large());
        }

        self.topic.iter().try_for_each(|command| self.check_topic_command(command))?;

        let shown = |key: &Key| format!("\"{}\"", key.as_bytes()[..key.as_bytes().len().min(64)].escape_ascii());
        let is_duplicate = |(at, key): &(usize, &Key)| self.written_keys().take(*at).any(|other| other == *key);
        match self.written_keys().enumerate().find(is_duplicate) {
            Some((_, twice)) => Err(Error::invalid(format!("the transaction writes the key {} twice", shown(twice)))),
            None => Ok(()),
        }
    }

    fn check_topic_command(&self, command: &TopicCommand) -> Result<(), Error> {
        match &command.action {
            // Any topic command is allowed if the transaction contains nothing else.
            _ if self.keys().nth(1).is_none() => {}
            // A duplicate would skip the publish but still write the other keys.
            TopicAction::Publish(Publishing { id: Some(_), .. }) => {
                return Err(Error::invalid(
                    "a publish with a deduplication id can't be combined with other keys; send it alone",
                ));
            }
            TopicAction::Append(_) | TopicAction::Publish(_) | TopicAction::Ack(..) => {}
            _ => return Err(Error::invalid("a transaction can only publish or acknowledge; send this command alone")),
        }

        // The shard computes the partition's writes from its records, and a direct write to the partition could
        // contradict them. Skip the first written key, which is the partition's head.
        if self.written_keys().skip(1).any(|key| key.as_bytes().starts_with(command.partition.prefix())) {
            return Err(Error::invalid("the transaction writes a key of the partition that it uses; leave that out"));
        }
        command.check()
    }

    /// Returns the error for a transaction that exceeds [`TRANSACTION_BYTES_MAX`].
    #[must_use]
    pub fn too_large() -> Error {
        Error::invalid(
            "the transaction has more than 2 MiB of keys and values, those that it reads included; divide it",
        )
    }

    /// Checks whether the transaction depends on the shard's clock, because it sets a time to live or has a topic
    /// command.
    #[must_use]
    pub fn needs_time(&self) -> bool {
        self.topic.is_some()
            || self.has_expiring_increment()
            || self.mutations.iter().any(|mutation| matches!(mutation.put, Some((_, Lifetime::For(_)))))
    }

    /// Returns the minimum feature level required to apply the transaction.
    #[must_use]
    pub fn level(&self) -> Level {
        let keeps = self.mutations.iter().any(|mutation| matches!(mutation.put, Some((_, Lifetime::Kept))));
        match &self.topic {
            _ if !self.ranges.is_empty() => Level::RANGE_LOCKS,
            _ if self.has_expiring_increment() => Level::EXPIRING_INCREMENTS,
            _ if self.has_bounds() => Level::BOUNDED_INCREMENTS,
            Some(command) => command.action.level(),
            None if keeps => Level::KEPT_DEADLINES,
            None if self.computes() => Level::TRANSACTION_INCREMENTS,
            None => Level::MEMBERS,
        }
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        self.encode_steps(out);
        put_option(out, self.session, |out, stamp| {
            put_u8(out, u8::from(stamp.user != UserId::NOBODY));
            encode_stamp(stamp, out);
        });
    }

    /// Encodes the transaction without its `session` field (the idempotency key).
    pub(crate) fn encode_steps(&self, out: &mut Vec<u8>) {
        // No transaction has 252 requirements, so a marker can't be mistaken for a requirement count. Transactions
        // without a marker keep the level 2 encoding.
        if !self.ranges.is_empty() {
            put_varint(out, RANGES_MARKER);
            put_list(out, &self.ranges, |out, range| range.encode(out));
        }
        if self.computes() {
            let marker = self.marker();
            put_varint(out, marker);
            put_list(out, &self.increments, |out, Increment { key, by, bounds, ttl }| {
                put_bytes(out, key.as_bytes());
                put_u64(out, by.cast_unsigned());
                if marker != COMPUTED_WRITES_MARKER {
                    bounds.encode(out);
                }
                if marker == EXPIRING_INCREMENTS_MARKER {
                    put_varint(out, ttl.map_or(0, Ttl::millis));
                }
            });
            put_list(out, self.topic.as_slice(), |out, command| command.encode(out));
        }

        put_list(out, &self.requirements, |out, (key, revision)| {
            put_bytes(out, key.as_bytes());
            put_varint(out, revision.0);
        });

        put_list(out, &self.reads, |out, key| put_bytes(out, key.as_bytes()));

        put_list(out, &self.mutations, |out, Mutation { key, put }| {
            put_bytes(out, key.as_bytes());
            match put {
                None => put_u8(out, 0),
                Some((value, Lifetime::Kept)) => {
                    put_u8(out, 2);
                    put_bytes(out, value.as_bytes());
                }
                Some((value, lifetime)) => {
                    put_u8(out, 1);
                    put_bytes(out, value.as_bytes());
                    put_varint(out, lifetime.ttl().map_or(0, Ttl::millis));
                }
            }
        });
    }

    pub(crate) fn decode(reader: &mut Reader) -> Result<Self, CodecError> {
        let steps = Self::decode_steps(reader)?;
        let session = reader.option(|reader| reader.bool().and_then(|has_user| decode_stamp(reader, has_user)))?;
        Ok(Self { session, ..steps })
    }

    pub(crate) fn decode_steps(reader: &mut Reader) -> Result<Self, CodecError> {
        let mut count = reader.varint()?;
        let mut ranges = Vec::new();
        if count == RANGES_MARKER {
            ranges = reader.list(TRANSACTION_RANGES_MAX, RangeRequirement::decode)?;
            if ranges.is_empty() {
                return Err(CodecError("a range requirement"));
            }
            count = reader.varint()?;
        }

        let mut increments = Vec::new();
        let mut topic = None;
        if let marker @ EXPIRING_INCREMENTS_MARKER..=COMPUTED_WRITES_MARKER = count {
            increments = decode_increments(reader, marker)?;
            topic = reader.option(TopicCommand::decode)?.map(Box::new);
            if increments.is_empty() && topic.is_none() {
                return Err(CodecError("an increment, or a command on a topic"));
            }
            count = reader.varint()?;
        }

        let requirements = reader
            .items(count, TRANSACTION_KEYS_MAX, |reader| Ok((decode_key(reader)?, Revision(reader.varint()?))))?;
        let reads = decode_list(reader, decode_key)?;

        let mutations = decode_list(reader, |reader| {
            let key = decode_key(reader)?;
            let put = match reader.u8()? {
                0 => None,
                1 => Some((decode_value(reader)?, Ttl::decode(reader)?.into())),
                2 => Some((decode_value(reader)?, Lifetime::Kept)),
                _ => return Err(CodecError("a known mutation")),
            };
            Ok(Mutation { key, put })
        })?;

        Ok(Self { requirements, ranges, reads, mutations, increments, topic, session: None })
    }
}

/// Decodes the increments that follow `marker`. Fails if an older encoding could have represented them.
fn decode_increments(reader: &mut Reader, marker: u64) -> Decoded<Vec<Increment>> {
    let increments = match marker {
        COMPUTED_WRITES_MARKER => decode_list(reader, decode_increment)?,
        BOUNDED_INCREMENTS_MARKER => decode_list(reader, decode_bounded_increment)?,
        _ => decode_list(reader, decode_expiring_increment)?,
    };
    let decoded = Transaction { increments, ..Transaction::default() };
    if decoded.marker() != marker {
        return Err(CodecError("an increment with bounds or a time to live"));
    }
    Ok(decoded.increments)
}

fn decode_increment(reader: &mut Reader) -> Decoded<Increment> {
    Ok(Increment { key: decode_key(reader)?, by: reader.u64()?.cast_signed(), bounds: Bounds::NONE, ttl: None })
}

fn decode_bounded_increment(reader: &mut Reader) -> Decoded<Increment> {
    let increment = decode_increment(reader)?;
    Ok(Increment { bounds: Bounds::decode(reader)?, ..increment })
}

fn decode_expiring_increment(reader: &mut Reader) -> Decoded<Increment> {
    let increment = decode_bounded_increment(reader)?;
    Ok(Increment { ttl: Ttl::decode(reader)?, ..increment })
}

/// Decodes a list of at most [`TRANSACTION_KEYS_MAX`] items.
pub(crate) fn decode_list<T>(reader: &mut Reader, item: fn(&mut Reader) -> Decoded<T>) -> Decoded<Vec<T>> {
    reader.list(TRANSACTION_KEYS_MAX, item)
}
