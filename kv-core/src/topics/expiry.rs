//! Handles the expiry of a topic partition's keys. This runs as part of the log entry that expires the keys, so the
//! expiry and its effects are atomic even across a crash.
//!
//! Invariant: a timer of an existing topic fires exactly once. If the partition can't process it yet, for example in
//! the middle of an import, the timer is restarted.

use super::draft::{Draft, Lookup, Moment, PlanResult, PlannedWrite};
use crate::model::{
    level::Level,
    topic::{KeyKind, Partition, Slot, Timer},
    types::{Entry, Key, Ttl},
};

/// Delay in milliseconds before a topic timer fires again, if its partition was not ready to process it.
const RENEWAL_MILLIS: u64 = 60_000;

/// A topic partition's key that has expired and was already deleted.
#[derive(Clone, Debug)]
pub enum ExpiredKey {
    /// A message that exceeded the topic's maximum age.
    Message {
        /// The offset of the expired message.
        offset: u64,
        /// The size of the expired message, in bytes.
        bytes: u64,
    },
    /// A timer for a delayed message or a retry, with the entry that its key held.
    Timer(Slot, Entry),
    /// The partition's `clock` key, which only exists so that its deadline keeps the shard's replicated clock running.
    Clock,
}

impl ExpiredKey {
    /// Returns the partition that a key belongs to and the key's role, or `None` if the key's expiry needs no topic
    /// handling at this feature level.
    #[must_use]
    pub fn classify(key: &Key, level: Level) -> Option<(Partition, KeyKind)> {
        Partition::of_key(key.as_bytes()).filter(|(_, kind)| match kind {
            KeyKind::Message(_) => level >= Level::TOPICS,
            KeyKind::Slot(Slot::Timer { .. }) | KeyKind::Clock => level >= Level::TOPIC_TIMERS,
            _ => false,
        })
    }

    /// Captures the information needed to handle a key's expiry, given the key's role and its last entry.
    #[must_use]
    pub fn of(kind: KeyKind, entry: Entry) -> Self {
        match kind {
            KeyKind::Message(offset) => Self::Message { offset, bytes: entry.value.as_bytes().len() as u64 },
            KeyKind::Slot(slot) => Self::Timer(slot, entry),
            _ => Self::Clock,
        }
    }

    /// Returns the size in bytes of the delayed message that is appended when this timer key expires, or 0 for any
    /// other key.
    #[must_use]
    pub fn appended_bytes(key: &Key) -> u64 {
        match Partition::of_key(key.as_bytes()) {
            Some((_, KeyKind::Slot(Slot::Timer { bytes, .. }))) => bytes,
            _ => 0,
        }
    }
}

/// Returns the writes that update a topic partition after some of its keys expired. `expired` holds all of the
/// partition's keys that one log entry expired.
pub fn after_expiry(
    partition: &Partition,
    expired: &[ExpiredKey],
    context: Moment,
    lookup: Lookup<'_>,
) -> Vec<PlannedWrite> {
    let planned = Draft::open(partition, 0, context, lookup).and_then(|draft| draft.handle_expired(expired));

    // An expiry can't be rejected, because its keys are already deleted. If the partition is missing or corrupt,
    // restart its timers so that their messages are not lost.
    planned.unwrap_or_else(|_| {
        let timers = expired.iter().filter_map(|expired| match expired {
            ExpiredKey::Timer(slot, entry) if Timer::decode(entry.clone()).is_ok() => {
                Some(renewal(partition, *slot, entry))
            }
            _ => None,
        });
        timers.collect()
    })
}

fn renewal(partition: &Partition, slot: Slot, entry: &Entry) -> PlannedWrite {
    PlannedWrite::Put(partition.slot(slot), entry.value.clone(), Some(Ttl::clamped(RENEWAL_MILLIS)))
}

impl Draft<'_> {
    fn handle_expired(mut self, expired: &[ExpiredKey]) -> PlanResult<Vec<PlannedWrite>> {
        // Handle expired messages first, so that a retry does not bring back a message that is gone.
        let mut lowest = None;
        for expired in expired {
            if let ExpiredKey::Message { offset, bytes } = *expired {
                self.message_expired(offset, bytes)?;
                lowest = Some(offset.min(lowest.unwrap_or(u64::MAX)));
            }
        }
        // An older message whose key was deleted will never expire, so unlist it here. This deletes no existing key.
        while lowest.is_some() && self.deletions_left > 0 && self.next_listed(0) < lowest && self.drop_oldest(false) {}

        for expired in expired {
            match expired {
                ExpiredKey::Message { .. } => {}
                ExpiredKey::Timer(slot, entry) => self.fire(*slot, entry),
                ExpiredKey::Clock => {
                    // A corrupt group must not block the timers of this expiry.
                    let groups = self.groups_except(None).unwrap_or_default();
                    let renewed = self.clock_for(groups.iter());
                    self.writes.extend(renewed);
                }
            }
        }
        self.finish()
    }

    fn message_expired(&mut self, offset: u64, bytes: u64) -> PlanResult<()> {
        // An unlisted message may be parked, in which case its pin and the parked totals account for it.
        if !self.unlist_message(offset, Some(bytes)) {
            if self.take_parked(offset)?.is_none() {
                return Ok(());
            }
            self.is_head_changed = true;
        }
        self.head.dropped += 1;
        Ok(())
    }

    fn fire(&mut self, slot: Slot, entry: &Entry) {
        let Ok((topic_id, timer)) = Timer::decode(entry.clone()) else { return };
        let is_own = topic_id == self.head.topic_id;

        // An import may write a timer before the record that counts it. Until the import finishes, the head's topic id
        // is 0.
        let is_counted = is_own && self.extra.counter > 0;
        let must_wait = match timer {
            Timer::Message(message) if is_counted => {
                // The leader limited the size of this expiry based on the byte counts in the timer keys. A timer whose
                // message has a different size is forged.
                let length = message.as_bytes().len() as u64;
                if matches!(slot, Slot::Timer { bytes, .. } if bytes == length) {
                    self.extra.delayed.remove(length);
                    self.store(message);
                }
                false
            }
            Timer::Retry(retry) if is_counted => self.retry_is_due(retry).is_err(),
            // Restart the timer until the import finishes. Drop it if it belongs to another topic with the same name.
            _ => is_own || self.head.topic_id == 0,
        };
        self.writes.extend(must_wait.then(|| renewal(self.partition, slot, entry)));
    }
}
