//! The simulation's event queue, ordered by time.
//!
//! Events scheduled for the same microsecond occur in the order in which they were scheduled, so the order of a run is
//! deterministic.

use std::{cmp::Ordering, collections::BinaryHeap};

use fastrand::Rng;

use super::random;

/// A priority queue of simulation events, ordered by time and then by insertion order.
#[derive(Debug)]
pub struct Queue<E> {
    heap: BinaryHeap<Scheduled<E>>,
    scheduled: u64,
}

#[derive(Debug)]
struct Scheduled<E> {
    at: u64,
    sequence: u64,
    event: E,
}

impl<E> Default for Queue<E> {
    fn default() -> Self {
        Self { heap: BinaryHeap::new(), scheduled: 0 }
    }
}

impl<E> Queue<E> {
    /// Schedules `event` for the simulated time `at`, in microseconds.
    pub fn push(&mut self, at: u64, event: E) {
        self.scheduled += 1;
        self.heap.push(Scheduled { at, sequence: self.scheduled, event });
    }

    /// Schedules `event` after an exponentially distributed delay, for an average rate of `per_minute` events per
    /// simulated minute. Does nothing if the rate is 0.
    pub fn push_at_random_time(&mut self, now: u64, rng: &mut Rng, per_minute: f64, event: E) {
        if per_minute > 0.0 {
            let after = random::exponential(rng, 60_000_000.0 / per_minute);
            self.push(now + after as u64 + 1, event);
        }
    }

    /// Removes and returns the earliest event, along with its time.
    pub fn pop(&mut self) -> Option<(u64, E)> {
        self.heap.pop().map(|next| (next.at, next.event))
    }

    /// Returns the time of the earliest event, or `None` if the queue is empty.
    #[must_use]
    pub fn next_at(&self) -> Option<u64> {
        self.heap.peek().map(|next| next.at)
    }
}

impl<E> Ord for Scheduled<E> {
    /// Orders earlier events as greater, because `BinaryHeap` pops the greatest element first.
    fn cmp(&self, other: &Self) -> Ordering {
        (other.at, other.sequence).cmp(&(self.at, self.sequence))
    }
}

impl<E> PartialOrd for Scheduled<E> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<E> PartialEq for Scheduled<E> {
    fn eq(&self, other: &Self) -> bool {
        self.sequence == other.sequence
    }
}

impl<E> Eq for Scheduled<E> {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_come_by_time_and_then_in_the_order_of_scheduling() {
        let mut queue = Queue::default();
        for (at, event) in [(5, 'a'), (3, 'b'), (5, 'c'), (3, 'd')] {
            queue.push(at, event);
        }
        assert_eq!(queue.next_at(), Some(3));
        let order: Vec<_> = std::iter::from_fn(|| queue.pop()).collect();
        assert_eq!(order, [(3, 'b'), (3, 'd'), (5, 'a'), (5, 'c')]);
    }
}
