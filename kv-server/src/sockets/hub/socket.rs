//! Admission control for sockets, and the shared state through which the hub closes them.

use std::{
    cell::{Cell, OnceCell},
    future::poll_fn,
    net::SocketAddr,
    pin::pin,
    rc::Rc,
    task::{Context, Poll},
    time::Duration,
};

use futures_util::task::AtomicWaker;
use tokio::time::{Instant, timeout_at};
use tokio_websockets::CloseCode;

use super::{Hub, account::Account};

/// Total time allowed for the TLS handshake, the WebSocket upgrade and the `hello` call.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Minimum age at which an unauthenticated socket can be evicted to admit a new connection. When another server dies,
/// its clients all reconnect at the same time, and without this grace period they would evict each other.
const EVICTION_AGE_MIN: Duration = Duration::from_secs(1);

/// The reason a socket is closed.
#[derive(Clone, Copy, Debug)]
pub(crate) enum CloseReason {
    /// The client closed the socket or violated the WebSocket protocol, or the connection failed.
    ByClient,
    /// The server closes the socket with the given close code and a reason of at most 123 bytes.
    ByServer(CloseCode, &'static str),
}

/// The state of one WebSocket that is shared between the task that serves the socket and the server-wide `Hub`.
pub(crate) struct Socket {
    pub(super) number: u64,
    accepted: Instant,
    pub(crate) address: SocketAddr,
    pub(crate) user: OnceCell<String>,
    pub(crate) memory: Rc<Account>,
    /// When the socket became blocked, meaning that it has frames that the kernel won't accept. `None` if it isn't
    /// blocked.
    pub(crate) blocked_since: Cell<Option<Instant>>,
    /// The time until which the socket's access ticket (the client's credential) is known to be valid.
    trusted_until: Cell<Instant>,
    ending: OnceCell<CloseReason>,
    waker: AtomicWaker,
}

impl Socket {
    /// Signals the session to close the socket. If called more than once, the first reason wins.
    pub(crate) fn close(&self, code: CloseCode, reason: &'static str) {
        self.ending.get_or_init(|| CloseReason::ByServer(code, reason));
        self.waker.wake();
    }

    pub(super) fn trust_until(&self, time: Instant) {
        self.trusted_until.set(time);
        self.waker.wake();
    }

    /// Returns whether the server may read requests from this socket. Reading pauses while the client isn't reading its
    /// responses, and while the client's access ticket is being revalidated.
    pub(crate) fn is_readable(&self, now: Instant) -> bool {
        self.blocked_since.get().is_none() && now < self.trusted_until.get()
    }

    pub(crate) fn ending(&self) -> Option<CloseReason> {
        self.ending.get().copied()
    }

    pub(crate) fn poll_ending(&self, context: &Context<'_>) -> Poll<CloseReason> {
        self.waker.register(context.waker());
        self.ending().map_or(Poll::Pending, Poll::Ready)
    }
}

/// A socket that is registered with the hub. Dropping it unregisters the socket.
pub(crate) struct AdmittedSocket {
    pub(crate) hub: Rc<Hub>,
    pub(crate) socket: Rc<Socket>,
}

impl Hub {
    /// Admits a new connection, or returns the reason for rejecting it. May wait if too many sockets are
    /// unauthenticated, in which case further connections queue in the kernel's backlog.
    pub(crate) async fn admit(self: &Rc<Self>, address: SocketAddr) -> Result<AdmittedSocket, &'static str> {
        while let Some(oldest) = self.eviction_candidate() {
            if timeout_at(oldest.accepted + EVICTION_AGE_MIN, self.socket_left.notified()).await.is_err() {
                let was_anonymous = self.anonymous.borrow_mut().remove(&oldest.number).is_some();
                if was_anonymous {
                    oldest.close(CloseCode::SERVICE_OVERLOAD, "too many sockets have not sent hello; connect again");
                }
            }
        }

        if self.drain_end.get().is_some() {
            return Err("the server is draining; connect to another");
        }
        if self.sockets.borrow().len() >= self.limits.sockets {
            return Err("the server is at its limit of sockets; connect to another");
        }
        if self.is_memory_full() {
            return Err("the server is at its limit of memory; connect to another");
        }

        self.accepted.update(|count| count + 1);
        let socket = Rc::new(Socket {
            number: self.accepted.get(),
            accepted: Instant::now(),
            address,
            user: OnceCell::new(),
            memory: self.memory.child(),
            blocked_since: Cell::new(None),
            trusted_until: Cell::new(Instant::now()),
            ending: OnceCell::new(),
            waker: AtomicWaker::new(),
        });
        self.sockets.borrow_mut().insert(socket.number, socket.clone());
        self.anonymous.borrow_mut().insert(socket.number, socket.clone());
        Ok(AdmittedSocket { hub: self.clone(), socket })
    }

    fn eviction_candidate(&self) -> Option<Rc<Socket>> {
        let anonymous = self.anonymous.borrow();
        anonymous.values().next().filter(|_| anonymous.len() >= self.limits.anonymous_sockets).cloned()
    }
}

impl AdmittedSocket {
    /// Runs `step` on behalf of a socket that has not authenticated yet. Returns `None` if the handshake times out or
    /// the socket is evicted.
    pub(crate) async fn while_anonymous<T>(&self, step: impl Future<Output = T>) -> Option<T> {
        let mut step = pin!(timeout_at(self.socket.accepted + HANDSHAKE_TIMEOUT, step));
        poll_fn(|context| match self.socket.poll_ending(context) {
            Poll::Ready(_) => Poll::Ready(None),
            Poll::Pending => step.as_mut().poll(context).map(Result::ok),
        })
        .await
    }

    /// Removes the socket from the set of unauthenticated sockets, freeing its slot.
    pub(crate) fn leave_anonymous(&self) {
        self.hub.anonymous.borrow_mut().remove(&self.socket.number);
        self.hub.socket_left.notify_waiters();
    }
}

impl Drop for AdmittedSocket {
    fn drop(&mut self) {
        self.hub.sockets.borrow_mut().remove(&self.socket.number);
        self.leave_anonymous();
    }
}
