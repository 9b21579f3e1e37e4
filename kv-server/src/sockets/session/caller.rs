//! An authenticated socket, as seen by the calls that run on it.
//!
//! Invariant: a call either obtains its keys and topics through the methods in this module, which check the ticket's
//! permissions, or calls [`Caller::require_all`].

use std::{
    cell::{Cell, RefCell},
    collections::HashMap,
    rc::Rc,
};

use bytes::Bytes;
use kv_client::{
    ErrorKind, Keys,
    ticket::Rights,
    topics::{BATCH_MAX, Topic},
};
use kv_core::{
    range::{KeyRange, successor},
    topic::Name,
};
use serde_json::Value;
use tokio::sync::{Notify, Semaphore};
use tokio_websockets::Message;

use super::{chains::LastWrite, outbox::Outbox, publish::Queues};
use crate::sockets::{
    hub::{
        AdmittedSocket, Hub,
        account::{Account, Charge},
        reads::{ReadKind, Reservation},
        socket::Socket,
        users::User,
    },
    protocol::{
        Id,
        failure::{Failure, Result, quoted},
        params::Params,
    },
};

const BACKEND_REQUEST_BYTES: usize = 4 * 1024 * 1024;

/// The limits of one WebSocket. They are higher if its access ticket has the `all` permission.
pub(super) struct SocketLimits {
    pub(super) request_bytes: usize,
    pub(super) open_calls: usize,
    pub(super) streams: usize,
    /// Maximum number of messages in one `publish_batch` call.
    pub(super) batch_messages: usize,
    /// Limit on the events that the server has read from the cluster but not yet sent on this socket, measured in large
    /// batches of events.
    pub(super) batches: usize,
}

pub(super) struct Caller {
    pub(super) hub: Rc<Hub>,
    pub(super) socket: Rc<Socket>,
    pub(super) rights: Rights,
    /// The state of the per-user limits, which all of the user's sockets share, and a guard that counts this socket
    /// towards them. `None` if the client has the `all` permission, and is therefore exempt from these limits.
    user: Option<(Rc<User>, Charge)>,
    pub(super) limits: SocketLimits,
    pub(super) outbox: Outbox,

    /// Counts the requests that await a response: open calls, and streams that are still opening.
    pub(super) unanswered: Rc<Account>,
    pub(super) open_calls: Rc<Account>,
    /// The socket's open streams by id, each with the signal that cancels it.
    pub(super) streams: RefCell<HashMap<Id, Rc<Notify>>>,
    pub(super) publishes: Queues,
    pub(super) last_write: LastWrite,
    pub(super) catch_up_turns: Semaphore,
    /// Lets only one of this socket's reads queue for a memory reservation at a time, so that all sockets get a fair
    /// share.
    read_turn: Semaphore,
    pub(super) batch_memory: Rc<Account>,
    /// Whether the socket rejects new calls because the server is draining.
    pub(super) is_drained: Cell<bool>,
}

impl Caller {
    /// Creates the state of an authenticated socket. Fails if the ticket's user is at a limit.
    pub(super) fn new(AdmittedSocket { hub, socket }: &AdmittedSocket, rights: Rights) -> Result<Self> {
        let user = if rights.all { None } else { Some(hub.admit_user(&rights.user)?) };
        let limits = if rights.all {
            SocketLimits {
                request_bytes: BACKEND_REQUEST_BYTES,
                open_calls: 1_024,
                streams: 1_024,
                batch_messages: BATCH_MAX,
                batches: 16,
            }
        } else {
            SocketLimits {
                request_bytes: hub.limits.request_bytes,
                open_calls: 64,
                streams: 64,
                batch_messages: 32,
                batches: 1,
            }
        };

        let unanswered = Rc::new(Account::default());
        Ok(Self {
            hub: hub.clone(),
            socket: socket.clone(),
            rights,
            user,
            outbox: Outbox::new(socket.memory.charge(0)),
            open_calls: unanswered.child(),
            unanswered,
            streams: RefCell::default(),
            publishes: Queues::default(),
            last_write: LastWrite::default(),
            catch_up_turns: Semaphore::new(limits.batches),
            read_turn: Semaphore::new(1),
            batch_memory: socket.memory.child(),
            is_drained: Cell::new(false),
            limits,
        })
    }

    pub(super) fn user(&self) -> Option<&User> {
        self.user.as_ref().map(|(user, _)| &**user)
    }

