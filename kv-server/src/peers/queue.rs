//! The bounded send queue of one peer connection. Messages are sent in batches, one envelope at a time. Consecutive
//! heartbeats are coalesced into one message, even if they come from different event loop turns.

use std::{collections::VecDeque, sync::Mutex, time::Duration};

use kv_core::{level::Level, message::Lane, settings::shrunk_bytes};
use kv_proto::v1;
use tokio::{sync::Notify, time::Instant};

use crate::{convert::HeartbeatRow, support::locks::lock};

/// Maximum number of queued messages per connection. Excess messages are dropped, and the core is notified.
const MESSAGES_MAX: usize = 16_384;
/// Maximum number of queued bytes for the main connection. Excess messages are dropped, and the core is notified.
const MAIN_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Maximum number of queued bytes for a bulk or snapshot connection. Excess messages are dropped, and the core is
/// notified.
const BULK_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Lower bound for a send queue's byte limit, which is scaled down on nodes with a small memory budget. The bound
/// leaves space for a few messages of the maximum size.
const BYTES_MIN: usize = 4 * 1024 * 1024;
/// Maximum size of one envelope (a batch of messages) in bytes. A single larger message is sent in an envelope of its
/// own.
const ENVELOPE_BYTES_MAX: usize = 1024 * 1024;
/// How long the connection for bulk messages to a peer must be down before those messages are sent on the main
/// connection instead. A normal reconnect takes less time.
const FALLBACK_WAIT: Duration = Duration::from_secs(1);

/// The bounded send queue of one peer connection.
pub(super) struct LaneQueue {
    bytes_max: usize,
    waiting: Mutex<QueueState>,
    filled: Notify,
    /// When the connection was last established or lost.
    changed_at: Mutex<Instant>,
}

#[derive(Default)]
struct QueueState {
    messages: VecDeque<(v1::PeerMessage, usize)>,
    /// Number of queued messages, counting each coalesced heartbeat separately.
    count: usize,
    bytes: usize,
    /// Whether new messages are dropped. Set when the connection fails or is closed, and cleared when the next
    /// connection attempt starts.
    down: bool,
    /// The peer's feature level, or `None` while disconnected.
    level: Option<Level>,
    /// The minimum feature level that the peer must support.
    level_needed: Level,
}

impl QueueState {
    /// Drops all queued messages, and rejects new ones until the next connection attempt.
    fn close(&mut self) {
        *self = Self { down: true, level_needed: self.level_needed, ..Self::default() };
    }
}

impl LaneQueue {
    /// Creates an empty queue. Its byte limit is scaled by `scale_permille`, but is always large enough for a full
    /// envelope.
    pub(super) fn new(lane: Lane, scale_permille: usize) -> Self {
        let bytes_max = if lane == Lane::Main { MAIN_BYTES_MAX } else { BULK_BYTES_MAX };
        let bytes_max = shrunk_bytes(bytes_max, scale_permille).max(BYTES_MIN);
        Self { bytes_max, waiting: Mutex::default(), filled: Notify::new(), changed_at: Mutex::new(Instant::now()) }
    }

    /// Returns whether this lane's messages should fall back to the `main` lane, because this lane has been
    /// disconnected for `FALLBACK_WAIT` while `main` was connected.
    pub(super) fn falls_back_to(&self, main: &Self) -> bool {
        if self.is_connected() || !main.is_connected() {
            return false;
        }
        [self, main].iter().all(|queue| lock(&queue.changed_at).elapsed() >= FALLBACK_WAIT)
    }

    fn is_connected(&self) -> bool {
        lock(&self.waiting).level.is_some()
    }

    /// Returns whether the queue currently accepts messages.
    pub(super) fn is_up(&self) -> bool {
        !lock(&self.waiting).down
    }

    /// Enqueues a message. Returns `false` if it was dropped because the queue is full or closed.
    pub(super) fn push(&self, message: v1::PeerMessage, bytes: usize) -> bool {
        self.put(bytes, |messages| messages.push_back((message, bytes)))
    }

    /// Enqueues a heartbeat, or returns `false` if the queue is full or closed. The heartbeat is coalesced into the
    /// last queued message if that is a batch of heartbeats, which preserves the order.
    pub(super) fn push_heartbeat(&self, heartbeat: HeartbeatRow, bytes: usize) -> bool {
        self.put(bytes, |messages| {
            if let Some((last, last_bytes)) = messages.back_mut()
                && heartbeat.add_to(last)
            {
                *last_bytes += bytes;
            } else {
                messages.push_back((heartbeat.begin(), bytes));
            }
        })
    }

