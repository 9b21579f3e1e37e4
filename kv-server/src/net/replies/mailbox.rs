//! Buffers the shards' responses to a watch until the watch's reader consumes them.
//!
//! A watch has one [`Poll`] in flight for each shard that it follows. A poll on this node has no task, future or
//! channel of its own, because a node can have hundreds of thousands of them.
//!
//! Invariant: the responses buffered for one reader are limited to [`BACKLOG_BYTES_MAX`], and count as unread responses
//! of its connection. Any additional response is dropped, and its poll is resent once the reader has caught up to it. A
//! response that is not admitted is dropped too, and its poll is resent once memory has been reserved for it.
//!
//! A poll can't be cancelled, so it outlives its watch by a few seconds. The limits on open watches ignore such polls,
//! so that a client can replace all its watches at once. Limits that are twice as high count a watch until its last
//! poll has finished, and so bound the polls of watches that are opened and closed in quick succession.

use std::{
    collections::VecDeque,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    task,
};

use bytes::Bytes;
use futures_util::task::AtomicWaker;
use kv_core::{
    error::Error,
    io::{Answer, Operation, Request},
    range::KeyRange,
    settings::shrunk_bytes,
    shard_map,
    types::{Generation, NodeId, RequestId, Revision, ShardId, Time, UserId},
    watch::{Changes, ChangesRequest, Event, WatchCall},
};
use prometheus::{Gauge, IntCounter};

use crate::{
    convert::unexpected_answer,
    net::{
        admission::{ConnectionState, Demand, Permit, Resource},
        limits::quota::{Quota, QuotaPermit},
    },
    support::locks::lock,
    telemetry::metrics::Metrics,
};

/// Maximum number of watches on a node with a large memory budget. Additional watches are rejected as overloaded.
const WATCHES_MAX: usize = 20_000;
/// Maximum total number of shards followed by a node's watches, summed over all watches. A watch that would exceed this
/// is rejected as overloaded.
const FOLLOWED_MAX: usize = 240_000;
/// Users with few watches may exceed the two limits by `1 / RESERVE_DIVISOR` in total. See [`Quota`].
const RESERVE_DIVISOR: usize = 4;
/// Maximum total size of the watch responses buffered for one client stream, in bytes. Above this, responses that
/// contain events are dropped, and requested again once the client has caught up.
const BACKLOG_BYTES_MAX: usize = 8 * 1024 * 1024;
/// The watch responses buffered for one client stream may use at most `1 / BACKLOG_DIVISOR` of the port's memory limit,
/// and never more than `BACKLOG_BYTES_MAX`.
const BACKLOG_DIVISOR: usize = 8;

/// The node-wide limits and metrics for watches.
pub(crate) struct WatchLimits {
    /// The limits on open watches, and on the shards that they follow.
    open_quotas: [Arc<Quota>; 2],
    /// The limits on watches that are open or still have polls in flight, and on the shards that they follow.
    polling_quotas: [Arc<Quota>; 2],
    open: Gauge,
    pub(crate) histories_lost: IntCounter,
}

impl WatchLimits {
    /// Creates the watch limits, scaled to `scale_permille` thousandths of their defaults.
    pub(crate) fn new(scale_permille: usize, metrics: &Metrics) -> Self {
        let watches_max = shrunk_bytes(WATCHES_MAX, scale_permille);
        let help = "Limit on open watches. Above it, new ones are rejected.";
        metrics.custom_gauge("kv_watches_max", help).set(watches_max as f64);
        let lost = "Times that a watch was notified that no replica has its history any more.";
        let limits = [watches_max, shrunk_bytes(FOLLOWED_MAX, scale_permille)];
        Self {
            open_quotas: limits.map(|max| Quota::new(max, max / RESERVE_DIVISOR)),
            polling_quotas: limits.map(|max| Quota::new(2 * max, max / RESERVE_DIVISOR)),
            open: metrics.custom_gauge("kv_watches", "Open watches."),
            histories_lost: metrics.custom_counter("kv_watch_histories_lost_total", lost),
        }
    }

