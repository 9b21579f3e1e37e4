//! The queue of inputs waiting for a node's next event loop turn. It limits how much can be queued, and decides what is
//! handled first.
//!
//! There are three kinds of input: internal events (such as a synced batch, a tick or a finished job), peer messages,
//! and client requests. If everything fits into one turn, inputs are handled in arrival order. Otherwise they are
//! prioritized, so that overload does not cause an election: internal events come first, then peer messages, then
//! requests. Peer messages leave at least a quarter of the remaining capacity to requests.
//!
//! Every queue is bounded. Requests are rejected above [`Limits::requests_max`] and [`Limits::requests_bytes_max`]. A
//! request that has waited longer than [`Limits::wait_micros_max`], or whose deadline has passed, is handed back for
//! rejection when it is dequeued, and does not count against the turn's capacity. Its client is about to retry or has
//! given up, so handling it would be wasted work. Peer connections are not read while [`Limits::peer_bytes_max`] bytes
//! are queued. Internal events are always accepted, since their number is bounded by the work that the node has
//! started.
//!
//! *Not handled here*: fairness between clients. That is left to the limit on each stream's outstanding operations.

use std::collections::VecDeque;

use crate::model::types::Time;

/// Divisor that gives the share of an event loop turn's capacity that is reserved for client requests. It keeps peer
/// messages from filling the whole turn when inputs are backlogged.
const PARTS_FOR_REQUESTS: usize = 4;

/// Limits on the size of a node's input queue, and on how much one event loop turn takes from it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Maximum number of queued client requests. Additional requests are rejected as overloaded.
    pub requests_max: usize,
    /// Total size of queued client requests, in bytes, at which additional requests are rejected as overloaded. The
    /// last accepted message may exceed this limit.
    pub requests_bytes_max: usize,
    /// Maximum time that a client request may wait in the queue before it is rejected, in microseconds. This is shorter
    /// than the one second after which a client retries.
    pub wait_micros_max: u64,
    /// Total size of queued peer messages, in bytes, at which the node stops reading from peer connections.
    pub peer_bytes_max: usize,
    /// Maximum number of inputs handled in one event loop turn.
    pub turn_inputs_max: usize,
    /// Soft limit on the total size of the inputs handled in one event loop turn, in bytes.
    pub turn_bytes_max: usize,
}

impl Default for Limits {
    fn default() -> Self {
        const MIB: usize = 1024 * 1024;
        Self {
            requests_max: 65_536,
            requests_bytes_max: 64 * MIB,
            wait_micros_max: 500_000,
            peer_bytes_max: 32 * MIB,
            turn_inputs_max: 4_096,
            turn_bytes_max: 4 * MIB,
        }
    }
}

/// A node's bounded, prioritized queue of inputs of type `E`.
#[derive(Debug)]
pub struct Inbox<E> {
    limits: Limits,
    /// Total number of inputs enqueued so far, used to record their arrival order.
    arrived: u64,
    own: VecDeque<QueuedInput<E>>,
    peers: VecDeque<QueuedInput<E>>,
    requests: VecDeque<QueuedInput<E>>,
    peer_bytes: usize,
    request_bytes: usize,
    /// Total size of the inputs in all three queues, in bytes.
    bytes: usize,
}

#[derive(Debug)]
struct QueuedInput<E> {
    arrived: u64,
    /// The time after which the input expires, because its sender has given up or is about to retry.
    until: Time,
    bytes: usize,
    event: E,
}

impl<E> Default for Inbox<E> {
    fn default() -> Self {
        Self::new(Limits::default())
    }
}

impl<E> Inbox<E> {
    /// Creates an empty inbox with the given limits.
    #[must_use]
    pub fn new(limits: Limits) -> Self {
        Self {
            limits,
            arrived: 0,
            own: VecDeque::new(),
            peers: VecDeque::new(),
            requests: VecDeque::new(),
            peer_bytes: 0,
            request_bytes: 0,
            bytes: 0,
        }
    }

