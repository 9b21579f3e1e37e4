//! The state that the sockets of a server share: feeds, tickets, users and memory. All of it lives on one thread.

pub(super) mod account;
pub(super) mod buffer;
pub(super) mod feeds;
mod memory;
pub(super) mod reads;
pub(super) mod socket;
pub(super) mod tickets;
pub(super) mod users;

use std::{
    cell::{Cell, OnceCell, RefCell},
    collections::{BTreeMap, HashMap},
    fmt::Display,
    net::SocketAddr,
    num::NonZeroUsize,
    rc::Rc,
    time::Duration,
};

use bytes::Bytes;
use kv_client::{Client, topics::Topic};
use lru::LruCache;
use tokio::{
    sync::{Notify, Semaphore},
    task::spawn_local,
    time::{Instant, sleep},
};

pub(super) use self::socket::AdmittedSocket;
use self::{account::Account, socket::Socket, users::User};
use super::limits::Limits;
use crate::support::log_rate_limit::LogRateLimit;

/// The hub looks at its memory and its feeds so often.
const TICK: Duration = Duration::from_millis(500);
/// It forgets idle users after so many ticks.
const USER_EVICTION_TICKS: u64 = 20;
/// So many sockets read older messages of rooms at once.
const CONCURRENT_CATCH_UPS_MAX: usize = 64;
/// The topics whose partitions the server remembers. A publish to another topic costs one more read.
const TOPIC_CACHE_CAPACITY: NonZeroUsize = NonZeroUsize::new(20_000).expect("it is not zero");

/// The figures of a socket server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Statistics {
    /// Open sockets.
    pub sockets: usize,
    /// Those that have not shown a ticket yet.
    pub anonymous_sockets: usize,
    /// Those whose clients don't take their frames.
    pub blocked_sockets: usize,
    /// Open subscriptions and watches.
    pub streams: usize,
    /// Those that read the cluster by themselves.
    pub unshared_streams: usize,
    /// The rooms that the server follows.
    pub feeds: usize,
    /// The used part of the memory budget.
    pub memory_bytes: usize,
    /// The sockets that were admitted so far.
    pub accepted: u64,
    /// The calls after `hello` so far.
    pub calls: u64,
    /// The events that were sent so far.
    pub events: u64,
    /// The batches that sockets outside a feed's buffer have read so far.
    pub catch_ups: u64,
    /// The connections, calls and sockets that the server has refused or closed for a limit or a right.
    pub refusals: u64,
}

/// The shared state.
pub(crate) struct Hub {
    pub(super) client: Client,
    pub(super) limits: Limits,

    /// The sockets by their numbers, and so by their age.
    sockets: RefCell<BTreeMap<u64, Rc<Socket>>>,
    anonymous: RefCell<BTreeMap<u64, Rc<Socket>>>,
    /// Wakes its waiters when a socket leaves one of these two maps.
    socket_left: Notify,
    users: RefCell<HashMap<String, Rc<User>>>,
    /// The sockets by the keys of their tickets, and by their numbers.
    tickets: RefCell<BTreeMap<(Bytes, u64), Rc<tickets::ChangeSignal>>>,
    can_read_tickets: Cell<bool>,

    topics: RefCell<LruCache<String, Topic>>,
    feeds: RefCell<HashMap<feeds::Room, feeds::RunningFeed>>,
    pub(super) catch_up_turns: Semaphore,
    pub(super) streams: Rc<Account>,
    unshared_streams: Rc<Account>,
    memory: Rc<Account>,
    feed_memory: Rc<Account>,
    read_permits: Semaphore,

    /// The time by which a drain has asked all sockets to leave.
    drain_end: OnceCell<Instant>,
    drain_began: Notify,

    accepted: Cell<u64>,
    pub(super) calls: Cell<u64>,
    pub(super) events: Cell<u64>,
    pub(super) catch_ups: Cell<u64>,
    refusals: Cell<u64>,
    /// Strangers have a log limit of their own, so that they can't hide the refusals of users.
    anonymous_log: LogRateLimit,
    user_log: LogRateLimit,
    error_log: LogRateLimit,
}

