//! Runs a socket's writes in order without a round trip for each one. A write can name the socket's previous write in
//! its `follows` parameter, and then waits for that write. Writes linked in this way form a *chain*.
//!
//! Invariant: a write only starts once its predecessor is *settled*, meaning that it succeeded or failed permanently.
//! So a write never overtakes one that is still in flight in the cluster or that the client will retry.

use std::{cell::Cell, rc::Rc, time::Duration};

use kv_client::{ErrorKind, Outcome};
use serde_json::Value;
use tokio::{
    sync::oneshot::{self, Receiver},
    time::{Instant, timeout_at},
};

use super::{
    caller::Caller,
    calls::{Call, Method},
};
use crate::sockets::protocol::{
    Id,
    failure::{Failure, Result},
    params::Params,
};

pub(super) const METHODS: [&str; 5] = ["put", "delete", "increment", "renew", "transact"];

/// The call id of a socket's most recent write, and a receiver that fires when that write has succeeded or failed
/// permanently. `None` if there was no write, or if the most recent write was rejected.
pub(super) type LastWrite = Cell<Option<(Id, Receiver<()>)>>;

/// Parses a write's `follows` parameter, which names an earlier write that must finish first. Returns a receiver that
/// fires when the earlier write has finished, or `None` if the parameter is absent. Fails if `follows` doesn't name the
/// socket's most recently accepted write.
pub(super) fn predecessor(caller: &Caller, params: &mut Params) -> Result<Option<Receiver<()>>> {
    let last = caller.last_write.take();
    if !params.has("follows") {
        return Ok(None);
    }

    let follows = Id::read(params, "follows")?;
    match last {
        Some((id, settled)) if id == follows => Ok(Some(settled)),
        _ => Err(not_attempted_error()),
    }
}

/// Returns a future that runs a write once the preceding write has succeeded or failed permanently. The handler
/// `method` is only called at that point, and is given the part of `timeout` that remains.
pub(super) fn run_after(
    predecessor: Receiver<()>,
    caller: Rc<Caller>,
    method: Method,
    mut params: Params,
    timeout: Duration,
) -> Call {
    let deadline = Instant::now() + timeout;
    // Starting a write just before its deadline would turn a clean failure into an unknown outcome.
    let latest_start = deadline - timeout / 10;

    Box::pin(async move {
        timeout_at(latest_start, predecessor)
            .await
            .map_err(|_| Failure::timeout())?
            .map_err(|_| not_attempted_error())?;

        // Once a ticket is no longer valid, open calls only have a short time to finish, which a long chain would
        // exceed.
        if caller.socket.ending().is_some() {
            return Err(Failure::new(ErrorKind::Unavailable, "the socket is closing; send the write on a new one"));
        }

        let time_left = deadline.checked_duration_since(Instant::now()).ok_or_else(Failure::timeout)?;
        method(&caller, &mut params, time_left)?.await
    })
}

/// Records `write` as the socket's most recent write, so that the next write can name it in its `follows` parameter and
/// wait for it. Returns a future that runs `write`, and unblocks that next write on success or permanent failure.
pub(super) fn append(caller: &Caller, id: &Id, write: Call) -> Call {
    let (settle, settled) = oneshot::channel();
    caller.last_write.set(Some((id.clone(), settled)));

    let is_backend = caller.rights.all;
    Box::pin(async move {
        let result = write.await;
        if is_settled(&result, is_backend) {
            _ = settle.send(());
        }
        result
    })
}

fn is_settled(result: &Result<Value>, is_backend: bool) -> bool {
    let Err(failure) = result else { return true };
    let is_final = match failure.kind {
        ErrorKind::Overloaded | ErrorKind::Timeout | ErrorKind::Unavailable => false,
        // Web pages get `Unavailable` instead of `Denied`, and so will retry.
        ErrorKind::Denied => is_backend,
        _ => true,
    };
    is_final && failure.outcome == Outcome::NotApplied
}

fn not_attempted_error() -> Failure {
    Failure::new(
        ErrorKind::Unavailable,
        "the write was not attempted: the write that it follows failed, or is not the socket's latest; send it again",
    )
}