    /// Admits `user`'s watch of `range` that follows `shards` shards, and returns its mailbox. The watch must
    /// [close](Mailbox::close) it when it is done. Fails with an overload error if a limit would be exceeded.
    pub(crate) fn admit(
        &self,
        user: UserId,
        range: KeyRange,
        keys_only: bool,
        backlog: Arc<Backlog>,
        shards: usize,
    ) -> Result<Arc<Mailbox>, Error> {
        let ([watches, followed], [polling_watches, polling_followed]) = (&self.open_quotas, &self.polling_quotas);
        let refusal = |message: String| Error::overloaded(message, 1_000);
        let watch = watches.take(user, 1).ok_or_else(|| {
            refusal(format!(
                "the node is at its limit of {} watches; use another node, or combine several watches into one",
                watches.max
            ))
        })?;
        let followed = followed.take(user, shards).ok_or_else(|| {
            refusal(format!(
                "the node's watches may cover {} shards in total, and this one needs {shards} more; use another node, \
                 or watch keys within one hash tag",
                followed.max
            ))
        })?;
        let polling = polling_watches.take(user, 1).zip(polling_followed.take(user, shards)).ok_or_else(|| {
            refusal("too many watches were closed in the last few seconds; retry, and keep watches open".to_owned())
        })?;

        self.open.inc();
        Ok(Arc::new(Mailbox {
            range,
            keys_only,
            backlog,
            open_permits: Mutex::new(Some([watch, followed])),
            _polling_permits: polling.into(),
            open: self.open.clone(),
            items: Mutex::new(Some(VecDeque::new())),
            reader: AtomicWaker::new(),
            held_back: Mutex::default(),
        }))
    }
}

/// Tracks the total size of the watch responses buffered for one client stream, which may carry many watches.
pub(crate) struct Backlog {
    connection: Arc<ConnectionState>,
    bytes: AtomicUsize,
}

impl Backlog {
    /// Creates an empty backlog whose memory is charged to `connection`.
    pub(crate) fn new(connection: &Arc<ConnectionState>) -> Arc<Self> {
        Arc::new(Self { connection: Arc::clone(connection), bytes: AtomicUsize::new(0) })
    }

    /// Charges a watch response of `bytes` bytes, for which memory may have been `reserved`. If there is no memory,
    /// fails with the number of bytes to reserve for the next attempt, which is 0 if only this backlog is full.
    fn add(self: &Arc<Self>, bytes: usize, reserved: Option<Permit>) -> Result<BacklogCharge, usize> {
        let held = self.bytes.load(Ordering::Relaxed);
        if bytes > 0 && held >= BACKLOG_BYTES_MAX.min(self.connection.port.bytes_max / BACKLOG_DIVISOR) {
            return Err(0);
        }

        // The stream also holds an encoded copy of the response that it is sending.
        let needed = if held == 0 { 2 * bytes } else { bytes };
        let reserved = reserved.filter(|reserved| reserved.amount() >= bytes);
        let mut copy = reserved.or_else(|| self.connection.try_admit(Demand::Feed(needed))).ok_or(needed)?;
        copy.set(copy.amount() - bytes);
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        let buffered = self.connection.charge(Resource::BufferedFeeds, bytes);
        Ok(BacklogCharge { backlog: Arc::clone(self), buffered, _copy: copy })
    }
}

/// Counts a buffered watch response towards its client stream's buffer limit until this value is dropped.
pub(crate) struct BacklogCharge {
    backlog: Arc<Backlog>,
    buffered: Permit,
    _copy: Permit,
}

impl Drop for BacklogCharge {
    fn drop(&mut self) {
        self.backlog.bytes.fetch_sub(self.buffered.amount(), Ordering::Relaxed);
    }
}

