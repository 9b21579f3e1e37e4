//! Validates tickets, and closes a socket when its ticket changes or expires.
//!
//! A single watch covers all tickets. A socket registers for notifications before it reads its ticket, so it is
//! notified of every later change. Whenever the watch may have missed a change, all sockets reread their tickets.
//!
//! Invariant: expiry doesn't depend on the watch. When a ticket's TTL runs out, its socket only stays open if a read
//! shows that the ticket was renewed.

use std::{cell::Cell, rc::Rc, time::Duration};

use bytes::Bytes;
use kv_client::{
    Consistency, ErrorKind, Event, KeyEntry, Keys, Revision,
    ticket::{self, RIGHTS_BYTES_MAX, Rights, TICKETS},
};
use tokio::{
    sync::Notify,
    time::{Instant, sleep, timeout_at},
};
use tokio_websockets::CloseCode;

use super::{Hub, socket::Socket};
use crate::sockets::protocol::failure::{Failure, Result};

const READ_TIMEOUT: Duration = Duration::from_secs(3);
/// Delay before restarting the watch on access tickets after it fails. Also the minimum delay before retrying a failed
/// read of a ticket.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Interval at which sockets reread their access tickets, as a fallback while the watch for ticket changes can't be
/// started. If the watch has started but is failing, it reports errors at the same interval, which also trigger a
/// reread.
const FALLBACK_POLL_INTERVAL: Duration = Duration::from_secs(30);
/// Average spacing between reads when all sockets must reread their access tickets from the cluster.
const READ_SPACING: Duration = Duration::from_micros(200);
/// How long a socket stays open when its access ticket may have changed but can't be read from the cluster.
const REVALIDATION_TIMEOUT: Duration = Duration::from_mins(1);
/// Maximum interval between two reads of a socket's access ticket from the cluster, even if the ticket never expires.
const REREAD_INTERVAL_MAX: Duration = Duration::from_hours(1);
/// Minimum interval between two reads of an access ticket that is about to expire. Nodes measure TTLs in coarse ticks,
/// so back-to-back reads could keep returning the same remaining TTL of a few milliseconds.
const REREAD_INTERVAL_MIN: Duration = Duration::from_millis(50);

/// Notifies one WebSocket that its access ticket may have changed.
#[derive(Default)]
pub(super) struct ChangeSignal {
    raised: Notify,
    /// The highest revision of the access ticket's key that the server's watch has reported.
    revision: Cell<u64>,
}

/// A socket's subscription to changes of its access ticket. Dropping it unsubscribes the socket.
struct Registration {
    hub: Rc<Hub>,
    key: Bytes,
    socket_number: u64,
    alert: Rc<ChangeSignal>,
}

impl Registration {
    /// Reads the ticket from the cluster. Returns `None` if it doesn't exist or has expired.
    async fn read(&self) -> kv_client::Result<Option<KeyEntry>> {
        let entry =
            self.hub.client.ttl(&self.key).consistency(Consistency::Linearizable).deadline(READ_TIMEOUT).await?;
        Ok(entry.filter(|entry| entry.ttl != Some(Duration::ZERO)))
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.hub.tickets.borrow_mut().remove(&(self.key.clone(), self.socket_number));
    }
}

/// A socket's access ticket, which was valid when it was last read.
pub(crate) struct Ticket {
    registration: Registration,
    revision: Revision,
    valid_until: Instant,
}

impl Ticket {
    /// Looks up the access ticket that a client presented as `text`, validates it, and returns it with its permissions.
    /// Clients don't retry after a `Denied` error, so that error is only returned if the ticket itself is at fault.
    pub(crate) async fn redeem(hub: &Rc<Hub>, socket: &Socket, text: &str) -> Result<(Self, Rights)> {
        let key = Bytes::from(ticket::key_of(text).map_err(Failure::denied)?);
        let alert = Rc::new(ChangeSignal::default());
        hub.tickets.borrow_mut().insert((key.clone(), socket.number), alert.clone());
        let registration = Registration { hub: hub.clone(), key, socket_number: socket.number, alert };

        let asked = Instant::now();
        let entry = registration.read().await.map_err(|error| {
            // The error contains node ids and addresses, which must not be revealed to an unauthenticated client.
            hub.log_error("a ticket can't be read", &error);
            Failure::new(ErrorKind::Unavailable, "the server can't read tickets now, and its log says why; try again")
        })?;
        let entry = entry.ok_or_else(|| match text.starts_with("kv_") {
            true => Failure::denied(
                "this is a user's token, which must not be given to a web page; issue a ticket with `kv ticket`",
            ),
            false => Failure::denied("the ticket is unknown, expired or revoked; get a new one"),
        })?;

        let rights = rights_of(&entry).map_err(|why| Failure::denied(format!("the ticket is invalid: {why}")))?;
        Ok((Self { registration, revision: entry.revision, valid_until: expiry_of(&entry, asked) }, rights))
    }

    /// Returns whether the access ticket was modified after this socket read it, according to the server's watch. This
    /// compares revisions, because the watch may also deliver the put that created the ticket.
    pub(crate) fn has_changed(&self) -> bool {
        self.registration.alert.revision.get() > self.revision.0
    }