impl Hub {
    /// Starts a hub. Its tasks run until their `LocalSet` ends.
    pub(super) fn start(client: Client, limits: Limits) -> Rc<Self> {
        let memory = Rc::new(Account::default());
        let hub = Rc::new(Self {
            client,
            read_permits: reads::permits(limits.memory_bytes),
            limits,
            sockets: RefCell::default(),
            anonymous: RefCell::default(),
            socket_left: Notify::new(),
            users: RefCell::default(),
            tickets: RefCell::default(),
            can_read_tickets: Cell::new(false),
            topics: RefCell::new(LruCache::new(TOPIC_CACHE_CAPACITY)),
            feeds: RefCell::default(),
            catch_up_turns: Semaphore::new(CONCURRENT_CATCH_UPS_MAX),
            streams: Rc::default(),
            unshared_streams: Rc::default(),
            feed_memory: memory.child(),
            memory,
            drain_end: OnceCell::new(),
            drain_began: Notify::new(),
            accepted: Cell::new(0),
            calls: Cell::new(0),
            events: Cell::new(0),
            catch_ups: Cell::new(0),
            refusals: Cell::new(0),
            anonymous_log: LogRateLimit::default(),
            user_log: LogRateLimit::default(),
            error_log: LogRateLimit::default(),
        });

        spawn_local(hub.clone().watch_tickets());
        spawn_local(hub.clone().run_maintenance());
        hub
    }

    async fn run_maintenance(self: Rc<Self>) {
        let mut tight_for = Duration::ZERO;
        for tick in 1_u64.. {
            sleep(TICK).await;
            self.evict_and_shrink_feeds();
            if tick.is_multiple_of(USER_EVICTION_TICKS) {
                self.users.borrow_mut().retain(|_, user| !user.is_idle());
            }

            if self.is_memory_tight() {
                self.free_memory(tight_for);
                tight_for += TICK;
            } else {
                tight_for = Duration::ZERO;
            }
        }
    }

    /// Whether a load balancer should send new sockets here.
    pub(super) fn is_ready(&self) -> bool {
        self.can_read_tickets.get() && self.drain_end.get().is_none()
    }

    /// Asks all sockets to leave within this time, and waits until all are closed.
    pub(super) async fn drain(&self, within: Duration) {
        self.drain_end.get_or_init(|| Instant::now() + within);
        self.drain_began.notify_waiters();
        while !self.sockets.borrow().is_empty() {
            self.socket_left.notified().await;
        }
    }

    /// Waits for a drain, and then for a random moment of it, so that the sockets don't move all at once.
    pub(super) async fn wait_for_drain_turn(&self) {
        loop {
            if let Some(end) = self.drain_end.get() {
                return sleep(end.saturating_duration_since(Instant::now()).mul_f64(fastrand::f64())).await;
            }
            self.drain_began.notified().await;
        }
    }

    /// The topic with this name, which must be valid, and so short.
    pub(super) fn topic(&self, name: &str) -> Topic {
        self.topics.borrow_mut().get_or_insert_ref(name, || self.client.topic(name)).clone()
    }

    pub(super) fn statistics(&self) -> Statistics {
        let sockets = self.sockets.borrow();
        Statistics {
            sockets: sockets.len(),
            anonymous_sockets: self.anonymous.borrow().len(),
            blocked_sockets: sockets.values().filter(|socket| socket.blocked_since.get().is_some()).count(),
            streams: self.streams.used(),
            unshared_streams: self.unshared_streams.used(),
            feeds: self.feeds.borrow().len(),
            memory_bytes: self.memory.used(),
            accepted: self.accepted.get(),
            calls: self.calls.get(),
            events: self.events.get(),
            catch_ups: self.catch_ups.get(),
            refusals: self.refusals.get(),
        }
    }

    /// Logs a refusal, because the nodes' audit knows only the server's own user. `user` is empty for a stranger.
    pub(super) fn log_refusal(&self, address: SocketAddr, user: &str, reason: &str) {
        self.refusals.update(|count| count + 1);
        let limit = if user.is_empty() { &self.anonymous_log } else { &self.user_log };
        if let Some(suppressed) = limit.check() {
            tracing::info!(%address, user, reason, suppressed, "the server has refused a socket or a call");
        }
    }

    pub(super) fn log_error(&self, message: &str, error: &dyn Display) {
        if let Some(suppressed) = self.error_log.check() {
            tracing::warn!(%error, suppressed, "{message}");
        }
    }
}