/// An item in a watch's queue of shard responses: either a response, or a request that must be resent.
pub(crate) enum MailboxItem {
    /// A shard's response to a watch: the request's id, the result, and a guard that counts the response towards the
    /// reader's buffer limit.
    Answer(u64, Result<Option<Box<Changes>>, Error>, BacklogCharge),
    /// A watch's request to a shard, which must be resent because there was no memory to buffer its response.
    Retry(Box<Poll>),
}

/// Buffers the shards' responses to one watch until the watch's reader consumes them.
pub(crate) struct Mailbox {
    pub(crate) range: KeyRange,
    keys_only: bool,
    backlog: Arc<Backlog>,
    /// The watch's share of the limits on open watches, until it is closed.
    open_permits: Mutex<Option<[QuotaPermit; 2]>>,
    _polling_permits: [QuotaPermit; 2],
    /// The gauge of the node's open watches.
    open: Gauge,
    /// The queued items, or `None` once the watch is closed.
    items: Mutex<Option<VecDeque<MailboxItem>>>,
    reader: AtomicWaker,
    held_back: Mutex<HeldPolls>,
}

/// Tracks how many of a watch's requests to shards are currently held back by flow control, and for how long in total
/// any were held back.
#[derive(Default)]
struct HeldPolls {
    polls: usize,
    /// Start of the current period during which flow control has continuously held back at least one of the watch's
    /// requests.
    since: Time,
    earlier_micros: u64,
}

impl Mailbox {
    /// Records that flow control started holding back one of the watch's requests to a shard.
    pub(crate) fn hold_back(&self, now: Time) {
        let mut held = lock(&self.held_back);
        if held.polls == 0 {
            held.since = now;
        }
        held.polls += 1;
    }

    /// Records that one of the watch's requests, which flow control had held back, is now being sent.
    pub(crate) fn release_poll(&self, now: Time) {
        let mut held = lock(&self.held_back);
        held.polls -= 1;
        if held.polls == 0 {
            held.earlier_micros += now.micros_since(held.since);
        }
    }

    /// Returns `now` minus the total time during which flow control held back any of the watch's requests. This keeps
    /// such local delays from counting towards a shard's failure timeout.
    pub(crate) fn time_excluding_holds(&self, now: Time) -> Time {
        let held = lock(&self.held_back);
        if held.polls == 0 { now } else { held.since }.minus_micros(held.earlier_micros)
    }

    /// Closes the watch's response queue, discarding all queued responses and any that arrive later.
    pub(crate) fn close(&self) {
        self.open.dec();
        *lock(&self.open_permits) = None;
        *lock(&self.items) = None;
        self.reader.take();
    }

    /// Removes and returns the oldest item in the watch's response queue.
    pub(crate) fn take(&self) -> Option<MailboxItem> {
        // Free the queue's buffer once it is empty, so that an idle watch holds no memory.
        lock(&self.items).as_mut().and_then(|items| items.pop_front().or_else(|| std::mem::take(items).pop_front()))
    }

    /// Waits until the watch's response queue contains at least one item.
    pub(crate) fn until_non_empty(&self) -> impl Future<Output = ()> {
        std::future::poll_fn(|context| {
            self.reader.register(context.waker());
            let is_empty = lock(&self.items).as_ref().is_none_or(VecDeque::is_empty);
            if is_empty { task::Poll::Pending } else { task::Poll::Ready(()) }
        })
    }
}

/// A watch's request for one shard's changes. A watch keeps one of these in flight for each shard that it follows.
pub(crate) struct Poll {
    pub(crate) mailbox: Arc<Mailbox>,
    id: u64,
    pub(crate) node: NodeId,
    pub(crate) shard: ShardId,
    pub(crate) deadline_micros: u32,
    /// The memory to reserve before the request is resent, in bytes, and the reservation once it is made.
    needed_bytes: u32,
    reserved: Option<Box<Permit>>,
    arc: shard_map::Arc,
    after: Option<Revision>,
    /// The random id (generation) that the shard sent along with the revision `after`, or 0 if there is none. A shard
    /// restored from a disk copy uses it to reject revisions that it has lost. A plain number is smaller than an
    /// `Option`.
    generation: u64,
    catch_up: bool,
    /// Set while an initial listing or a catch-up is in progress. Boxed because it is rarely set.
    listing: Option<Box<Listing>>,
}

