//! The frames that a socket's calls and streams have made, until the kernel takes them.
//!
//! Invariant: the outbox has at most one notification of events. The streams take turns, and the next turn begins when
//! all frames are written. Answers need no turn: a blocked socket is not read, so its open calls bound them.

use std::cell::{Cell, RefCell};

use tokio::sync::{Semaphore, SemaphorePermit};
use tokio_websockets::Message;

use super::connection::Connection;
use crate::sockets::{hub::account::Charge, protocol::BEAT_BEFORE_LONG};

/// A longer frame is announced. Ordinary notifications of events are shorter.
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

    /// Waits until a stream may send.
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

    /// Notes that the connection has written all frames.
    pub(super) fn mark_flushed(&self) {
        self.unsent_bytes.set(0);
        if self.holds_turn.take() {
            self.turn.add_permits(1);
        }
    }
}
