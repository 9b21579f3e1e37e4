//! Prevents readers from starving writers, by temporarily reserving contended keys for the writers.
//!
//! A cross-shard transaction locks even the keys that it only reads, and overlapping readers may never leave a gap in
//! which a key is free. So when a read lock blocks a writer, the leader refuses new read locks on that key. The current
//! readers finish, and the writer's retry finds the key free.
//!
//! A reservation ends when a writer is through, or after [`RESERVED_MICROS`] if none returns. Each conflict costs a
//! cross-shard writer a backoff, so a busy one that is blocked again right away gets a *long* reservation, which lasts
//! the full time. Only a read lock or a waiting reader can start or extend a reservation, and a long one is followed by a
//! short one. Writers that also read each other's keys would extend a long one forever, so it ends after
//! [`LONG_MICROS_MAX`], and the readers then get a turn. Busy writers therefore can't starve readers either.
//!
//! Two transactions may each read what the other writes. If both yielded, neither would use its reservation. A
//! transaction that has a reservation therefore ignores those of others. Its coordinator looks that up in the primary
//! shard, which also records the transaction's reservations in other shards.
//!
//! Invariant: this only rejects two-phase commit steps before they are proposed. Safety does not depend on it, and a
//! new leader starts with no reservations.

use std::collections::BTreeMap;

use crate::model::{
    command::Command,
    types::{Key, Time},
};

/// Maximum time for which a key stays reserved after readers blocked a writer, in microseconds. It covers two retries,
/// each after a backoff of up to 250 ms, because the first retry may be blocked in another shard.
const RESERVED_MICROS: u64 = 500_000;
/// Maximum total duration of a long reservation, in microseconds. If writers try to extend it beyond that, the key can't
/// be reserved for the following `RESERVED_MICROS`, so that the readers' retries find it free.
const LONG_MICROS_MAX: u64 = 1_000_000;
/// A cross-shard writer counts as busy if readers block it within this many microseconds of its previous write. That
/// covers the time in which the readers return.
const BUSY_MICROS: u64 = 150_000;
/// How long a coordinator should hold back the readers of a key with a short reservation, in microseconds.
pub(super) const YIELD_MICROS: u64 = 50_000;
/// Maximum number of contended keys tracked per shard. Additional keys are ignored until existing entries expire.
const KEYS_MAX: usize = 1_024;

/// The keys that one shard's leader has reserved for writers. Timestamps come from the node's steady clock, which
/// advances by at most one second between event loop turns.
#[derive(Debug, Default)]
pub(super) struct ContendedKeys {
    reservations: BTreeMap<Key, Reservation>,
    /// The time by which all reservations have expired.
    all_expired_at: Time,
}

/// What a writer does after a lock has blocked it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum WriterKind {
    /// A single-shard write waits at the leader, which proposes it again as soon as the key is free.
    Waiting,
    /// A cross-shard transaction aborts, and returns after a backoff.
    Retrying,
}

impl WriterKind {
    pub(super) fn of(command: &Command) -> Self {
        if matches!(command, Command::Step(_)) { Self::Retrying } else { Self::Waiting }
    }
}

#[derive(Clone, Copy, Debug)]
struct Reservation {
    /// The slowest kind of writer that the key is reserved for.
    kind: WriterKind,
    began_at: Time,
    /// When a reader last blocked a writer.
    blocked_at: Time,
    /// When a cross-shard transaction wrote the key, which ended the reservation.
    written_at: Option<Time>,
    is_long: bool,
}

impl Reservation {
    fn is_active(&self, steady: Time) -> bool {
        steady < self.end() && self.written_at.is_none()
    }

    fn end(&self) -> Time {
        let end = self.blocked_at.plus_micros(RESERVED_MICROS);
        if self.is_long { end.min(self.began_at.plus_micros(LONG_MICROS_MAX)) } else { end }
    }

