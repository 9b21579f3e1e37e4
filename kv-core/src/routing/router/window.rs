//! Tracks a session's open sequence numbers on the client.
//!
//! Each write takes the next sequence number and uses it for all of its attempts. The number is closed when the write
//! finishes, whatever the result. Every attempt also carries the *floor*, which is the lowest open sequence number. The
//! shard may discard the outcomes below it. A sequence number is never assigned twice, and the floor never passes an
//! open one.

use std::collections::VecDeque;

use crate::model::types::Sequence;

/// Maximum number of sequence numbers in a session's window, which starts at the oldest unfinished write. Additional
/// writes wait for that write to finish, because a shard can't store more outcomes per session.
pub const WINDOW_MAX: usize = 1_024;

/// A sliding window over the sequence numbers of a session's in-flight writes.
#[derive(Clone, Debug)]
pub struct Window {
    count_max: usize,
    /// The highest sequence number up to which all of the session's writes have finished. The window starts at
    /// `closed + 1`.
    closed: u64,
    /// For each sequence number in the window, whether its write is still in flight. The window starts at the oldest
    /// such write, so the first element is always true.
    open: VecDeque<bool>,
}

impl Default for Window {
    fn default() -> Self {
        Self::of(WINDOW_MAX)
    }
}

impl Window {
    /// Creates a window of `count_max` sequence numbers. The usual size is [`WINDOW_MAX`]. Only simulations use a
    /// smaller one, to match shards that store fewer write outcomes per session.
    #[must_use]
    pub fn of(count_max: usize) -> Self {
        Self { count_max, closed: 0, open: VecDeque::new() }
    }

    /// Assigns the next sequence number, or returns `None` if the window is full.
    #[must_use]
    pub fn take(&mut self) -> Option<Sequence> {
        if self.is_full() {
            return None;
        }
        self.open.push_back(true);
        debug_assert_eq!(self.open.front(), Some(&true), "the floor is an open sequence");
        Some(Sequence(self.closed + self.open.len() as u64))
    }

    /// Closes a sequence number after its write has finished. Does nothing if the number is already closed or was never
    /// assigned.
    pub fn close(&mut self, sequence: Sequence) {
        let offset = sequence.0.checked_sub(self.closed + 1).and_then(|offset| usize::try_from(offset).ok());
        if let Some(open) = offset.and_then(|offset| self.open.get_mut(offset)) {
            *open = false;
        }

        // Only advance the floor past closed sequence numbers. The shard must keep the outcome of any write that may
        // still be retried.
        while self.open.front() == Some(&false) {
            self.open.pop_front();
            self.closed += 1;
        }
    }

    /// Returns the lowest sequence number whose write has not finished, or the next number to be assigned if all writes
    /// have finished.
    #[must_use]
    pub fn floor(&self) -> Sequence {
        Sequence(self.closed + 1)
    }

    /// Returns whether the window is full, so that the next write has to wait.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.open.len() >= self.count_max
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_floor_is_the_lowest_open_sequence() {
        let mut window = Window::default();
        assert_eq!(window.floor(), Sequence(1));
        let given: Vec<_> = (0..4).map(|_| window.take().unwrap().0).collect();
        assert_eq!(given, [1, 2, 3, 4]);
        window.close(Sequence(2));
        assert_eq!(window.floor(), Sequence(1));
        window.close(Sequence(1));
        assert_eq!(window.floor(), Sequence(3));
        for closed_or_never_given in [0, 1, 2, 5, u64::MAX] {
            window.close(Sequence(closed_or_never_given));
            assert_eq!(window.floor(), Sequence(3));
        }
        window.close(Sequence(3));
        window.close(Sequence(4));
        assert_eq!((window.floor(), window.take()), (Sequence(5), Some(Sequence(5))));
    }

    #[test]
    fn a_full_window_has_capacity_when_its_floor_moves() {
        let mut window = Window::default();
        (0..WINDOW_MAX).for_each(|_| assert!(window.take().is_some()));
        assert!(window.is_full());
        assert!(window.take().is_none());
        window.close(Sequence(2));
        assert!(window.take().is_none(), "the floor has not moved");
        window.close(Sequence(1));
        assert_eq!((window.floor(), window.take()), (Sequence(3), Some(Sequence(WINDOW_MAX as u64 + 1))));
    }
}
