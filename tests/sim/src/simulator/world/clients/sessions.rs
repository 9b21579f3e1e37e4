//! The sessions of a simulated client. A session is opened on the first write to a shard. It is replaced when it
//! expires, and occasionally at random.
//!
//! An operation stays in its original session across all retries. Even after the client replaces that session, its open
//! operations hold back its floor (the lowest unanswered sequence number). The production client does the same: each
//! write holds on to its slot in the session.
//!
//! *Never produced here*: two clients that share a session, a reused sequence number, or a floor above an open sequence
//! number.

use kv_core::{
    command::SessionStamp,
    error::{Error, ErrorKind},
    io::Operation,
    router::{Attempt, Destination, LastResult, OperationKind, Router, Window},
    types::{SessionId, ShardId, Time},
};
use kv_judge::history;

use super::{
    client::PendingOperation,
    operations::{set_stamp, stamp_of, written_key},
};
use crate::simulator::world::{Event, World};

/// Timeout for opening a session, in microseconds.
const OPENING_MICROS_MAX: u64 = 5_000_000;
/// Interval at which a client without a shard map checks whether one has arrived, in microseconds.
const MAP_POLL_MICROS: u64 = 20_000;
/// Interval at which a client checks a full session for a free sequence number, in microseconds.
const CAPACITY_POLL_MICROS: u64 = 5_000;

/// A client's write session with one shard.
#[derive(Debug, Default)]
pub(crate) struct Session {
    id: Option<SessionId>,
    opening: bool,
    /// Operation numbers of the writes that are waiting for the session to open.
    waiting: Vec<u64>,
}

impl World {
    /// Assigns a write a sequence number in the client's session with `shard` and sends it. Opens a session first if
    /// there is none.
    pub(crate) fn in_session(&mut self, client: usize, number: u64, shard: ShardId) {
        let now = self.now;
        let user = self.user_of(client);
        let churn_percent = self.plan.clients.churn_percent;
        let here = &mut self.clients[client];
        if let Some(open) = here.open.get_mut(&number) {
            open.shard = Some(shard);
        }

        let session = here.sessions.entry(shard).or_default();
        if churn_percent > 0 && session.id.is_some() && here.rng.u32(..100) < churn_percent {
            // The old session stays open for the operations that started in it.
            *session = Session::default();
        }

        let Some(id) = session.id else {
            session.waiting.push(number);
            if !session.opening {
                session.opening = true;
                let deadline = now + OPENING_MICROS_MAX;
                let attempt = Attempt::new(OperationKind::SessionWrite, Destination::Shard(shard), Time(deadline));
                let open = PendingOperation {
                    operation: Operation::OpenSession(user, None),
                    recorded: None,
                    deadline,
                    attempt,
                    request: None,
                    wakes: 0,
                    shard: Some(shard),
                    in_session: false,
                    must_succeed: None,
                    data: None,
                };
                let opening = here.add(open);
                self.advance_operation(client, opening, LastResult::Nothing);
            }
            return;
        };

        // As in production, the client keeps no more sequence numbers open than the shard can track.
        let open_max = self.plan.settings.session_bounds.open_max;
        let window = here.windows.entry((shard, id)).or_insert_with(|| Window::of(open_max));
        let Some(sequence) = window.take() else { return self.await_session_capacity(client, number) };
        let open = here.open.get_mut(&number).expect("the caller has just seen it open");
        set_stamp(&mut open.operation, Some(SessionStamp { session: id, sequence, floor: sequence, user }));
        if let Some(recorded) = open.recorded {
            self.observer.history.stamp(recorded, history::Stamp { shard, session: id, sequence });
        }

        self.advance_operation(client, number, LastResult::Nothing);
    }

