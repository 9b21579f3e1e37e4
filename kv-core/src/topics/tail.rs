//! The newest messages of a partition, for the answer to a subscriber's wait.
//!
//! This covers only the plain case. A subscriber learns of a gap, a deletion or a restore by its own linearizable reads.

use super::draft::Lookup;
use crate::model::{
    topic::{Cursor, Head, OFFSETS_MAX, Partition},
    types::Entry,
};

/// A tail has fewer bytes. The server sends so short an answer without reserving memory for it.
const TAIL_BYTES_LIMIT: usize = 4 * 1024;

/// All messages from an offset on.
#[derive(Debug)]
pub(crate) struct Tail {
    pub(crate) messages: Vec<Entry>,
    /// Bytes of their values.
    pub(crate) bytes: usize,
    /// The place behind the message before them, unless that is gone.
    start: Option<Cursor>,
}

impl Tail {
    /// `None` if there is no such message, if one is missing, or if they are too many or too long.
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

    /// Whether it may be of the history of a cursor with this hash, as in [`Cursor::fits`].
    pub(crate) fn follows(&self, last_hash: u64) -> bool {
        last_hash == 0 || self.start.is_none_or(|start| start.last_hash == last_hash)
    }
}