    /// Returns whether the reservation was cut off at [`LONG_MICROS_MAX`], and it is now the readers' turn.
    fn is_readers_turn(&self, steady: Time) -> bool {
        let end = self.end();
        end < self.blocked_at.plus_micros(RESERVED_MICROS) && (end..end.plus_micros(RESERVED_MICROS)).contains(&steady)
    }
}

impl ContendedKeys {
    /// Reserves `key` for writers, because a reader has just blocked one.
    pub(super) fn reserve(&mut self, key: &Key, kind: WriterKind, steady: Time) {
        let previous = self.reservations.get(key);
        if previous.is_some_and(|previous| previous.is_readers_turn(steady)) {
            return;
        }

        let written_at = previous.and_then(|previous| previous.written_at);
        let is_long = kind == WriterKind::Retrying && written_at.is_some_and(|at| steady < at.plus_micros(BUSY_MICROS));
        let mut reservation = Reservation { kind, began_at: steady, blocked_at: steady, written_at: None, is_long };
        if let Some(earlier) = self.active(key, steady) {
            reservation = Reservation { kind: earlier.kind.max(kind), blocked_at: steady, ..*earlier };
        }
        self.all_expired_at = steady.plus_micros(RESERVED_MICROS);
        if let Some(earlier) = self.reservations.get_mut(key) {
            *earlier = reservation;
            return;
        }

        // Expired entries are only removed here, to make space for a new one.
        self.reservations.retain(|_, reservation| steady < reservation.end() || reservation.is_readers_turn(steady));
        // Copy the key, so that it doesn't keep the whole log entry's buffer alive.
        let copy = Key::new(key.as_bytes().to_vec()).ok().filter(|_| self.reservations.len() < KEYS_MAX);
        self.reservations.extend(copy.map(|key| (key, reservation)));
    }

    /// Records that a writer of `key` is through: it wrote the key, or failed for a reason other than a lock.
    pub(super) fn release(&mut self, key: &Key, kind: WriterKind, steady: Time) {
        let Some(reservation) = self.reservations.get_mut(key).filter(|held| held.is_active(steady)) else { return };
        match (reservation.kind, kind) {
            (WriterKind::Waiting, _) => drop(self.reservations.remove(key)),
            (WriterKind::Retrying, WriterKind::Retrying) if !reservation.is_long => {
                reservation.written_at = Some(steady)
            }
            // A single write doesn't count, or it would let readers back in before the transaction returns.
            (WriterKind::Retrying, _) => {}
        }
    }

    /// Returns whether any key may be reserved.
    #[inline]
    pub(super) fn may_have_reservations(&self, steady: Time) -> bool {
        steady < self.all_expired_at
    }

    /// Returns for how many microseconds the readers of `key` should wait, or `None` if it is not reserved.
    pub(super) fn reserved_micros(&self, key: &Key, steady: Time) -> Option<u64> {
        self.active(key, steady).map(|held| if held.is_long { held.end().micros_since(steady) } else { YIELD_MICROS })
    }

    /// Returns whether `key` is reserved for cross-shard transactions.
    pub(super) fn awaits_retry(&self, key: &Key, steady: Time) -> bool {
        self.active(key, steady).is_some_and(|held| held.kind == WriterKind::Retrying)
    }

    fn active(&self, key: &Key, steady: Time) -> Option<&Reservation> {
        self.reservations.get(key).filter(|reservation| reservation.is_active(steady))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn readers_get_a_turn_although_writers_keep_blocking_each_other(
            pauses in prop::collection::vec(1_000..BUSY_MICROS, 2_000),
        ) {
            let key = Key::new(b"a".to_vec()).unwrap();
            let mut keys = ContendedKeys::default();
            let (mut now, mut free_at) = (Time(1), Time(1));
            for pause in pauses {
                keys.reserve(&key, WriterKind::Retrying, now);
                if keys.reserved_micros(&key, now).is_none() {
                    free_at = now;
                }
                prop_assert!(now.micros_since(free_at) < LONG_MICROS_MAX + RESERVED_MICROS);

                keys.release(&key, WriterKind::Retrying, now);
                now = now.plus_micros(pause);
            }
        }
    }
}