    /// Makes a write wait until its session has capacity, or fails the write if its deadline is near. A shard tracks
    /// only a limited window of sequence numbers per session, starting at the oldest unanswered write. The session is
    /// full when that window is used up.
    fn await_session_capacity(&mut self, client: usize, number: u64) {
        let now = self.now;
        self.trace.log(now, || format!("c{client} waits for room in a session"));
        let open = self.clients[client].open.get_mut(&number).expect("the caller has just seen it open");
        if now + CAPACITY_POLL_MICROS < open.deadline {
            // On wakeup, the write looks up its shard and session from scratch.
            open.shard = None;
            set_stamp(&mut open.operation, None);
            open.wakes += 1;
            let wake = open.wakes;
            return self.queue.push(now + CAPACITY_POLL_MICROS, Event::Wake { client, operation: number, wake });
        }
        let open = self.clients[client].close(number);
        let error =
            Error::not_applied(ErrorKind::Overloaded, "too many writes are under way and the oldest is not done");
        self.failed(client, &open, &error);
    }

    pub(crate) fn session_opened(&mut self, client: usize, shard: ShardId, id: SessionId) {
        let session = self.clients[client].sessions.entry(shard).or_default();
        let waiting = std::mem::take(&mut session.waiting);
        *session = Session { id: Some(id), ..Session::default() };
        for number in waiting {
            self.in_session(client, number, shard);
        }
    }

    pub(crate) fn session_not_opened(&mut self, client: usize, shard: ShardId) {
        let session = self.clients[client].sessions.entry(shard).or_default();
        session.opening = false;
        let waiting = std::mem::take(&mut session.waiting);
        for number in waiting {
            self.retry_session(client, number, shard);
        }
    }

    /// Looks up the shard that owns a write's key, and sends the write in the client's session with that shard. A
    /// client without a shard map requests one, and retries until the write's deadline.
    pub(crate) fn find_shard(&mut self, client: usize, number: u64) {
        let here = &mut self.clients[client];
        let open = here.open.get_mut(&number).expect("the caller has just seen it open");
        open.shard = shard_of(&here.router, &open.operation);
        if let Some(shard) = open.shard {
            return self.in_session(client, number, shard);
        }
        if self.now + MAP_POLL_MICROS < open.deadline {
            open.wakes += 1;
            let wake = open.wakes;
            self.queue.push(self.now + MAP_POLL_MICROS, Event::Wake { client, operation: number, wake });
            // Request a map unconditionally, like an attempt whose shard is not in the map. A lagging node's response
            // may have cleared the router's request for a map.
            return self.ask_for_map(client);
        }
        let open = here.close(number);
        let error = Error::not_applied(ErrorKind::Timeout, "no map came before the deadline");
        self.failed(client, &open, &error);
    }

    /// Restarts a write in a new session, after its session expired and the write definitely had no effect.
    pub(crate) fn renew(&mut self, client: usize, number: u64) {
        let open = self.clients[client].close(number);
        let shard = open.shard.expect("only a write in a session finds it expired");
        self.expired(client, shard, stamp_of(&open.operation));
        let shard = shard_of(&self.clients[client].router, &open.operation).unwrap_or(shard);
        let number = self.clients[client].add(open);
        self.retry_session(client, number, shard);
    }

    /// Discards a session that expired on the shard, unless the client already replaced it.
    pub(crate) fn expired(&mut self, client: usize, shard: ShardId, stamp: Option<SessionStamp>) {
        self.counts.expired += 1;
        let session = self.clients[client].sessions.entry(shard).or_default();
        if session.id == stamp.map(|stamp| stamp.session) {
            *session = Session { waiting: std::mem::take(&mut session.waiting), ..Session::default() };
        }
    }

    /// Retries getting a session for a write, or fails the write if its deadline has passed.
    fn retry_session(&mut self, client: usize, number: u64, shard: ShardId) {
        if self.clients[client].open.get(&number).is_some_and(|open| open.deadline > self.now) {
            return self.in_session(client, number, shard);
        }
        if self.clients[client].open.contains_key(&number) {
            let open = self.clients[client].close(number);
            let error = Error::not_applied(ErrorKind::Timeout, "no session could be opened before the deadline");
            self.failed(client, &open, &error);
        }
    }
}

/// Returns the shard that owns a write's key, or `None` if the router has no shard map.
pub(crate) fn shard_of(router: &Router, operation: &Operation) -> Option<ShardId> {
    router.route(written_key(operation)?).map(|target| target.shard)
}
