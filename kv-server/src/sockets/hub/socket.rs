//! Admits sockets, and lets the hub close them.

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

/// The time for TLS, the upgrade and `hello` together.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// No younger socket gives way. When a server dies, its clients come at once, and would otherwise push each other out.
const EVICTION_AGE_MIN: Duration = Duration::from_secs(1);

/// The way in which a socket ends.
#[derive(Clone, Copy, Debug)]
pub(crate) enum CloseReason {
    /// The client has closed the socket or broken the rules of WebSocket, or the connection has failed.
    ByClient,
    /// The server closes the socket with this code, and a reason of at most 123 bytes.
    ByServer(CloseCode, &'static str),
}

/// The state of a socket that its session shares with the hub.
pub(crate) struct Socket {
    pub(super) number: u64,
    accepted: Instant,
    pub(crate) address: SocketAddr,
    pub(crate) user: OnceCell<String>,
    pub(crate) memory: Rc<Account>,
    /// The time since which the socket has had frames that the kernel does not take.
    pub(crate) blocked_since: Cell<Option<Instant>>,
    /// The time until which the socket's ticket is known to be valid.
    trusted_until: Cell<Instant>,
    ending: OnceCell<CloseReason>,
    waker: AtomicWaker,
}

impl Socket {
    /// Tells the session to close the socket. The first reason counts.
    pub(crate) fn close(&self, code: CloseCode, reason: &'static str) {
        self.ending.get_or_init(|| CloseReason::ByServer(code, reason));
        self.waker.wake();
    }

    pub(super) fn trust_until(&self, time: Instant) {
        self.trusted_until.set(time);
        self.waker.wake();
    }

    /// Whether the session may read requests. While the ticket is checked again, they wait.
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

/// A socket's place at the hub.
pub(crate) struct AdmittedSocket {
    pub(crate) hub: Rc<Hub>,
    pub(crate) socket: Rc<Socket>,
}

impl Hub {
    /// Admits a new connection, or says why not. While it waits, further connections queue in the kernel.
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
    /// Runs a step before `hello`. Returns `None` if the time is up, or the socket must give way.
    pub(crate) async fn while_anonymous<T>(&self, step: impl Future<Output = T>) -> Option<T> {
        let mut step = pin!(timeout_at(self.socket.accepted + HANDSHAKE_TIMEOUT, step));
        poll_fn(|context| match self.socket.poll_ending(context) {
            Poll::Ready(_) => Poll::Ready(None),
            Poll::Pending => step.as_mut().poll(context).map(Result::ok),
        })
        .await
    }

    /// Frees the socket's place among those without a ticket.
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