    pub(super) async fn reserve(&self, read: ReadKind) -> Reservation<'_> {
        let _turn = self.read_turn.acquire().await;
        self.hub.reserve(read).await
    }

    pub(super) fn answer(&self, id: &Id, result: Result<Value>) {
        let result = result.map_err(|failure| self.redact(failure));
        let mut text = id.answer(&result);
        text.shrink_to_fit();
        match &result {
            Ok(_) => self.user().into_iter().for_each(|user| user.read_bytes.spend(text.len())),
            Err(Failure { kind: ErrorKind::Denied | ErrorKind::Overloaded, message, .. }) => {
                self.hub.log_refusal(self.socket.address, &self.rights.user, message);
            }
            Err(_) => {}
        }
        self.outbox.push(Message::text(text));
    }

    /// Hides internal details from untrusted clients. Replaces the message of a cluster error if it could reveal nodes,
    /// addresses or the user as which this server connects. The original message is logged. Clients with the `all`
    /// permission get it unchanged.
    pub(super) fn redact(&self, mut failure: Failure) -> Failure {
        if self.rights.all || !failure.is_from_cluster {
            return failure;
        }
        let cause = match failure.kind {
            ErrorKind::Invalid
            | ErrorKind::Conflict
            | ErrorKind::NotFound
            | ErrorKind::Full
            | ErrorKind::HistoryLost => {
                return failure;
            }
            // The ticket is not at fault, and a page must keep retrying until the operator fixes the problem.
            ErrorKind::Denied => {
                failure.kind = ErrorKind::Unavailable;
                "the socket server's own user is not allowed to do this; check that user's rights and token"
            }
            ErrorKind::DiskFull => "the cluster has no disk space for this; try again later",
            ErrorKind::Unavailable | ErrorKind::Overloaded | ErrorKind::Timeout => "the cluster can't serve this now",
            _ => "the cluster failed to serve this; the socket server's log says why",
        };
        self.hub.log_error("a call to the cluster failed", &failure.message);
        failure.message = cause.to_owned();
        failure
    }

    pub(super) fn require_all(&self, action: &str) -> Result<()> {
        self.rights
            .all
            .ok_or_else(|| Failure::denied(format!("only a ticket with `all` may {action}; leave that to a backend")))
    }

    pub(super) fn readable_key(&self, key: Bytes) -> Result<Bytes> {
        let range = KeyRange { from: key.clone(), to: Some(successor(&key)) };
        if self.rights.may_read(&range) { Ok(key) } else { Err(permission_denied("read", &key)) }
    }

    /// Builds a key range from the `prefix`, `from` and `to` parameters, and checks that the ticket may read it.
    pub(super) fn readable_range(&self, params: &mut Params) -> Result<Keys> {
        let prefix = params.bytes("prefix")?.unwrap_or_default();
        let bounds = KeyRange { from: params.bytes("from")?.unwrap_or_default(), to: params.bytes("to")? };
        let range = KeyRange::prefix(&prefix).narrow(bounds).map_err(kv_client::Error::from)?;
        if !self.rights.may_read(&range) {
            return Err(Failure::denied("the range is not within one prefix of the ticket's right `read`; narrow it"));
        }
        Ok(range.to.into_iter().fold(Keys::all().from(range.from), Keys::to))
    }

    pub(super) fn writable_key(&self, params: &mut Params) -> Result<Bytes> {
        let key = params.required_bytes("key")?;
        if self.rights.may_write(&key) { Ok(key) } else { Err(permission_denied("write", &key)) }
    }

    pub(super) fn readable_topic(&self, params: &mut Params) -> Result<Topic> {
        self.topic(params, "subscribe", Rights::may_subscribe)
    }

    pub(super) fn writable_topic(&self, params: &mut Params) -> Result<Topic> {
        self.topic(params, "publish", Rights::may_publish)
    }

    pub(super) fn managed_topic(&self, params: &mut Params) -> Result<Topic> {
        self.require_all("manage topics")?;
        self.writable_topic(params)
    }

    fn topic(&self, params: &mut Params, right: &str, allows: fn(&Rights, &str) -> bool) -> Result<Topic> {
        let name = params.required_text("topic")?;
        Name::new(Bytes::from(name.clone())).map_err(kv_client::Error::from)?;
        if allows(&self.rights, &name) {
            Ok(self.hub.topic(&name))
        } else {
            Err(permission_denied(right, name.as_bytes()))
        }
    }
}

fn permission_denied(right: &str, subject: &[u8]) -> Failure {
    Failure::denied(format!("the ticket lacks the right `{right}` for {}; get one that has it", quoted(subject)))
}