/// The fields of a [`ChangesRequest`] that only an initial listing or a catch-up needs.
struct Listing {
    /// The start of the requested range. A catch-up that needs another pass leaves out the keys before its cursor.
    from: Bytes,
    unlisted: Bytes,
    since: Option<Revision>,
}

impl Poll {
    /// Creates the in-flight state for one of a watch's requests to a shard. The response will be queued in `mailbox`.
    pub(crate) fn new(mailbox: &Arc<Mailbox>, ask: WatchCall) -> Box<Self> {
        let ChangesRequest { range, arc, after, generation, unlisted, keys_only: _, catch_up, since } = ask.request;
        Box::new(Self {
            mailbox: Arc::clone(mailbox),
            id: ask.id,
            node: ask.node,
            shard: ask.shard,
            deadline_micros: u32::try_from(ask.deadline_micros).unwrap_or(u32::MAX),
            needed_bytes: 0,
            reserved: None,
            arc,
            after,
            generation: Generation::number(generation),
            catch_up,
            listing: unlisted.map(|unlisted| Box::new(Listing { from: range.from, unlisted, since })),
        })
    }

    /// Returns whether this watch request is a long poll, which the replica holds until there are changes. The other
    /// kinds of request start a watch, list its existing entries, or continue a catch-up.
    pub(crate) fn waits_for_changes(&self) -> bool {
        self.after.is_some() && self.listing.is_none()
    }

    /// Waits until there is memory for the response that was dropped, and returns the request to be resent.
    pub(crate) async fn until_reserved(mut self: Box<Self>) -> Box<Self> {
        if self.needed_bytes > 0 {
            let demand = Demand::Feed(self.needed_bytes as usize);
            self.reserved = self.mailbox.backlog.connection.admit(demand).await.ok().map(Box::new);
        }
        self
    }

    /// Returns whether the watch that made this request is still open.
    pub(crate) fn is_watch_open(&self) -> bool {
        lock(&self.mailbox.items).is_some()
    }

    /// Builds the `ChangesRequest` with which this watch poll asks its shard for changes.
    pub(crate) fn changes(&self) -> ChangesRequest {
        let listing = self.listing.as_deref();
        let KeyRange { from, to } = &self.mailbox.range;
        let range = KeyRange { from: listing.map_or(from, |listing| &listing.from).clone(), to: to.clone() };
        let keys_only = self.mailbox.keys_only;
        ChangesRequest {
            range,
            arc: self.arc,
            after: self.after,
            generation: Generation::of(self.generation),
            unlisted: listing.map(|listing| listing.unlisted.clone()),
            keys_only,
            catch_up: self.catch_up,
            since: listing.and_then(|listing| listing.since),
        }
    }

    /// Builds the `Request` that submits this watch poll to a replica on this node.
    pub(crate) fn request(&self, now: Time) -> Request {
        let deadline = now.plus_micros(self.deadline_micros.into());
        let operation = Operation::Changes(Box::new(self.changes()));
        Request { id: RequestId(0), shard: self.shard, epoch: None, deadline, operation }
    }

    /// Queues a shard's response for the watch that requested it. If there is no memory for the response, queues the
    /// request to be resent instead.
    pub(crate) fn answer(mut self: Box<Self>, result: Result<Answer, Error>) {
        if !self.is_watch_open() {
            return;
        }

        let result = result.and_then(|answer| match answer {
            Answer::Changes(changes) => Ok(changes),
            _ => Err(unexpected_answer()),
        });
        let events = result.iter().flatten().flat_map(|changes| changes.changes.iter().chain(&changes.listed));
        let mailbox = Arc::clone(&self.mailbox);
        let bytes = events.map(|event| size_of::<Event>() + event.bytes()).sum();
        let item = match mailbox.backlog.add(bytes, self.reserved.take().map(|reserved| *reserved)) {
            Ok(kept) => MailboxItem::Answer(self.id, result, kept),
            Err(needed_bytes) => {
                self.needed_bytes = needed_bytes as u32;
                MailboxItem::Retry(self)
            }
        };

        // Another event loop may have closed the watch in the meantime. A queued poll would then keep the mailbox alive
        // forever.
        if let Some(items) = &mut *lock(&mailbox.items) {
            items.push_back(item);
        }
        mailbox.reader.wake();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        net::admission::{
            PortMemory, UNREAD_BYTES_MAX,
            tests::watch_data::{change, poll},
        },
        telemetry::metrics::UnreadCounters,
    };

