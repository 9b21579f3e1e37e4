//! Transactions: several keys, all or nothing.
//!
//! A transaction whose keys have one hash tag is one command, since no split parts them. Any other is *spread*, and
//! takes the [`steps`](super::command::two_phase) of a transaction over shards.

pub(crate) mod fields;

use std::collections::BTreeSet;

pub use self::fields::SessionStamp;
use self::fields::{decode_key, decode_stamp, decode_value, encode_stamp};
use super::{
    codec::{CodecError, Reader, put_bytes, put_list, put_u8, put_u64, put_varint},
    error::Error,
    level::Level,
    refusal::Refusal,
    ring,
    topic::{Publishing, TopicAction, TopicCommand, TopicResult},
    types::{Entry, Key, Position, Revision, Ttl, UserId, Value},
};

/// Most keys of a transaction; also the most requirements and the most reads. More are refused as invalid.
pub const TRANSACTION_KEYS_MAX: usize = 128;
/// Most bytes of a transaction's keys and values, those that it reads included. More are refused as invalid.
pub const TRANSACTION_BYTES_MAX: usize = 2 * 1024 * 1024;

/// Stands before a transaction with computed writes, in place of its number of requirements.
const COMPUTED_WRITES_MARKER: u64 = 255;

/// A transaction. If all requirements hold, its keys are read and then written, at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Transaction {
    /// Keys with the revision at which each must be; 0 stands for an absent key.
    pub requirements: Vec<(Key, Revision)>,
    /// Keys to read. Reads see the state before the writes.
    pub reads: Vec<Key>,
    /// The writes; at most one for each key.
    pub mutations: Vec<Mutation>,
    /// Counters with the number to add to each. They keep their deadlines.
    pub increments: Vec<(Key, i64)>,
    /// A command on a partition. Its shard is the primary one, so no lock needs a key that is not computed yet.
    pub topic: Option<Box<TopicCommand>>,
    /// Its place in a session, as for a write.
    pub session: Option<SessionStamp>,
}

/// A write in a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mutation {
    /// The key.
    pub key: Key,
    /// The new value with its time to live; `None` deletes the key.
    pub put: Option<(Value, Lifetime)>,
}

/// The time for which a key lives after a put.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Lifetime {
    /// It has no deadline.
    #[default]
    Forever,
    /// It expires after this time.
    For(Ttl),
    /// It keeps its deadline, if it has one. This needs level 3.
    Kept,
}

impl Lifetime {
    /// The time to live that it names.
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
    /// All of it was done.
    Committed {
        /// The revision of each mutation, and then of each increment; 0 for the delete of an absent key.
        revisions: Vec<Revision>,
        /// The result of each read; `None` if the session no longer remembers them.
        reads: Option<Vec<Option<Entry>>>,
        /// The result of its command on a topic.
        topic: Option<TopicResult>,
    },
    /// Nothing was done: a requirement did not hold.
    Unmet {
        /// The position of such a requirement: in one shard, of the first.
        requirement: usize,
        /// The revision of its key; 0 if it is absent.
        current: Revision,
    },
    /// Nothing was done: a spread transaction met another one, or took too long. It may succeed under a new sequence.
    Aborted,
    /// Nothing was done, because of an increment or of the command on a topic.
    Refused(Refusal),
}

impl Transaction {
    /// All its keys; some may come more than once. The head stands for all keys of a partition.
    pub fn keys(&self) -> impl Iterator<Item = &Key> + Clone {
        let required = self.requirements.iter().map(|(key, _)| key);
        self.written_keys().chain(required).chain(&self.reads)
    }

    /// The keys that it writes. A counter comes before the mutations, since it needs no lock in the primary shard.
    pub fn written_keys(&self) -> impl Iterator<Item = &Key> + Clone {
        let heads = usize::from(self.topic.is_some());
        let counters = self.increments.len();
        // One loop over an index: each further `chain` would slow down all transactions.
        (0..heads + counters + self.mutations.len()).map(move |at| {
            match (at.checked_sub(heads + counters), &self.topic) {
                (Some(at), _) => &self.mutations[at].key,
                (None, Some(command)) if at == 0 => command.partition.head(),
                (None, _) => &self.increments[at - heads].0,
            }
        })
    }

