//! The sessions of a simulated client. A session is opened at the first write to a shard. It is replaced when it has
//! expired, and now and then for no reason.
//!
//! An operation stays in the session in which it began, through all its sendings. Even if the client has replaced that
//! session, the open operations in it hold its floor. The production client does the same: there every write holds its
//! place.
//!
//! *Never produced here*: two clients in one session, a sequence that is used twice, a floor above an open sequence.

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

/// How long a client waits for a session to be opened, in microseconds.
const OPENING_MICROS_MAX: u64 = 5_000_000;
/// How often a client without a map looks for one, in microseconds.
const MAP_POLL_MICROS: u64 = 20_000;
/// How often a client looks for room in a full session, in microseconds.
const CAPACITY_POLL_MICROS: u64 = 5_000;

/// A client's session with one shard.
#[derive(Debug, Default)]
pub(crate) struct Session {
    id: Option<SessionId>,
    opening: bool,
    /// Writes that wait until the session is open.
    waiting: Vec<u64>,
}

impl World {
    /// Gives a write its session number and sends it, or opens a session first.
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
            // The old session stays open for the operations that began in it.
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

        // The client keeps at most as many sequences open as the shard remembers, as in production.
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

    /// Waits for room in a session: its oldest open write holds the floor, and the shard remembers no more writes above
    /// that.
    fn await_session_capacity(&mut self, client: usize, number: u64) {
        let now = self.now;
        self.trace.log(now, || format!("c{client} waits for room in a session"));
        let open = self.clients[client].open.get_mut(&number).expect("the caller has just seen it open");
        if now + CAPACITY_POLL_MICROS < open.deadline {
            // The write looks for its shard and for a session again from the beginning.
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

    /// Finds the session for a write by the shard of its key, which a client without a map does not know.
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
            // As an attempt without a row does. The answer of a node that lags may have ended the wish for a map.
            return self.ask_for_map(client);
        }
        let open = here.close(number);
        let error = Error::not_applied(ErrorKind::Timeout, "no map came before the deadline");
        self.failed(client, &open, &error);
    }

    /// Starts a write again in another session: its own has expired, and the write certainly had no effect.
    pub(crate) fn renew(&mut self, client: usize, number: u64) {
        let open = self.clients[client].close(number);
        let shard = open.shard.expect("only a write in a session finds it expired");
        self.expired(client, shard, stamp_of(&open.operation));
        let shard = shard_of(&self.clients[client].router, &open.operation).unwrap_or(shard);
        let number = self.clients[client].add(open);
        self.retry_session(client, number, shard);
    }

    /// Drops a session that the shard no longer knows, unless the client has replaced it already.
    pub(crate) fn expired(&mut self, client: usize, shard: ShardId, stamp: Option<SessionStamp>) {
        self.counts.expired += 1;
        let session = self.clients[client].sessions.entry(shard).or_default();
        if session.id == stamp.map(|stamp| stamp.session) {
            *session = Session { waiting: std::mem::take(&mut session.waiting), ..Session::default() };
        }
    }

    /// Tries again to get a session for a write, if its deadline allows it.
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

/// The shard of a write's key; `None` without a map.
pub(crate) fn shard_of(router: &Router, operation: &Operation) -> Option<ShardId> {
    router.route(written_key(operation)?).map(|target| target.shard)
}
