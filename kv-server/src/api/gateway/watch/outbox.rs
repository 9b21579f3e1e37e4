//! Flow control for watch polls sent to other nodes.
//!
//! Thousands of watches may list their keys or lose their replica at the same time. The resulting polls would time out
//! in the queues of both nodes, and each retry would add to the load. Only a limited window of polls is therefore in
//! flight to each replica. The rest wait here in FIFO order, without a task, and a poll's deadline doesn't start until
//! it is sent. The limit on followed shards bounds the number of waiting polls.
//!
//! Invariant: a poll releases its slot in the window whether or not its watch is being read, and after
//! [`SLOT_HOLD_MAX`] at the latest. An unresponsive replica never delays polls for another replica.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Mutex,
    time::Duration,
};

use kv_core::types::{NodeId, ShardId, Time, UserId};
use tokio::{task::yield_now, time::sleep};

use crate::{net::replies::mailbox::Poll, support::locks::lock};

/// Approximate limit on the number of watch polls in flight to other nodes. Dividing it by the number of shards gives
/// the size of each flow control window.
const SLOTS_TOTAL: usize = 768;
/// Minimum and maximum size of a flow control window, which limits the number of watch polls in flight to one remote
/// replica.
const WINDOW_SIZE_BOUNDS: (usize, usize) = (4, 64);
/// Maximum time that an unanswered watch poll occupies a flow control slot. The slot is then released, because the poll
/// may be waiting for a lock that wouldn't block the polls queued behind it.
const SLOT_HOLD_MAX: Duration = Duration::from_millis(250);

/// Identifies a flow control window for the watch polls sent to one replica. Running watches and starting watches use
/// separate windows, so a running watch never queues behind a starting one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct WindowKey {
    node: NodeId,
    shard: ShardId,
    waits_for_changes: bool,
}

impl WindowKey {
    pub(super) fn of(poll: &Poll) -> Self {
        Self { node: poll.node, shard: poll.shard, waits_for_changes: poll.waits_for_changes() }
    }

    /// Completes when an unanswered watch poll must give up its slot in this flow control window, so that a queued poll
    /// can be sent.
    pub(super) async fn slot_timeout(self) {
        // The response time of a long poll for changes says nothing about load, so such a poll holds its slot only long
        // enough for other tasks to run.
        if self.waits_for_changes { yield_now().await } else { Box::pin(sleep(SLOT_HOLD_MAX)).await }
    }
}

/// A watch poll, and the user on whose behalf it is sent.
pub(super) struct OutgoingPoll {
    pub(super) user: UserId,
    pub(super) poll: Box<Poll>,
}

#[derive(Default)]
struct Window {
    in_flight: usize,
    waiting: VecDeque<OutgoingPoll>,
}

/// Limits the number of watch polls in flight to each remote replica, and queues the rest. The map only has entries for
/// flow control windows that are currently in use.
#[derive(Default)]
pub(super) struct Outbox(Mutex<BTreeMap<WindowKey, Window>>);

impl Outbox {
    /// Tries to acquire a slot in the watch poll's flow control window. Returns the poll if it may be sent now. If the
    /// window is full, queues the poll and returns `None`. `shards` is the number of shards in the cluster, which
    /// determines the window size.
    pub(super) fn acquire_or_queue(&self, outgoing: OutgoingPoll, shards: usize, now: Time) -> Option<OutgoingPoll> {
        let mut windows = lock(&self.0);
        let window = windows.entry(WindowKey::of(&outgoing.poll)).or_default();
        if window.in_flight < (SLOTS_TOTAL / shards.max(1)).clamp(WINDOW_SIZE_BOUNDS.0, WINDOW_SIZE_BOUNDS.1) {
            window.in_flight += 1;
            return Some(outgoing);
        }
        outgoing.poll.mailbox.hold_back(now);
        window.waiting.push_back(outgoing);
        None
    }