    const MIB: usize = 1024 * 1024;

    #[test]
    fn a_poll_keeps_the_whole_request_of_a_catch_up() {
        let watches = WatchLimits::new(1, &Metrics::new());
        let connection =
            ConnectionState::open(&PortMemory::new(UNREAD_BYTES_MAX, UnreadCounters::unregistered()), None);
        let mailbox = watches.admit(UserId::NOBODY, KeyRange::default(), false, Backlog::new(&connection), 1).unwrap();
        let request = ChangesRequest {
            range: KeyRange { from: "b".into(), to: None },
            arc: shard_map::Arc::RING,
            after: Some(Revision(9)),
            generation: None,
            unlisted: Some("b".into()),
            keys_only: false,
            catch_up: true,
            since: Some(Revision(3)),
        };
        let call = WatchCall {
            id: 1,
            backoff_micros: 0,
            node: NodeId(1),
            shard: ShardId(1),
            deadline_micros: 1,
            request: request.clone(),
        };
        assert_eq!(Poll::new(&mailbox, call).changes(), request);
    }

    fn large_change() -> Box<Changes> {
        change(MIB)
    }

    #[tokio::test(start_paused = true)]
    async fn a_large_change_for_many_watchers_is_deferred_and_closes_no_connection() {
        let memory = PortMemory::new(8 * MIB, UnreadCounters::unregistered());
        let watches = WatchLimits::new(1_000, &Metrics::new());
        let connections: Vec<_> = (0..20).map(|_| ConnectionState::open(&memory, None)).collect();
        let open = |connection| {
            watches.admit(UserId::NOBODY, KeyRange::default(), false, Backlog::new(connection), 1).unwrap()
        };
        let mailboxes: Vec<_> = connections.iter().map(open).collect();
        mailboxes.iter().for_each(|mailbox| poll(mailbox).answer(Ok(Answer::Changes(Some(large_change())))));
        assert!(memory.bytes() <= 4 * MIB);
        assert!(!connections.iter().any(|connection| connection.is_aborted()));

        let Some(MailboxItem::Retry(poll)) = mailboxes[19].take() else { panic!("the last change was not deferred") };
        let mut deferred = std::pin::pin!(poll.until_reserved());
        assert!(tokio::time::timeout(std::time::Duration::from_mins(1), &mut deferred).await.is_err());
        drop(mailboxes[0].take());
        deferred.await.answer(Ok(Answer::Changes(Some(large_change()))));
        assert!(matches!(mailboxes[19].take(), Some(MailboxItem::Answer(..))));
    }

    #[test]
    fn a_medium_change_for_very_many_watchers_closes_no_connection() {
        let memory = PortMemory::new(8 * MIB, UnreadCounters::unregistered());
        let watches = WatchLimits::new(1_000, &Metrics::new());
        let connection = ConnectionState::open(&memory, None);
        let open = |_| watches.admit(UserId::NOBODY, KeyRange::default(), false, Backlog::new(&connection), 1).unwrap();
        let mailboxes: Vec<_> = (0..500).map(open).collect();

        for mailbox in &mailboxes {
            poll(mailbox).answer(Ok(Answer::Changes(Some(change(30_000)))));
        }
        assert!(!connection.is_aborted());
        assert!(matches!(mailboxes[499].take(), Some(MailboxItem::Retry(_))));
    }