    /// Monitors the ticket, and closes the socket when the ticket changes, expires, or remains unreadable for too long.
    pub(crate) async fn enforce(mut self, socket: &Socket, rights: &Rights) {
        let mut next_read = self.valid_until;
        loop {
            socket.trust_until(self.valid_until);
            let is_alerted = timeout_at(next_read, self.registration.alert.raised.notified()).await.is_ok();
            if self.has_changed() {
                break;
            }
            if is_alerted {
                let sockets = self.registration.hub.sockets.borrow().len();
                next_read = next_read.min(Instant::now() + READ_SPACING.mul_f64(sockets as f64 * fastrand::f64()));
                continue;
            }

            // A cluster restored from disk copies can reuse a revision, so compare the permissions too.
            let asked = Instant::now();
            match Box::pin(self.registration.read()).await {
                Ok(Some(entry)) if entry.revision == self.revision && rights_of(&entry).as_ref() == Ok(rights) => {
                    self.valid_until = expiry_of(&entry, asked);
                    next_read = self.valid_until;
                }
                Ok(_) => break,
                // `Denied` is not retried: a server whose own token is no longer valid can't serve anything, so its
                // clients should move immediately.
                Err(error) if error.kind() != ErrorKind::Denied && Instant::now() < self.valid_until => {
                    self.valid_until = self.valid_until.min(asked + REVALIDATION_TIMEOUT);
                    next_read = self.valid_until.min(Instant::now() + RETRY_DELAY * fastrand::u32(1..=10));
                }
                Err(error) => {
                    self.registration.hub.log_error("a ticket can't be read", &error);
                    return socket
                        .close(CloseCode::SERVICE_OVERLOAD, "the server can't check the ticket; connect again");
                }
            }
        }
        socket.close(CloseCode::POLICY_VIOLATION, TICKET_ENDED);
    }
}

/// The close reason for a socket whose ticket expired, changed or was revoked.
pub(crate) const TICKET_ENDED: &str = "the ticket has expired, or was changed or revoked; get a new one";

fn expiry_of(entry: &KeyEntry, asked: Instant) -> Instant {
    asked + entry.ttl.unwrap_or(REREAD_INTERVAL_MAX).clamp(REREAD_INTERVAL_MIN, REREAD_INTERVAL_MAX)
}

fn rights_of(entry: &KeyEntry) -> std::result::Result<Rights, String> {
    // Require an object explicitly, because serde would also deserialize the fields from an array.
    if entry.value.len() > RIGHTS_BYTES_MAX || !entry.value.trim_ascii_start().starts_with(b"{") {
        return Err(format!("its rights must be a JSON object of at most {RIGHTS_BYTES_MAX} bytes"));
    }
    let rights: Rights = serde_json::from_slice(&entry.value).map_err(|error| error.to_string())?;
    rights.check()?;

    if entry.ttl.is_none() && !rights.all {
        return Err("it never expires; store it with a time to live".to_owned());
    }
    Ok(rights)
}

impl Hub {
    /// Watches the keys of all access tickets, and notifies each socket whose ticket changes. Runs for the lifetime of
    /// the server.
    pub(super) async fn watch_tickets(self: Rc<Self>) {
        let mut alerted = Instant::now();
        loop {
            match self.client.watch(Keys::prefix(TICKETS)).keys_only().await {
                Ok(mut watching) => {
                    self.can_read_tickets.set(true);
                    self.notify_all();
                    while let Some(event) = watching.next().await {
                        let is_watching = event.is_ok();
                        self.dispatch_event(event);
                        self.can_read_tickets.set(is_watching || self.can_read_any_ticket().await);
                    }
                }
                Err(error) => {
                    self.log_error("can't start watching tickets", &error);
                    self.can_read_tickets.set(self.can_read_any_ticket().await);
                }
            }

            if alerted.elapsed() >= FALLBACK_POLL_INTERVAL {
                self.notify_all();
                alerted = Instant::now();
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Checks whether the cluster can serve any reads of access tickets, by trying a few sample keys.
    ///
    /// This is the server's readiness check while its watch for ticket changes is failing. That watch fails if any
    /// shard is unavailable, but one such shard must not take all WebSocket servers out of their load balancer.
    async fn can_read_any_ticket(&self) -> bool {
        let keys = (0..8).map(|number| format!("{TICKETS}{number}"));
        self.client.get_many(keys).deadline(READ_TIMEOUT).await.iter().any(|read| read.is_ok())
    }

    fn dispatch_event(&self, event: kv_client::Result<Event>) {
        match event {
            Ok(
                Event::Put(KeyEntry { key, revision, .. })
                | Event::Delete { key, revision }
                | Event::Expired { key, revision },
            ) => {
                for (_, alert) in self.tickets.borrow().range((key.clone(), 0)..=(key, u64::MAX)) {
                    alert.revision.update(|highest| highest.max(revision.0));
                    alert.raised.notify_one();
                }
            }
            // The relisting between these two events doesn't report tickets that were deleted in the meantime.
            Ok(Event::HistoryLost | Event::Synced) => self.notify_all(),
            Ok(_) => {}
            Err(error) => {
                self.log_error("the ticket watch failed", &error);
                self.notify_all();
            }
        }
    }

    fn notify_all(&self) {
        self.tickets.borrow().values().for_each(|alert| alert.raised.notify_one());
    }
}
