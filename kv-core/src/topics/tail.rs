//! Reads the newest messages of a partition, to return them directly in the response to a subscriber's long poll.
//!
//! This is only a fast path for the common case. A subscriber detects gaps, deletions and restores through its own
//! linearizable reads.

use super::draft::Lookup;
use crate::model::{
    topic::{Cursor, Head, OFFSETS_MAX, Partition},
    types::Entry,
};

/// Size limit for the topic messages that are returned directly in a long poll's response, in bytes. Their total size
/// must stay below it. The server sends responses this small without reserving memory for them.
const TAIL_BYTES_LIMIT: usize = 4 * 1024;

/// All messages from a given offset to the end of a topic partition.
#[derive(Debug)]
pub(crate) struct Tail {
    pub(crate) messages: Vec<Entry>,
    /// Total size of the messages' values, in bytes.
    pub(crate) bytes: usize,
    /// The cursor that a subscriber has just before it reads `messages`. It is derived from the preceding message in
    /// the partition, and is `None` if that message doesn't exist.
    start: Option<Cursor>,
}

impl Tail {
    /// Reads all messages from offset `from` to the end of the partition. Returns `None` if there are none, if any of
    /// them is missing, or if they exceed the count or size limit.
    pub(crate) fn read(partition: &Partition, topic_id: u64, from: u64, lookup: Lookup<'_>) -> Option<Self> {
        let head = Head::decode(lookup(partition.head())?).ok()?;
        let is_same_topic = topic_id == 0 || topic_id == head.topic_id;
        if !is_same_topic || !(1..=OFFSETS_MAX as u64).contains(&head.next.saturating_sub(from)) {
            return None;
        }

        let mut messages = Vec::new();
        let mut bytes = 0;
        for offset in from..head.next {
            let message = lookup(&partition.message(offset)).filter(|_| head.stored.contains(offset))?;
            bytes += message.value.as_bytes().len();
            if bytes >= TAIL_BYTES_LIMIT {
                return None;
            }
            messages.push(message);
        }

        let start = from.checked_sub(1).and_then(|last| Some(Cursor::behind(last, &lookup(&partition.message(last))?)));
        Some(Self { messages, bytes, start })
    }

    /// Returns whether these messages can directly follow the last message that a subscriber read. `last_hash` is the
    /// hash of that message, from the subscriber's cursor. See [`Cursor::fits`].
    pub(crate) fn follows(&self, last_hash: u64) -> bool {
        last_hash == 0 || self.start.is_none_or(|start| start.last_hash == last_hash)
    }
}
