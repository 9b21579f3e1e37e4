//! The rules for keys of a partition that expire. They run in the entry of the expiry, so no crash can part the two.
//!
//! Invariant: a timer of a topic that exists fires exactly once. If the partition can't take it, as in the middle of an
//! import, the timer starts again.

use super::draft::{Draft, Lookup, Moment, PlanResult, PlannedWrite};
use crate::model::{
    level::Level,
    topic::{KeyKind, Partition, Slot, Timer},
    types::{Entry, Key, Ttl},
};

/// A timer that its partition can't take fires again after so long.
const RENEWAL_MILLIS: u64 = 60_000;

/// A key of a partition that has expired, and is deleted already.
#[derive(Clone, Debug)]
pub enum ExpiredKey {
    /// A message that has reached its greatest age.
    Message {
        /// Its offset.
        offset: u64,
        /// Its bytes.
        bytes: u64,
    },
    /// A timer, with its entry.
    Timer(Slot, Entry),
    /// The key that keeps the shard's time running.
    Clock,
}

impl ExpiredKey {
    /// The partition and the role of a key whose expiry has a rule at this level.
    #[must_use]
    pub fn classify(key: &Key, level: Level) -> Option<(Partition, KeyKind)> {
        Partition::of_key(key.as_bytes()).filter(|(_, kind)| match kind {
            KeyKind::Message(_) => level >= Level::TOPICS,
            KeyKind::Slot(Slot::Timer { .. }) | KeyKind::Clock => level >= Level::TOPIC_TIMERS,
            _ => false,
        })
    }

    /// All that the rule needs of such a key.
    #[must_use]
    pub fn of(kind: KeyKind, entry: Entry) -> Self {
        match kind {
            KeyKind::Message(offset) => Self::Message { offset, bytes: entry.value.as_bytes().len() as u64 },
            KeyKind::Slot(slot) => Self::Timer(slot, entry),
            _ => Self::Clock,
        }
    }

    /// The bytes of the message that a key will append when it expires.
    #[must_use]
    pub fn appended_bytes(key: &Key) -> u64 {
        match Partition::of_key(key.as_bytes()) {
            Some((_, KeyKind::Slot(Slot::Timer { bytes, .. }))) => bytes,
            _ => 0,
        }
    }
}

/// The writes that follow from the keys of a partition that one entry has expired.
pub fn after_expiry(
    partition: &Partition,
    expired: &[ExpiredKey],
    context: Moment,
    lookup: Lookup<'_>,
) -> Vec<PlannedWrite> {
    let planned = Draft::open(partition, 0, context, lookup).and_then(|draft| draft.take_expired(expired));

    // An expiry can't be refused: its keys are deleted already. If the partition is missing or damaged, its timers are
    // set again, so that their messages are not lost.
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
    fn take_expired(mut self, expired: &[ExpiredKey]) -> PlanResult<Vec<PlannedWrite>> {
        // Messages go first, so that no retry brings one back that is gone.
        let mut lowest = None;
        for expired in expired {
            if let ExpiredKey::Message { offset, bytes } = *expired {
                self.message_expired(offset, bytes)?;
                lowest = Some(offset.min(lowest.unwrap_or(u64::MAX)));
            }
        }
        // An older message whose key is gone will never expire, so the head forgets it here. No existing key is
        // deleted.
        while lowest.is_some() && self.deletions_left > 0 && self.next_listed(0) < lowest && self.drop_oldest(false) {}

        for expired in expired {
            match expired {
                ExpiredKey::Message { .. } => {}
                ExpiredKey::Timer(slot, entry) => self.fire(*slot, entry),
                ExpiredKey::Clock => {
                    // A damaged group must not hold up the timers of this expiry.
                    let groups = self.groups_except(None).unwrap_or_default();
                    let renewed = self.clock_for(groups.iter());
                    self.writes.extend(renewed);
                }
            }
        }
        self.finish()
    }

    fn message_expired(&mut self, offset: u64, bytes: u64) -> PlanResult<()> {
        // A message that is not listed may be parked. Then its pin and the parked amount count it.
        if !self.forget(offset, Some(bytes)) {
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

        // An import may write a timer before the record that counts it. Until the import ends, the head has the id 0.
        let is_counted = is_own && self.extra.counter > 0;
        let must_wait = match timer {
            Timer::Message(message) if is_counted => {
                // The leader has bounded this expiry by the bytes in the keys. A timer with other bytes is forged.
                let length = message.as_bytes().len() as u64;
                if matches!(slot, Slot::Timer { bytes, .. } if bytes == length) {
                    self.extra.delayed.remove(length);
                    self.store(message);
                }
                false
            }
            Timer::Retry(retry) if is_counted => self.retry_is_due(retry).is_err(),
            // The timer waits for the end of an import. One of another topic with this name is dropped.
            _ => is_own || self.head.topic_id == 0,
        };
        self.writes.extend(must_wait.then(|| renewal(self.partition, slot, entry)));
    }
}
