//! Paces the polls that go to other nodes.
//!
//! Thousands of watches may list their keys at once, or lose their replica at once. Their polls would spend their deadlines in the queues
//! of both nodes, and each retry would add to the load. So only a window of polls leaves for one replica at a time. The others wait
//! here in order, without a task, and their deadlines have not begun. The limit of followed shards bounds their number.
//!
//! Invariant: a poll gives up its place in the window whether or not its watch is read, and after [`SLOT_HOLD_MAX`] at the
//! latest. A replica that is silent delays no poll for another one.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Mutex,
    time::Duration,
};

use kv_core::types::{NodeId, ShardId, Time, UserId};
use tokio::{task::yield_now, time::sleep};

use crate::{net::replies::mailbox::Poll, support::locks::lock};

/// The windows of all shards have about so many places together.
const SLOTS_TOTAL: usize = 768;
/// Least and most places of one window.
const WINDOW_SIZE_BOUNDS: (usize, usize) = (4, 64);
/// A poll without an answer gives up its place after so long. It may wait for a lock, which other polls do not need.
const SLOT_HOLD_MAX: Duration = Duration::from_millis(250);

/// The polls that share a window. Watches that run do not wait behind those that begin.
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

    /// Ends when a poll that has no answer yet must give up its place.
    pub(super) async fn slot_timeout(self) {
        // The answer to a poll that waits for changes says nothing about the load. Such a poll only lets other tasks run first.
        if self.waits_for_changes { yield_now().await } else { Box::pin(sleep(SLOT_HOLD_MAX)).await }
    }
}

/// A poll, and the user for which it is sent.
pub(super) type OutgoingPoll = (UserId, Box<Poll>);

#[derive(Default)]
struct Window {
    in_flight: usize,
    waiting: VecDeque<OutgoingPoll>,
}

/// The windows in which a poll has a place.
#[derive(Default)]
pub(super) struct Outbox(Mutex<BTreeMap<WindowKey, Window>>);

impl Outbox {
    /// Returns the poll if it has got a place, and otherwise keeps it. The cluster has so many shards.
    pub(super) fn acquire_or_queue(
        &self,
        (user, poll): OutgoingPoll,
        shards: usize,
        now: Time,
    ) -> Option<OutgoingPoll> {
        let mut windows = lock(&self.0);
        let window = windows.entry(WindowKey::of(&poll)).or_default();
        if window.in_flight < (SLOTS_TOTAL / shards.max(1)).clamp(WINDOW_SIZE_BOUNDS.0, WINDOW_SIZE_BOUNDS.1) {
            window.in_flight += 1;
            return Some((user, poll));
        }
        poll.mailbox.hold_back(now);
        window.waiting.push_back((user, poll));
        None
    }

    /// Gives up a place. Returns the poll that gets it.
    pub(super) fn release(&self, line: WindowKey, now: Time) -> Option<OutgoingPoll> {
        let mut windows = lock(&self.0);
        let window = windows.get_mut(&line)?;
        if let Some((user, poll)) = std::iter::from_fn(|| window.waiting.pop_front()).find(|(_, poll)| poll.is_wanted())
        {
            poll.mailbox.release_poll(now);
            return Some((user, poll));
        }
        window.in_flight -= 1;
        if window.in_flight == 0 {
            windows.remove(&line);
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
        net::replies::mailbox::{Backlog, Mailbox, WatchLimits},
        telemetry::metrics::Metrics,
    };

    /// With so many shards a window has four places.
    const SHARDS: usize = 1_000;

    fn mailboxes(count: usize) -> Vec<Arc<Mailbox>> {
        let watches = WatchLimits::new(1_000, &Metrics::new());
        let open = |_| Mailbox::open(KeyRange::default(), false, Backlog::new(None), watches.slot(1).unwrap());
        (0..count).map(open).collect()
    }

    fn poll(mailbox: &Arc<Mailbox>, node: u64, shard: u64, after: Option<Revision>) -> OutgoingPoll {
        let range = KeyRange::default();
        let arc = shard_map::Arc::RING;
        let request = ChangesRequest { range, arc, after, generation: None, unlisted: None, keys_only: false };
        let node = NodeId(node);
        let shard = ShardId(shard);
        (
            UserId::NOBODY,
            Poll::new(mailbox, WatchCall { id: 1, backoff_micros: 0, node, shard, deadline_micros: 1, request }),
        )
    }

    #[test]
    fn polls_past_a_window_wait_in_order_and_delay_no_other_line() {
        let outbox = Outbox::default();
        let watches = mailboxes(7);
        let sent =
            watches.iter().map(|watch| outbox.acquire_or_queue(poll(watch, 2, 1, None), SHARDS, Time(0)).is_some());
        assert_eq!(sent.collect::<Vec<_>>(), [true, true, true, true, false, false, false]);
        for (node, shard, after) in [(3, 1, None), (2, 2, None), (2, 1, Some(Revision(1)))] {
            let other = outbox.acquire_or_queue(poll(&watches[0], node, shard, after), SHARDS, Time(0)).unwrap();
            assert!(outbox.release(WindowKey::of(&other.1), Time(0)).is_none());
        }
        watches[5].close();
        let line = WindowKey::of(&poll(&watches[0], 2, 1, None).1);
        let next = |_| {
            let (_, poll) = outbox.release(line, Time(0))?;
            watches.iter().position(|watch| Arc::ptr_eq(watch, &poll.mailbox))
        };
        assert_eq!((0..6).map(next).collect::<Vec<_>>(), [Some(4), Some(6), None, None, None, None]);
        assert!(lock(&outbox.0).is_empty());
    }

    #[test]
    fn the_clock_of_a_watch_stands_still_while_any_of_its_polls_is_held_back() {
        let outbox = Outbox::default();
        let watches = mailboxes(2);
        let [first, second] = [(1, 10), (2, 20)].map(|(shard, since)| {
            (0..4).for_each(|_| drop(outbox.acquire_or_queue(poll(&watches[0], 2, shard, None), SHARDS, Time(0))));
            assert!(outbox.acquire_or_queue(poll(&watches[1], 2, shard, None), SHARDS, Time(since)).is_none());
            WindowKey::of(&poll(&watches[1], 2, shard, None).1)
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
