//! A buffer of a room's most recent events. Each event is encoded once and shared by all of the room's sockets.

use std::collections::VecDeque;

use kv_client::topics::Cursor;

use super::account::Charge;
use crate::sockets::protocol::{Id, events};

const EVENTS_MAX: usize = 1_024;
const BYTES_MAX: usize = 1024 * 1024;

/// The position of a subscriber's cursor relative to a topic's buffer of recent events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CursorLocation {
    /// The reader's next event is in the buffer, at this index.
    Inside(usize),
    /// The reader has received all buffered events.
    End,
    /// The subscriber is ahead of the topic's event buffer: its cursor is past the end, or at the end but after a
    /// different message. This usually happens when it reconnects from another server that had read further in the
    /// topic.
    Ahead,
    /// The topic's event buffer can't serve the subscriber. Either the subscriber's cursor is older than the buffer, or
    /// it points into a range of dropped messages, or the subscriber's last message differs from the buffered one at
    /// the same offset.
    Outside,
}

/// A bounded buffer of a single-partition topic's most recent events. Each event is stored with the cursor from which a
/// subscriber resumes after it.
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

    /// Appends an event to the buffer, evicting the oldest events to stay within the count and size limits. `behind` is
    /// the cursor just after the new event. `share`, if given, is an additional size limit in bytes.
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

    /// Returns whether the buffered event at `index` exceeds the usual size limit of a WebSocket notification, and so
    /// must be sent on its own.
    pub(crate) fn is_large(&self, index: usize) -> bool {
        self.events[index].0.len() > events::NOTIFICATION_BYTES
    }

    /// Packs as many buffered events as fit into one WebSocket notification, starting at `index`. Returns the
    /// notification, the number of events in it, and the cursor after the last one.
    pub(crate) fn notification_from(&self, index: usize, stream: &Id) -> (String, usize, Cursor) {
        let (notification, count) = events::pack(stream, self.events.range(index..).map(|(event, _)| &**event));
        (notification, count, self.events[index + count - 1].1)
    }
}