    /// Releases a slot in the flow control window identified by `window_key`. If a watch poll is queued for that
    /// window, it takes over the slot and is returned for sending.
    pub(super) fn release(&self, window_key: WindowKey, now: Time) -> Option<OutgoingPoll> {
        let mut windows = lock(&self.0);
        let window = windows.get_mut(&window_key)?;
        if let Some(outgoing) = std::iter::from_fn(|| window.waiting.pop_front()).find(|next| next.poll.is_watch_open())
        {
            outgoing.poll.mailbox.release_poll(now);
            return Some(outgoing);
        }
        window.in_flight -= 1;
        if window.in_flight == 0 {
            windows.remove(&window_key);
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use kv_core::{
        range::KeyRange,
        shard_map,
        types::Revision,
        watch::{ChangesRequest, WatchCall},
    };

    use super::*;
    use crate::{
        net::{
            admission::{ConnectionState, PortMemory, UNREAD_BYTES_MAX},
            replies::mailbox::{Backlog, Mailbox, WatchLimits},
        },
        telemetry::metrics::{Metrics, UnreadCounters},
    };

    /// A shard count large enough that each flow control window has its minimum size of four polls.
    const SHARDS: usize = 1_000;

    fn mailboxes(count: usize) -> Vec<Arc<Mailbox>> {
        let watches = WatchLimits::new(1_000, &Metrics::new());
        let connection =
            ConnectionState::open(&PortMemory::new(UNREAD_BYTES_MAX, UnreadCounters::unregistered()), None);
        let open = |_| watches.admit(UserId::NOBODY, KeyRange::default(), false, Backlog::new(&connection), 1).unwrap();
        (0..count).map(open).collect()
    }

    fn poll(mailbox: &Arc<Mailbox>, node: u64, shard: u64, after: Option<Revision>) -> OutgoingPoll {
        let range = KeyRange::default();
        let arc = shard_map::Arc::RING;
        let request = ChangesRequest {
            range,
            arc,
            after,
            generation: None,
            unlisted: None,
            keys_only: false,
            catch_up: false,
            since: None,
        };
        let node = NodeId(node);
        let shard = ShardId(shard);
        let call = WatchCall { id: 1, backoff_micros: 0, node, shard, deadline_micros: 1, request };
        OutgoingPoll { user: UserId::NOBODY, poll: Poll::new(mailbox, call) }
    }

    #[test]
    fn polls_beyond_a_window_queue_in_order_without_delaying_other_windows() {
        let outbox = Outbox::default();
        let watches = mailboxes(7);
        let sent =
            watches.iter().map(|watch| outbox.acquire_or_queue(poll(watch, 2, 1, None), SHARDS, Time(0)).is_some());
        assert_eq!(sent.collect::<Vec<_>>(), [true, true, true, true, false, false, false]);
        for (node, shard, after) in [(3, 1, None), (2, 2, None), (2, 1, Some(Revision(1)))] {
            let other = outbox.acquire_or_queue(poll(&watches[0], node, shard, after), SHARDS, Time(0)).unwrap();
            assert!(outbox.release(WindowKey::of(&other.poll), Time(0)).is_none());
        }
        watches[5].close();
        let window_key = WindowKey::of(&poll(&watches[0], 2, 1, None).poll);
        let next = |_| {
            let poll = outbox.release(window_key, Time(0))?.poll;
            watches.iter().position(|watch| Arc::ptr_eq(watch, &poll.mailbox))
        };
        assert_eq!((0..6).map(next).collect::<Vec<_>>(), [Some(4), Some(6), None, None, None, None]);
        assert!(lock(&outbox.0).is_empty());
    }

    #[test]
    fn a_watchs_clock_pauses_while_any_of_its_polls_is_queued() {
        let outbox = Outbox::default();
        let watches = mailboxes(2);
        let [first, second] = [(1, 10), (2, 20)].map(|(shard, since)| {
            (0..4).for_each(|_| drop(outbox.acquire_or_queue(poll(&watches[0], 2, shard, None), SHARDS, Time(0))));
            assert!(outbox.acquire_or_queue(poll(&watches[1], 2, shard, None), SHARDS, Time(since)).is_none());
            WindowKey::of(&poll(&watches[1], 2, shard, None).poll)
        });
        assert!(outbox.release(second, Time(30)).is_some());
        assert_eq!(watches[1].time_excluding_holds(Time(40)), Time(10));
        assert!(outbox.release(first, Time(50)).is_some());
        assert_eq!(
            (watches[0].time_excluding_holds(Time(60)), watches[1].time_excluding_holds(Time(60))),
            (Time(60), Time(20))
        );
    }
}
