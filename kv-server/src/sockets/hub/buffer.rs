//! A buffer of a room's most recent events. Each event is encoded once and shared by all of the room's sockets.

use std::collections::VecDeque;

use kv_client::topics::Cursor;

use super::account::Charge;
use crate::sockets::protocol::{Id, events};

const EVENTS_MAX: usize = 1_024;
const BYTES_MAX: usize = 1024 * 1024;

/// The position of a reader's cursor relative to a room's event buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CursorLocation {
    /// The reader's next event is in the buffer, at this index.
    Inside(usize),
    /// The reader has received all buffered events.
    End,
    /// The buffer has nothing for the reader yet: the reader's cursor is past the end of the buffer, or at the same
    /// offset but after a different message. Usually the reader reconnected from another server that had read further
    /// in the topic.
    Ahead,
    /// The buffer can't serve the reader. The reader's cursor is older than the buffer, points into a range of dropped
    /// messages, or follows a message that differs from the buffered message at that offset.
    Outside,
}

/// A bounded buffer of a room's most recent events, each stored with the cursor that follows it.
pub(crate) struct Buffer {
    /// The cursor just before the first buffered event.
    start: Cursor,
    events: VecDeque<(Box<str>, Cursor)>,
    bytes: Charge,
}

impl Buffer {
    pub(super) fn new(start: Cursor, bytes: Charge) -> Self {
        Self { start, events: VecDeque::new(), bytes }
    }

    /// Appends an event, with `behind` as the cursor that follows it. Evicts the oldest events to stay within the
    /// buffer's count and size limits. If `share` is given, it is an additional size limit in bytes.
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

        // A hash of 0 means that the preceding message was no longer available, which is compatible with any history.
        let is_same_history = own.last_hash == cursor.last_hash || own.last_hash == 0 || cursor.last_hash == 0;
        if own.next == cursor.next && is_same_history {
            return if is_last { CursorLocation::End } else { CursorLocation::Inside(index) };
        }
        if is_last && own.next <= cursor.next { CursorLocation::Ahead } else { CursorLocation::Outside }
    }

    /// Returns whether the event at `index` is larger than the normal size limit of a notification.
    pub(crate) fn is_large(&self, index: usize) -> bool {
        self.events[index].0.len() > events::NOTIFICATION_BYTES
    }

    /// Packs the events starting at `index` into one notification. Returns the notification, the number of events in
    /// it, and the cursor after the last one.
    pub(crate) fn notification_from(&self, index: usize, stream: &Id) -> (String, usize, Cursor) {
        let (notification, count) = events::pack(stream, self.events.range(index..).map(|(event, _)| &**event));
        (notification, count, self.events[index + count - 1].1)
    }
}