    fn put(&self, bytes: usize, put: impl FnOnce(&mut VecDeque<(v1::PeerMessage, usize)>)) -> bool {
        let mut waiting = lock(&self.waiting);
        if waiting.down || waiting.count >= MESSAGES_MAX || waiting.bytes + bytes > self.bytes_max {
            return false;
        }
        // The receiver drains the queue before it waits, so only the first message needs to wake it.
        let wakes = waiting.messages.is_empty();
        waiting.bytes += bytes;
        waiting.count += 1;
        put(&mut waiting.messages);
        drop(waiting);
        if wakes {
            self.filled.notify_one();
        }
        true
    }

    /// Waits for the next batch of messages. Returns `None` if the connection must close because the peer's build is
    /// too old.
    pub(super) async fn next(&self) -> Option<v1::PeerBatch> {
        loop {
            if let Some(batch) = self.take() {
                return Some(batch);
            }
            if !self.is_up() {
                return None;
            }
            self.filled.notified().await;
        }
    }

    /// Records a new connection to a peer with feature level `level`. Returns `false` if that level is too low, in
    /// which case the connection must not be used.
    pub(super) fn connected(&self, level: Level) -> bool {
        let mut waiting = lock(&self.waiting);
        waiting.level = Some(level);
        *lock(&self.changed_at) = Instant::now();
        level >= waiting.level_needed
    }

    /// Sets the minimum cluster feature level that the peer must support. If the connected peer doesn't support it, the
    /// send queue closes, so that no later message is sent on the current connection.
    pub(super) fn require_level(&self, level: Level) {
        let mut waiting = lock(&self.waiting);
        waiting.level_needed = level;
        if waiting.level.is_some_and(|theirs| theirs < level) {
            waiting.close();
            drop(waiting);
            self.filled.notify_one();
        }
    }

    /// Reopens the queue for messages at the start of a connection attempt.
    pub(super) fn begin(&self) {
        lock(&self.waiting).down = false;
    }

    /// Closes the queue after the connection broke or could not be opened. Returns whether any queued messages were
    /// dropped.
    pub(super) fn fail(&self) -> bool {
        let mut waiting = lock(&self.waiting);
        if waiting.level.is_some() {
            *lock(&self.changed_at) = Instant::now();
        }
        let lost = !waiting.messages.is_empty();
        waiting.close();
        lost
    }

    pub(super) fn len(&self) -> usize {
        lock(&self.waiting).count
    }