    /// Whether the shard computes writes for it: it has an increment, or a command on a topic.
    #[must_use]
    pub fn computes(&self) -> bool {
        self.topic.is_some() || !self.increments.is_empty()
    }

    /// Whether it writes nothing.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        self.mutations.is_empty() && !self.computes()
    }

    /// Whether its keys have several hash tags.
    #[must_use]
    pub fn is_spread(&self) -> bool {
        let mut tags = self.keys().map(|key| ring::hash_tag(key.as_bytes()));
        tags.next().is_some_and(|first| tags.any(|tag| tag != first))
    }

    /// Its requirements, reads and writes at some positions outside its primary shard.
    #[must_use]
    pub fn part(&self, has: impl Fn(Position) -> bool) -> Self {
        let has = |key: &Key| has(ring::position(key.as_bytes()));
        Self {
            requirements: self.requirements.iter().filter(|(key, _)| has(key)).cloned().collect(),
            reads: self.reads.iter().filter(|key| has(key)).cloned().collect(),
            mutations: self.mutations.iter().filter(|mutation| has(&mutation.key)).cloned().collect(),
            increments: self.increments.iter().filter(|(key, _)| has(key)).cloned().collect(),
            topic: None,
            session: None,
        }
    }

    /// The position of its *primary key*: the head of its topic's partition, or else the key of its first increment, write,
    /// requirement or read, in this order. The shard of that key takes the transaction, and has its session.
    #[must_use]
    pub fn position(&self) -> Position {
        self.keys().next().map(|key| ring::position(key.as_bytes())).unwrap_or_default()
    }

    /// Bytes of its keys and of the values that it writes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let values = self.mutations.iter().filter_map(|mutation| mutation.put.as_ref());
        self.topic.as_ref().map_or(0, |command| command.bytes_about())
            + self
                .keys()
                .map(|key| key.as_bytes().len())
                .chain(values.map(|(value, _)| value.as_bytes().len()))
                .sum::<usize>()
    }

    /// Checks everything that does not depend on the state.
    ///
    /// # Errors
    /// `Invalid` if it is empty or too large, or writes a key twice.
    pub fn check(&self) -> Result<(), Error> {
        if self.keys().next().is_none() {
            return Err(Error::invalid("the transaction is empty; require, read or write a key"));
        }

        // Counting the distinct keys needs a set. Three lists that are short enough together can't exceed the bound,
        // and skip that.
        let longest = self.requirements.len().max(self.reads.len()).max(self.written_keys().count());
        let has_too_many = || self.keys().collect::<BTreeSet<_>>().len() > TRANSACTION_KEYS_MAX;
        if longest > TRANSACTION_KEYS_MAX || (3 * longest > TRANSACTION_KEYS_MAX && has_too_many()) {
            return Err(Error::invalid(format!(
                "the transaction has more than {TRANSACTION_KEYS_MAX} keys, requirements or reads; divide it"
            )));
        }
        if self.bytes() > TRANSACTION_BYTES_MAX {
            return Err(Self::too_large());
        }

        self.topic.iter().try_for_each(|command| self.check_topic_command(command))?;

        let shown = |key: &Key| format!("\"{}\"", key.as_bytes()[..key.as_bytes().len().min(64)].escape_ascii());
        let is_again = |(at, key): &(usize, &Key)| self.written_keys().take(*at).any(|other| other == *key);
        match self.written_keys().enumerate().find(is_again) {
            Some((_, twice)) => Err(Error::invalid(format!("the transaction writes the key {} twice", shown(twice)))),
            None => Ok(()),
        }
    }

    fn check_topic_command(&self, command: &TopicCommand) -> Result<(), Error> {
        match &command.action {
            // A command that comes alone may be of any kind.
            _ if self.keys().nth(1).is_none() => {}
            // A duplicate would publish nothing, and still write the other keys.
            TopicAction::Publish(Publishing { id: Some(_), .. }) => {
                return Err(Error::invalid(
                    "a publish with a deduplication id can't come with other keys; send it alone",
                ));
            }
            TopicAction::Append(_) | TopicAction::Publish(_) | TopicAction::Ack(..) => {}
            _ => return Err(Error::invalid("a transaction can only publish or acknowledge; send this command alone")),
        }

        // The shard computes the partition's writes from its records, and another write there could contradict them.
        // The first written key is the head itself.
        if self.written_keys().skip(1).any(|key| key.as_bytes().starts_with(command.partition.prefix())) {
            return Err(Error::invalid("the transaction writes a key of the partition that it uses; leave that out"));
        }
        command.check()
    }

    /// The error for a transaction above [`TRANSACTION_BYTES_MAX`].
    #[must_use]
    pub fn too_large() -> Error {
        Error::invalid(
            "the transaction has more than 2 MiB of keys and values, those that it reads included; divide it",
        )
    }

    /// Whether it needs the shard's time: for a time to live, or for a topic.
    #[must_use]
    pub fn needs_time(&self) -> bool {
        self.topic.is_some()
            || self.mutations.iter().any(|mutation| matches!(mutation.put, Some((_, Lifetime::For(_)))))
    }

    /// The level that it needs.
    #[must_use]
    pub fn level(&self) -> Level {
        let keeps = self.mutations.iter().any(|mutation| matches!(mutation.put, Some((_, Lifetime::Kept))));
        match &self.topic {
            Some(command) => command.action.level(),
            None if keeps => Level::KEPT_DEADLINES,
            None if self.computes() => Level::TRANSACTION_INCREMENTS,
            None => Level::MEMBERS,
        }
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        self.encode_steps(out);
        put_u8(out, u8::from(self.session.is_some()));
        if let Some(stamp) = self.session {
            put_u8(out, u8::from(stamp.user != UserId::NOBODY));
            encode_stamp(stamp, out);
        }
    }

    /// Encodes all but its place in a session.
    pub(crate) fn encode_steps(&self, out: &mut Vec<u8>) {
        // No transaction has 255 requirements, so the marker can take the place of their count. Transactions without it
        // keep the encoding of level 2.
        if self.computes() {
            put_varint(out, COMPUTED_WRITES_MARKER);
            put_list(out, &self.increments, |out, (key, by)| {
                put_bytes(out, key.as_bytes());
                put_u64(out, by.cast_unsigned());
            });
            put_list(out, self.topic.as_slice(), |out, command| command.encode(out));
        }

        put_varint(out, self.requirements.len() as u64);
        for (key, revision) in &self.requirements {
            put_bytes(out, key.as_bytes());
            put_varint(out, revision.0);
        }

        put_varint(out, self.reads.len() as u64);
        self.reads.iter().for_each(|key| put_bytes(out, key.as_bytes()));

        put_varint(out, self.mutations.len() as u64);
        for Mutation { key, put } in &self.mutations {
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
        }
    }

    pub(crate) fn decode(reader: &mut Reader) -> Result<Self, CodecError> {
        let steps = Self::decode_steps(reader)?;
        let session = match reader.bool()? {
            true => Some(reader.bool().and_then(|has_user| decode_stamp(reader, has_user))?),
            false => None,
        };
        Ok(Self { session, ..steps })
    }

    pub(crate) fn decode_steps(reader: &mut Reader) -> Result<Self, CodecError> {
        let mut count = reader.varint()?;
        let mut increments = Vec::new();
        let mut topic = None;
        if count == COMPUTED_WRITES_MARKER {
            increments = decode_list(reader, |reader| Ok((decode_key(reader)?, reader.u64()?.cast_signed())))?;
            topic = reader.bool()?.then(|| TopicCommand::decode(reader).map(Box::new)).transpose()?;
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

        Ok(Self { requirements, reads, mutations, increments, topic, session: None })
    }
}

/// Reads a list of at most [`TRANSACTION_KEYS_MAX`] items.
pub(crate) fn decode_list<T>(
    reader: &mut Reader,
    item: fn(&mut Reader) -> Result<T, CodecError>,
) -> Result<Vec<T>, CodecError> {
    reader.list(TRANSACTION_KEYS_MAX, item)
}