    /// Enqueues an internal event, or any other infrequent input. These have the highest priority and are never
    /// rejected.
    pub fn push(&mut self, event: E) {
        let waiting = self.waiting(Time(u64::MAX), 0, event);
        self.own.push_back(waiting);
    }

    /// Returns whether another peer message can be queued. If not, the caller must stop reading from peer connections.
    #[must_use]
    pub fn has_capacity_for_peers(&self) -> bool {
        self.peer_bytes < self.limits.peer_bytes_max
    }

    /// Enqueues a peer message with a size of `bytes`.
    pub fn push_peer(&mut self, bytes: usize, event: E) {
        self.peer_bytes += bytes;
        let waiting = self.waiting(Time(u64::MAX), bytes, event);
        self.peers.push_back(waiting);
    }

    /// Returns whether `count` more client requests can be queued. If not, the caller must reject them as overloaded.
    #[must_use]
    pub fn has_capacity_for_requests(&self, count: usize) -> bool {
        self.requests.len() + count <= self.limits.requests_max && self.request_bytes < self.limits.requests_bytes_max
    }

    /// Enqueues a client request with a size of `bytes`. `deadline` is the time at which the client stops waiting.
    pub fn push_request(&mut self, now: Time, deadline: Time, bytes: usize, event: E) {
        self.request_bytes += bytes;
        let until = deadline.min(now.plus_micros(self.limits.wait_micros_max));
        let waiting = self.waiting(until, bytes, event);
        self.requests.push_back(waiting);
    }

    /// Dequeues the inputs for one event loop turn into `into`. Expired requests are moved to `late` instead, and the
    /// caller must reject them. They do not count against the turn's capacity. Returns `true` if the inbox is now
    /// empty.
    pub fn take(&mut self, now: Time, into: &mut Vec<E>, late: &mut Vec<E>) -> bool {
        let Limits { turn_inputs_max, turn_bytes_max, .. } = self.limits;
        debug_assert_eq!(self.bytes, self.peer_bytes + self.request_bytes, "the bytes are those of the queues");
        self.remove_late(now, late);

        // If all inputs fit into the turn, there is no need to prioritize, so keep them in arrival order.
        if self.len() <= turn_inputs_max && self.bytes <= turn_bytes_max {
            self.take_all(now, into, late);
            return true;
        }

        point!(TurnCut);
        let mut capacity = TurnCapacity { inputs: turn_inputs_max, bytes: turn_bytes_max };
        // Internal events and peer messages go first, so that a flood of requests does not cause an election.
        let own = capacity.fill(&mut self.own, into, 0);
        let peers = capacity.fill(&mut self.peers, into, PARTS_FOR_REQUESTS);
        self.bytes -= own + peers;
        self.peer_bytes -= peers;

        while capacity.has_remaining() {
            let Some(first) = self.pop_request() else { break };
            capacity.take(first.bytes);
            into.push(first.event);
            self.remove_late(now, late);
        }
        debug_assert!(!self.is_empty() || self.bytes == 0, "each input gives its room back");
        self.is_empty()
    }

    /// Returns the total number of queued inputs.
    #[must_use]
    pub fn len(&self) -> usize {
        self.own.len() + self.peers.len() + self.requests.len()
    }

    /// Returns whether no inputs are queued.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the number of queued client requests.
    #[must_use]
    pub fn requests(&self) -> usize {
        self.requests.len()
    }

    /// Iterates over the queued internal events.
    pub fn own(&self) -> impl Iterator<Item = &E> {
        self.own.iter().map(|waiting| &waiting.event)
    }

    fn waiting(&mut self, until: Time, bytes: usize, event: E) -> QueuedInput<E> {
        self.arrived += 1;
        self.bytes += bytes;
        QueuedInput { arrived: self.arrived, until, bytes, event }
    }

    /// Moves expired requests from the front of the request queue to `late`.
    fn remove_late(&mut self, now: Time, late: &mut Vec<E>) {
        while self.requests.front().is_some_and(|first| first.until < now) {
            point!(RequestWaitedTooLong);
            late.extend(self.pop_request().map(|first| first.event));
        }
    }