    fn take(&self) -> Option<v1::PeerBatch> {
        let mut waiting = lock(&self.waiting);
        let mut messages = Vec::new();
        let mut bytes = 0;
        let mut count = 0;
        while let Some((_, more)) = waiting.messages.front() {
            // Always take the first message regardless of its size, or a large message would block the queue.
            if !messages.is_empty() && bytes + more > ENVELOPE_BYTES_MAX {
                break;
            }
            let (message, more) = waiting.messages.pop_front()?;
            bytes += more;
            count += HeartbeatRow::count(&message).unwrap_or(1);
            messages.push(message);
        }
        waiting.bytes -= bytes;
        waiting.count -= count;
        (!messages.is_empty()).then_some(v1::PeerBatch { messages, start: 0 })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kv_core::{
        message::{Heartbeat, PeerMessage},
        types::{LogIndex, ReplicaId, ShardId, Term},
    };

    #[test]
    fn envelopes_are_split_and_keep_their_order() {
        let queue = LaneQueue::new(Lane::Bulk, 1_000);
        for shard in 0..3 {
            assert!(queue.push(v1::PeerMessage { shard, body: None, cut_keys: None }, 600 * 1024));
        }
        assert!(queue.push(v1::PeerMessage { shard: 3, body: None, cut_keys: None }, 3 * ENVELOPE_BYTES_MAX));
        let shards: Vec<Vec<u64>> = std::iter::from_fn(|| queue.take())
            .map(|batch| batch.messages.iter().map(|message| message.shard).collect())
            .collect();
        assert_eq!(shards, [[0], [1], [2], [3]]);
        assert_eq!(lock(&queue.waiting).bytes, 0);
    }

    #[test]
    fn a_queue_drops_messages_when_it_is_full_or_disconnected() {
        let queue = LaneQueue::new(Lane::Main, 1_000);
        assert!((0..MESSAGES_MAX).all(|_| queue.push(v1::PeerMessage::default(), 1)));
        assert!(!queue.push(v1::PeerMessage::default(), 1));
        assert!(queue.fail());
        assert!(!queue.push(v1::PeerMessage::default(), 1));
        queue.begin();
        assert!(!queue.push(v1::PeerMessage::default(), MAIN_BYTES_MAX + 1));
        assert!(queue.push(v1::PeerMessage::default(), 1));
    }

    #[tokio::test]
    async fn nothing_that_needs_a_level_is_sent_to_an_older_build() {
        let message = || v1::PeerMessage { shard: 1, body: None, cut_keys: None };
        let queue = LaneQueue::new(Lane::Main, 1_000);
        assert!(queue.connected(Level::FIRST));
        assert!(queue.push(message(), 1));
        queue.require_level(Level::MEMBERS);
        assert!(!queue.push(message(), 1), "the connection has to end first");
        assert_eq!(queue.next().await, None);
        queue.fail();
        queue.begin();
        assert!(queue.push(message(), 1), "the peer was not upgraded");
        assert!(!queue.connected(Level::FIRST), "the peer was not upgraded");
        queue.fail();
        queue.begin();
        assert!(queue.push(message(), 1));
        assert!(queue.connected(Level::MEMBERS));
        queue.require_level(Level::MEMBERS);
        assert_eq!(queue.next().await.map(|batch| batch.messages.len()), Some(1));
    }

    #[tokio::test(start_paused = true)]
    async fn a_lane_falls_back_only_after_the_main_one_was_connected_alone_for_a_while() {
        let main = LaneQueue::new(Lane::Main, 1_000);
        let bulk = LaneQueue::new(Lane::Bulk, 1_000);
        tokio::time::advance(FALLBACK_WAIT).await;
        assert!(main.connected(Level::FIRST));
        assert!(!bulk.falls_back_to(&main), "the peer has just come back");

        tokio::time::advance(FALLBACK_WAIT).await;
        bulk.fail();
        assert!(bulk.falls_back_to(&main), "a failed attempt does not restart the wait");

        assert!(bulk.connected(Level::FIRST));
        tokio::time::advance(FALLBACK_WAIT).await;
        assert!(!bulk.falls_back_to(&main));
        bulk.fail();
        assert!(!bulk.falls_back_to(&main), "it may only have been reset");
    }

    fn heartbeat(shard: u64, is_response: bool) -> HeartbeatRow {
        let heartbeat =
            Heartbeat { is_response, to: ReplicaId(1), from: ReplicaId(2), term: Term(3), commit: LogIndex(4) };
        HeartbeatRow::of(&PeerMessage::Raft { shard: ShardId(shard), message: heartbeat.into() })
            .expect("it says nothing else")
    }

    #[test]
    fn consecutive_heartbeats_share_a_message() {
        let queue = LaneQueue::new(Lane::Main, 1_000);
        for (shard, is_answer) in [(1, false), (2, false), (3, true), (4, true)] {
            assert!(queue.push_heartbeat(heartbeat(shard, is_answer), 64));
        }
        assert!(queue.push(v1::PeerMessage { shard: 5, body: None, cut_keys: None }, 64));
        assert!(queue.push_heartbeat(heartbeat(6, true), 64));
        assert_eq!(queue.len(), 6);
        let batch = queue.take().expect("it holds some");
        let shards: Vec<Vec<u64>> = batch
            .messages
            .into_iter()
            .map(|message| match message.body {
                Some(v1::peer_message::Body::Heartbeats(rows)) => rows.shards,
                _ => vec![message.shard],
            })
            .collect();
        assert_eq!(shards, [vec![1, 2], vec![3, 4], vec![5], vec![6]]);
        assert_eq!((queue.len(), lock(&queue.waiting).bytes), (0, 0));
    }

    #[test]
    fn heartbeats_are_bounded_one_by_one() {
        let queue = LaneQueue::new(Lane::Main, 1_000);
        let one = heartbeat(1, false);
        assert!((0..MESSAGES_MAX).all(|_| queue.push_heartbeat(one, 64)));
        assert!(!queue.push_heartbeat(one, 64));
        let mut rows = 0;
        while let Some(batch) = queue.take() {
            let counts: Vec<_> = batch.messages.iter().filter_map(HeartbeatRow::count).collect();
            assert!(counts.iter().sum::<usize>() * 64 <= ENVELOPE_BYTES_MAX);
            rows += counts.iter().sum::<usize>();
        }
        assert_eq!(rows, MESSAGES_MAX);
        assert_eq!(queue.len(), 0);
    }
}
