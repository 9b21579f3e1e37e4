//! Holds the frames produced by a socket's calls and streams until the kernel accepts them.
//!
//! Invariant: the outbox holds at most one event notification. Streams take turns to send, and the next turn begins
//! once all frames are written. Responses don't need a turn: a blocked socket is not read, so they are bounded by its
//! open calls.

use std::cell::{Cell, RefCell};

use tokio::sync::{Semaphore, SemaphorePermit};
use tokio_websockets::Message;

use super::connection::Connection;
use crate::sockets::{hub::account::Charge, protocol::BEAT_BEFORE_LONG};

/// Size in bytes above which a WebSocket frame is announced to the client by a preceding heartbeat notification. Normal
/// event notifications stay below this size.
const LARGE_FRAME_BYTES: usize = 20 * 1024;

pub(super) struct Outbox {
    frames: RefCell<Vec<Message>>,
    unsent_bytes: Charge,
    turn: Semaphore,
    holds_turn: Cell<bool>,
}

impl Outbox {
    pub(super) fn new(unsent_bytes: Charge) -> Self {
        Self { frames: RefCell::default(), unsent_bytes, turn: Semaphore::new(1), holds_turn: Cell::new(false) }
    }

    pub(super) fn push(&self, frame: Message) {
        if frame.as_payload().len() > LARGE_FRAME_BYTES {
            self.push(Message::text(BEAT_BEFORE_LONG));
        }
        self.unsent_bytes.add(frame.as_payload().len());
        self.frames.borrow_mut().push(frame);
    }

    /// Acquires the permit to send an event notification on this socket. The socket's subscriptions and watches take
    /// turns, so that at most one notification is queued at a time.
    pub(super) async fn turn(&self) -> SemaphorePermit<'_> {
        self.turn.acquire().await.expect("nothing closes the semaphore")
    }

    pub(super) fn push_events(&self, turn: SemaphorePermit<'_>, notification: String) {
        turn.forget();
        self.holds_turn.set(true);
        self.push(Message::text(notification));
    }

    pub(super) fn move_to(&self, connection: &mut Connection) {
        self.frames.borrow_mut().drain(..).for_each(|frame| connection.send(frame));
    }

    /// Records that all queued frames were written to the connection. This releases their memory, and lets the next
    /// waiting subscription or watch send its events.
    pub(super) fn mark_flushed(&self) {
        self.unsent_bytes.set(0);
        if self.holds_turn.take() {
            self.turn.add_permits(1);
        }
    }
}
