//! The state shared by all sockets of a socket server: feeds, tickets, users and memory accounting. All of it lives on
//! one thread.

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

/// Interval of the socket server's maintenance task, which checks memory usage and evicts idle feeds.
const TICK: Duration = Duration::from_millis(500);
/// Number of maintenance ticks between evictions of idle users.
const USER_EVICTION_TICKS: u64 = 20;
/// Maximum number of sockets that may concurrently read older topic messages from the cluster in order to catch up.
const CONCURRENT_CATCH_UPS_MAX: usize = 64;
/// Maximum number of topics whose partition metadata is cached. Publishing to an uncached topic costs one extra read.
const TOPIC_CACHE_CAPACITY: NonZeroUsize = NonZeroUsize::new(20_000).expect("it is not zero");

/// Statistics of a WebSocket server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Statistics {
    /// Number of open sockets.
    pub sockets: usize,
    /// Number of open WebSockets that have not authenticated with an access ticket yet.
    pub anonymous_sockets: usize,
    /// Number of sockets that are blocked because their clients are not reading.
    pub blocked_sockets: usize,
    /// Number of open subscriptions and watches.
    pub streams: usize,
    /// Number of subscriptions and watches that read from the cluster directly, instead of sharing a topic reader with
    /// other sockets.
    pub unshared_streams: usize,
    /// Number of running feeds. A feed reads a single-partition topic once on behalf of all sockets that subscribe to
    /// it.
    pub feeds: usize,
    /// Number of bytes of the memory budget in use.
    pub memory_bytes: usize,
    /// Total number of sockets accepted since the server started.
    pub accepted: u64,
    /// Total number of calls received after a socket's initial `hello`.
    pub calls: u64,
    /// Total number of events sent to clients.
    pub events: u64,
    /// Total number of message batches that sockets read directly from the cluster, because their position was outside
    /// the topic's shared event buffer.
    pub catch_ups: u64,
    /// Total number of connections, calls and sockets that were rejected or closed because of a limit or a missing
    /// permission.
    pub refusals: u64,
}

/// The state shared by all sockets of a WebSocket server.
pub(crate) struct Hub {
    pub(super) client: Client,
    pub(super) limits: Limits,

    /// The open sockets, keyed by sequence number and therefore ordered from oldest to newest.
    sockets: RefCell<BTreeMap<u64, Rc<Socket>>>,
    anonymous: RefCell<BTreeMap<u64, Rc<Socket>>>,
    /// Notified when a WebSocket is removed from the set of open sockets, or from the set of unauthenticated ones.
    socket_left: Notify,
    users: RefCell<HashMap<String, Rc<User>>>,
    /// The signals that notify sockets when their access tickets change. Each is indexed by the key under which the
    /// ticket is stored and by the socket's sequence number.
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

    /// The deadline by which all sockets are asked to disconnect. Set when the server starts draining.
    drain_end: OnceCell<Instant>,
    drain_began: Notify,

    accepted: Cell<u64>,
    pub(super) calls: Cell<u64>,
    pub(super) events: Cell<u64>,
    pub(super) catch_ups: Cell<u64>,
    refusals: Cell<u64>,
    /// Rate-limits log messages about rejected unauthenticated clients. These messages have their own limit, so that
    /// they can't crowd out the messages about authenticated users.
    anonymous_log: LogRateLimit,
    user_log: LogRateLimit,
    error_log: LogRateLimit,
}

impl Hub {
    /// Creates the hub and spawns its background tasks, which run until their `LocalSet` is dropped.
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
        for tick in 1..u64::MAX {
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

    /// Returns whether a load balancer should route new connections to this server.
    pub(super) fn is_ready(&self) -> bool {
        self.can_read_tickets.get() && self.drain_end.get().is_none()
    }

    /// Asks all clients to disconnect within the given time, and waits until all sockets are closed.
    pub(super) async fn drain(&self, within: Duration) {
        self.drain_end.get_or_init(|| Instant::now() + within);
        self.drain_began.notify_waiters();
        while !self.sockets.borrow().is_empty() {
            self.socket_left.notified().await;
        }
    }

    /// Waits until the server starts draining, and then until a random point in the drain period, so that clients don't
    /// all reconnect at the same time.
    pub(super) async fn wait_for_drain_turn(&self) {
        loop {
            if let Some(end) = self.drain_end.get() {
                return sleep(end.saturating_duration_since(Instant::now()).mul_f64(fastrand::f64())).await;
            }
            self.drain_began.notified().await;
        }
    }

    /// Returns a cached handle for the topic `name`. The name must already be validated, which bounds the size of cache
    /// keys.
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

    /// Counts and logs a rejected socket or call. `user` is empty for an unauthenticated client. The cluster's audit
    /// logs can't record these rejections, because the nodes only see the user that the WebSocket server itself
    /// connects as.
    pub(super) fn log_refusal(&self, address: SocketAddr, user: &str, reason: &str) {
        self.refusals.update(|count| count + 1);
        let limit = if user.is_empty() { &self.anonymous_log } else { &self.user_log };
        if let Some(suppressed) = limit.check() {
            tracing::info!(%address, user, reason, suppressed, "rejected a socket or a call");
        }
    }

    pub(super) fn log_error(&self, message: &str, error: &dyn Display) {
        if let Some(suppressed) = self.error_log.check() {
            tracing::warn!(%error, suppressed, "{message}");
        }
    }
}