    fn pop_request(&mut self) -> Option<QueuedInput<E>> {
        let first = self.requests.pop_front()?;
        self.bytes -= first.bytes;
        self.request_bytes -= first.bytes;
        Some(first)
    }

    /// Dequeues all inputs in arrival order, moving expired requests to `late`.
    fn take_all(&mut self, now: Time, into: &mut Vec<E>, late: &mut Vec<E>) {
        let arrived = |queue: &VecDeque<QueuedInput<E>>| queue.front().map_or(u64::MAX, |first| first.arrived);
        loop {
            let own = arrived(&self.own);
            let peers = arrived(&self.peers);
            let requests = arrived(&self.requests);
            let first = own.min(peers).min(requests);
            let queue = match first {
                u64::MAX => break,
                _ if first == own => &mut self.own,
                _ if first == peers => &mut self.peers,
                _ => &mut self.requests,
            };
            let Some(waiting) = queue.pop_front() else { break };
            // Deadlines vary, so an expired request may be queued behind the one at which `remove_late` stopped.
            if waiting.until < now { &mut *late } else { &mut *into }.push(waiting.event);
        }
        self.bytes = 0;
        self.peer_bytes = 0;
        self.request_bytes = 0;
    }
}

/// The number of inputs and bytes that an event loop turn can still take from the inbox.
struct TurnCapacity {
    inputs: usize,
    bytes: usize,
}

impl TurnCapacity {
    /// Moves inputs from `queue` to `into` until the event loop turn is full, and returns their total size in bytes.
    /// The last input may exceed the turn's byte limit.
    ///
    /// If `part_left` is nonzero, the fraction `1 / part_left` of the remaining capacity is reserved for other queues.
    fn fill<E>(&mut self, queue: &mut VecDeque<QueuedInput<E>>, into: &mut Vec<E>, part_left: usize) -> usize {
        let left = |all: usize| all.checked_div(part_left).unwrap_or(0);
        let inputs_left = left(self.inputs);
        let bytes_left = left(self.bytes);
        let mut bytes = 0;
        while self.inputs > inputs_left && self.bytes > bytes_left {
            let Some(first) = queue.pop_front() else { break };
            self.take(first.bytes);
            bytes += first.bytes;
            into.push(first.event);
        }
        bytes
    }

    fn has_remaining(&self) -> bool {
        self.inputs > 0 && self.bytes > 0
    }

