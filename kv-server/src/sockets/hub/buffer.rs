//! The last events of a room, each encoded once for all its sockets.

use std::collections::VecDeque;

use kv_client::topics::Cursor;

use super::account::Charge;
use crate::sockets::protocol::{Id, events};

const EVENTS_MAX: usize = 1_024;
const BYTES_MAX: usize = 1024 * 1024;

/// The place of a reader's cursor, as seen from a buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CursorLocation {
    /// The reader's next event has this index.
    Inside(usize),
    /// The reader has all events.
    End,
    /// The buffer has nothing for the reader yet, but ends at another cursor. Mostly the reader's last server was further on.
    Ahead,
    /// The cursor is older than the buffer, lies among dropped messages, or is of another history.
    Outside,
}

/// Consecutive events, each with the cursor behind it.
pub(crate) struct Buffer {
    /// The cursor before the first event.
    start: Cursor,
    events: VecDeque<(Box<str>, Cursor)>,
    bytes: Charge,
}

impl Buffer {
    pub(super) fn new(start: Cursor, bytes: Charge) -> Self {
        Self { start, events: VecDeque::new(), bytes }
    }

    /// Appends an event. Older ones make room, also down to the buffer's `share` of the memory.
    pub(super) fn push(&mut self, event: Box<str>, behind: Cursor, share: Option<usize>) {
        self.shrink_to(share.unwrap_or(BYTES_MAX).min(BYTES_MAX).saturating_sub(event.len()));
        if self.events.len() == EVENTS_MAX {
            self.pop();
        }
        self.bytes.add(event.len());
        self.events.push_back((event, behind));
    }

    pub(super) fn shrink_to(&mut self, bytes: usize) {
        while self.bytes.amount() > bytes {
            self.pop();
        }
        if self.events.capacity() > 4 * self.events.len() + 4 {
            self.events.shrink_to_fit();
        }
    }

    fn pop(&mut self) {
        let (event, behind) = self.events.pop_front().expect("only events are charged");
        self.bytes.set(self.bytes.amount() - event.len());
        self.start = behind;
    }

    pub(crate) fn locate(&self, cursor: Cursor) -> CursorLocation {
        let index = self.events.partition_point(|(_, behind)| behind.next <= cursor.next);
        let own = index.checked_sub(1).map_or(self.start, |last| self.events[last].1);
        let is_last = index == self.events.len();

        // A hash of 0 says that the message was gone, which fits any history.
        let is_same_history = own.last_hash == cursor.last_hash || own.last_hash == 0 || cursor.last_hash == 0;
        if own.next == cursor.next && is_same_history {
            return if is_last { CursorLocation::End } else { CursorLocation::Inside(index) };
        }
        if is_last && own.next <= cursor.next { CursorLocation::Ahead } else { CursorLocation::Outside }
    }

    /// Whether the event at this index exceeds an ordinary notification.
    pub(crate) fn is_large(&self, index: usize) -> bool {
        self.events[index].0.len() > events::NOTIFICATION_BYTES
    }

    /// One notification with the events from this index on, their number, and the cursor behind them.
    pub(crate) fn notification_from(&self, index: usize, stream: &Id) -> (String, usize, Cursor) {
        let (notification, count) = events::pack(stream, self.events.range(index..).map(|(event, _)| &**event));
        (notification, count, self.events[index + count - 1].1)
    }
}
