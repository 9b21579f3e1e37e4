//! The open sequences of a session, as its client counts them.
//!
//! Each write takes the next sequence and keeps it in all attempts. The sequence is closed when the write ends, with
//! any result. Each attempt includes the floor: the lowest open sequence, below which the shard may forget outcomes. A
//! sequence is never assigned twice, and the floor never passes an open one.

use std::collections::VecDeque;

use crate::model::types::Sequence;

/// Most sequences from the floor on. Further writes wait until the floor has moved, because a shard does not remember
/// more.
pub const WINDOW_MAX: usize = 1_024;

/// A session's open sequences.
#[derive(Clone, Debug)]
pub struct Window {
    count_max: usize,
    /// The number of closed sequences below the floor, which is `closed + 1`.
    closed: u64,
    /// Whether each sequence from the floor on is open; the first always is.
    open: VecDeque<bool>,
}

impl Default for Window {
    fn default() -> Self {
        Self::of(WINDOW_MAX)
    }
}

impl Window {
    /// A window of this many sequences. Only simulations use fewer than [`WINDOW_MAX`], for shards that remember fewer.
    #[must_use]
    pub fn of(count_max: usize) -> Self {
        Self { count_max, closed: 0, open: VecDeque::new() }
    }

    /// Takes the next sequence; `None` if there is no room.
    #[must_use]
    pub fn take(&mut self) -> Option<Sequence> {
        if self.is_full() {
            return None;
        }
        self.open.push_back(true);
        debug_assert_eq!(self.open.front(), Some(&true), "the floor is an open sequence");
        Some(Sequence(self.closed + self.open.len() as u64))
    }

    /// Closes a sequence when its write has ended. Does nothing if the sequence is closed or was never assigned.
    pub fn close(&mut self, sequence: Sequence) {
        let offset = sequence.0.checked_sub(self.closed + 1).and_then(|offset| usize::try_from(offset).ok());
        if let Some(open) = offset.and_then(|offset| self.open.get_mut(offset)) {
            *open = false;
        }

        // The floor moves only over closed sequences: the shard must keep the outcome of a write that may still be
        // repeated.
        while self.open.front() == Some(&false) {
            self.open.pop_front();
            self.closed += 1;
        }
    }

    /// The lowest open sequence, or the next one if none is open.
    #[must_use]
    pub fn floor(&self) -> Sequence {
        Sequence(self.closed + 1)
    }

    /// Whether the next write has to wait.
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