    fn take(&mut self, bytes: usize) {
        self.inputs -= 1;
        self.bytes = self.bytes.saturating_sub(bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: Limits = Limits {
        requests_max: 6,
        requests_bytes_max: 2_000,
        wait_micros_max: 100,
        peer_bytes_max: 50,
        turn_inputs_max: 8,
        turn_bytes_max: 1_000,
    };

    const NEVER: Time = Time(u64::MAX);

    fn taken(inbox: &mut Inbox<char>, now: u64) -> (String, String, bool) {
        let mut into = Vec::new();
        let mut late = Vec::new();
        let is_empty = inbox.take(Time(now), &mut into, &mut late);
        (into.into_iter().collect(), late.into_iter().collect(), is_empty)
    }

    #[test]
    fn inputs_that_fit_are_taken_in_order_of_arrival() {
        let mut inbox = Inbox::new(LIMITS);
        inbox.push_request(Time(0), NEVER, 1, 'r');
        inbox.push('o');
        inbox.push_peer(1, 'p');
        inbox.push_request(Time(0), NEVER, 1, 's');
        inbox.push('n');
        assert_eq!(taken(&mut inbox, 1), ("ropsn".into(), String::new(), true));
        assert_eq!(taken(&mut inbox, 1), (String::new(), String::new(), true));
    }

    #[test]
    fn if_not_all_fit_own_inputs_come_first_and_requests_get_a_share() {
        let mut inbox = Inbox::new(LIMITS);
        (0..6).for_each(|_| inbox.push_request(Time(0), NEVER, 1, 'r'));
        (0..9).for_each(|_| inbox.push_peer(1, 'p'));
        (0..4).for_each(|_| inbox.push('o'));
        assert_eq!(taken(&mut inbox, 1), ("oooopppr".into(), String::new(), false));
        assert_eq!(taken(&mut inbox, 1), ("pppppprr".into(), String::new(), false));
        assert_eq!(taken(&mut inbox, 1), ("rrr".into(), String::new(), true));
    }

    #[test]
    fn a_turn_is_bounded_in_bytes_but_takes_something() {
        let mut inbox = Inbox::new(LIMITS);
        inbox.push_peer(5_000, 'p');
        inbox.push_peer(600, 'q');
        inbox.push_request(Time(0), NEVER, 600, 'r');
        assert!(!inbox.has_capacity_for_peers());
        assert_eq!(taken(&mut inbox, 1), ("p".into(), String::new(), false));
        assert!(!inbox.has_capacity_for_peers());
        assert_eq!(taken(&mut inbox, 1), ("qr".into(), String::new(), true));
        assert!(inbox.has_capacity_for_peers());
    }

    #[test]
    fn requests_over_the_limit_or_expired_are_rejected() {
        let mut inbox = Inbox::new(LIMITS);
        (0..6).for_each(|at| inbox.push_request(Time(at * 30), NEVER, 1, 'r'));
        assert!(!inbox.has_capacity_for_requests(1));
        // The requests arrived at times 0, 30, ..., 150. Those that arrived before 60 have waited longer than the limit
        // of 100.
        assert_eq!(taken(&mut inbox, 160), ("rrrr".into(), "rr".into(), true));
        assert!(inbox.has_capacity_for_requests(6));
        assert!(!inbox.has_capacity_for_requests(7));
    }

    #[test]
    fn expired_requests_use_no_capacity_of_a_turn() {
        let mut inbox = Inbox::new(LIMITS);
        for (name, deadline) in [('a', 60), ('b', 10), ('c', 60), ('d', 20), ('e', 49)] {
            inbox.push_request(Time(0), Time(deadline), 300, name);
        }
        inbox.push_request(Time(50), NEVER, 300, 'f');
        // The full 1,800 bytes do not fit into a turn, but the unexpired requests do.
        assert_eq!(taken(&mut inbox, 50), ("acf".into(), "bde".into(), true));
        assert!(inbox.has_capacity_for_requests(6));
        // A request whose deadline is exactly now is still handled.
        inbox.push_request(Time(50), Time(60), 1, 'g');
        assert_eq!(taken(&mut inbox, 60), ("g".into(), String::new(), true));
    }

    #[test]
    fn requests_are_bounded_in_bytes_and_free_capacity_however_they_leave() {
        let mut inbox = Inbox::new(LIMITS);
        assert!(inbox.has_capacity_for_requests(1), "one is taken however large it is");
        inbox.push_request(Time(0), NEVER, 1_999, 'r');
        assert!(inbox.has_capacity_for_requests(1));
        inbox.push_request(Time(50), NEVER, 900, 's');
        inbox.push_request(Time(50), NEVER, 900, 't');
        assert!(!inbox.has_capacity_for_requests(1));
        // The first request has expired. The turn takes each of the others as long as any of its byte capacity remains.
        assert_eq!(taken(&mut inbox, 101), ("st".into(), "r".into(), true));
        assert!(inbox.has_capacity_for_requests(6));
        inbox.push_request(Time(200), NEVER, 2_000, 'u');
        assert!(!inbox.has_capacity_for_requests(1));
        assert_eq!(taken(&mut inbox, 201), ("u".into(), String::new(), true));
        inbox.push_request(Time(201), NEVER, 500, 'v');
        assert_eq!(taken(&mut inbox, 202), ("v".into(), String::new(), true));
        assert!(inbox.has_capacity_for_requests(6));
    }
}