    #[test]
    fn a_full_backlog_drops_answers_and_a_closed_mailbox_frees_them() {
        let memory = PortMemory::new(UNREAD_BYTES_MAX, UnreadCounters::unregistered());
        let backlog = Backlog::new(&ConnectionState::open(&memory, None));
        let watches = WatchLimits::new(1_000, &Metrics::new());
        let mailbox = watches.admit(UserId::NOBODY, KeyRange::default(), false, backlog, 12).unwrap();
        let changes = large_change();
        for _ in 0..12 {
            poll(&mailbox).answer(Ok(Answer::Changes(Some(changes.clone()))));
        }
        assert_eq!(memory.bytes() / MIB, 8);
        let kept: Vec<_> = (0..9).map(|_| matches!(mailbox.take(), Some(MailboxItem::Answer(..)))).collect();
        assert_eq!((kept.iter().position(|is_kept| !is_kept), memory.bytes()), (Some(8), 0));

        poll(&mailbox).answer(Ok(Answer::Changes(Some(changes.clone()))));
        let late = poll(&mailbox);
        mailbox.close();
        drop(mailbox);
        assert_eq!(memory.bytes(), 0);
        late.answer(Ok(Answer::Changes(Some(changes))));
        assert_eq!(memory.bytes(), 0);
    }

    /// Opens watches of `shards` shards for `user` until one is rejected.
    fn open_all(watches: &WatchLimits, user: u64, shards: usize) -> Vec<Arc<Mailbox>> {
        let memory = PortMemory::new(UNREAD_BYTES_MAX, UnreadCounters::unregistered());
        let backlog = Backlog::new(&ConnectionState::open(&memory, None));
        let open = || watches.admit(UserId(user), KeyRange::default(), false, Arc::clone(&backlog), shards).ok();
        std::iter::from_fn(open).collect()
    }

    /// Closes the watches, and returns a poll in flight for each.
    fn close_all(mailboxes: Vec<Arc<Mailbox>>) -> Vec<Poll> {
        mailboxes.iter().inspect(|mailbox| mailbox.close()).map(|mailbox| *poll(mailbox)).collect()
    }

    #[test]
    fn a_user_who_takes_all_watches_leaves_some_for_other_users() {
        for (shards, expected) in [(1, [200, 25, 12, 0]), (24, [100, 12, 6, 0])] {
            let watches = WatchLimits::new(10, &Metrics::new());
            let opened = [1, 2, 3, 1].map(|user| open_all(&watches, user, shards));
            assert_eq!(opened.map(|mailboxes| mailboxes.len()), expected);
        }
    }

    #[test]
    fn closed_watches_can_be_replaced_immediately_but_their_polls_are_bounded() {
        for (shards, limit) in [(1, 200), (24, 100)] {
            let watches = WatchLimits::new(10, &Metrics::new());
            let first = close_all(open_all(&watches, 1, shards));
            let second = close_all(open_all(&watches, 1, shards));
            assert_eq!([first.len(), second.len()], [limit; 2]);
            assert_eq!(open_all(&watches, 1, shards).len(), 0);
            assert_eq!(open_all(&watches, 2, shards).len(), limit / 8, "another user is not locked out");

            drop(first);
            assert_eq!(open_all(&watches, 1, shards).len(), limit);
        }
    }

    #[test]
    fn watches_are_limited_by_their_number_and_by_their_shards() {
        let watches = WatchLimits::new(1, &Metrics::new());
        let memory = PortMemory::new(UNREAD_BYTES_MAX, UnreadCounters::unregistered());
        let backlog = || Backlog::new(&ConnectionState::open(&memory, None));
        let admit = |shards| watches.admit(UserId::NOBODY, KeyRange::default(), false, backlog(), shards);
        let wide = admit(230).unwrap();
        assert!(admit(11).err().unwrap().message().contains("240 shards"));
        drop(wide);
        let _slots: Vec<_> = (0..20).map(|_| admit(1).unwrap()).collect();
        assert!(admit(1).err().unwrap().message().contains("20 watches"));
    }
}
