//! Runs a socket's writes in order, without a round trip for each. A write with the parameter `follows` names the
//! socket's previous write, and waits for it. Such writes form a *chain*.
//!
//! Invariant: a write begins only once the write that it follows is *settled*, which means that it has succeeded or
//! has failed for good. So no write overtakes one that is still under way in the cluster, or that the client repeats.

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

/// The socket's latest write, if it was admitted, and the signal that it is settled.
pub(super) type LastWrite = Cell<Option<(Id, Receiver<()>)>>;

/// Reads `follows`, and returns the signal that the write must wait for.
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

/// Lets a write wait for its predecessor. The method reads the parameters anew, to get the time that is left by then.
pub(super) fn run_after(
    predecessor: Receiver<()>,
    caller: Rc<Caller>,
    method: Method,
    mut params: Params,
    timeout: Duration,
) -> Call {
    let deadline = Instant::now() + timeout;
    // A write that begins at the last moment would turn a clean failure into an unknown outcome.
    let latest_start = deadline - timeout / 10;

    Box::pin(async move {
        timeout_at(latest_start, predecessor)
            .await
            .map_err(|_| Failure::timeout())?
            .map_err(|_| not_attempted_error())?;

        // The calls of an ended ticket have little time to finish, which a long chain would exceed.
        if caller.socket.ending().is_some() {
            return Err(Failure::new(ErrorKind::Unavailable, "the socket is closing; send the write on a new one"));
        }

        let time_left = deadline.checked_duration_since(Instant::now()).ok_or_else(Failure::timeout)?;
        method(&caller, &mut params, time_left)?.await
    })
}

/// Makes an admitted write the one that the next may follow.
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
        // A page is told `Unavailable` instead.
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
