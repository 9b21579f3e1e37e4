//! Admits a call and dispatches it to its method.
//!
//! Invariant: a method only parses its parameters, checks permissions and returns a future. A call that is rejected
//! here therefore has no effect, even if only its last parameter was invalid.

use std::{rc::Rc, time::Duration};

use futures_util::future::LocalBoxFuture;
use kv_client::{DEADLINE_DEFAULT, ErrorKind, Outcome};
use kv_common::text;
use serde_json::Value;
use tokio::time::{Instant, timeout_at};

use super::{Job, caller::Caller, chains, keys, publish, streams, topics, transact};
use crate::sockets::{
    hub::reads::ReadKind,
    protocol::{
        self, Id, Request,
        failure::{Failure, METHOD_NOT_FOUND, Result, quoted},
        params::Params,
    },
};

pub(super) const TIMEOUT_MAX: Duration = Duration::from_mins(1);
/// Bytes counted against the server's memory budget for each in-flight call, in addition to the size of its request.
const CALL_BYTES: usize = 4 * 1024;

/// A future that executes a JSON-RPC call. It does nothing until it is polled.
pub(super) type Call = LocalBoxFuture<'static, Result<Value>>;

/// A method handler, which parses a call's parameters and returns the future that executes the call with the given
/// timeout.
pub(super) type Method = fn(&Rc<Caller>, &mut Params, Duration) -> Result<Call>;

/// A future that handles an accepted JSON-RPC request: either a single call, or a stream such as a watch or
/// subscription.
pub(super) enum StartedJob {
    Call(Job),
    Stream(Job),
}

/// Parses and dispatches a JSON-RPC request. Returns the future that will handle the request, or `None` if the response
/// is already queued for sending.
pub(super) fn start(caller: &Rc<Caller>, text: &[u8]) -> Option<StartedJob> {
    caller.hub.calls.update(|count| count + 1);
    let (id, request) = protocol::read(text);
    let result = match request {
        // Cancelling frees resources, so it is exempt from all limits.
        Ok(request) if request.method == "cancel" => streams::cancel(caller, request.params),
        Ok(request) => match prepare(caller, &id, request, text.len()) {
            Ok(job) => return Some(job),
            Err(failure) => Err(failure),
        },
        Err(failure) => Err(failure),
    };
    caller.answer(&id, result);
    None
}

fn prepare(caller: &Rc<Caller>, id: &Id, Request { method, mut params }: Request, bytes: usize) -> Result<StartedJob> {
    // Check this first, so that the remaining writes of a rejected chain don't use up the user's rate limit.
    let may_chain = chains::METHODS.contains(&method.as_str());
    let predecessor = if may_chain { chains::predecessor(caller, &mut params)? } else { None };

    admit(caller, bytes)?;
    let timeout = params.parsed("timeout", text::duration)?.unwrap_or(DEADLINE_DEFAULT);
    if timeout.is_zero() || timeout > TIMEOUT_MAX {
        return Err(Failure::invalid("`timeout` must be above 0, and at most 60s"));
    }

    let read_call: Method = match method.as_str() {
        "get" => keys::get,
        "put" => keys::put,
        "delete" => keys::delete,
        "increment" => keys::increment,
        "renew" => keys::renew,
        "scan" => keys::scan,
        "transact" => transact::transact,
        "create_topic" => topics::create,
        "describe_topic" => topics::describe,
        "delete_topic" => topics::delete,
        "history" => topics::history,
        "publish" => publish::publish,
        "publish_batch" => publish::publish_batch,
        "watch" => return streams::open(caller, id, params, timeout, keys::watch).map(StartedJob::Stream),
        "subscribe" => return streams::open(caller, id, params, timeout, topics::subscribe).map(StartedJob::Stream),
        "hello" => return Err(Failure::invalid("the socket has a ticket already; open another for a new ticket")),
        _ => {
            let message = format!("there is no method {}", quoted(method.as_bytes()));
            return Err(Failure::invalid(message).with_code(METHOD_NOT_FOUND));
        }
    };

    let deferred =
        predecessor.map(|signal| chains::run_after(signal, caller.clone(), read_call, params.clone(), timeout));
    let call = read_call(caller, &mut params, timeout)?;
    params.finish()?;
    let call = match method.as_str() {
        "get" => within_budget(caller, ReadKind::Value, timeout, call),
        "scan" | "history" => within_budget(caller, ReadKind::Page, timeout, call),
        _ => deferred.unwrap_or(call),
    };

    let limit = caller.limits.open_calls;
    if caller.open_calls.used() >= limit {
        return Err(Failure::overloaded(format!("the socket has {limit} open calls; wait for their responses")));
    }

    let call = if may_chain { chains::append(caller, id, call) } else { call };
    let charges = [caller.open_calls.charge(1), caller.socket.memory.charge(CALL_BYTES + bytes)];
    let caller = caller.clone();
    let id = id.clone();
    Ok(StartedJob::Call(Box::pin(async move {
        caller.answer(&id, call.await);
        drop(charges);
    })))
}

fn admit(caller: &Caller, bytes: usize) -> Result<()> {
    if caller.is_drained.get() {
        return Err(Failure::new(ErrorKind::Unavailable, "the server is draining; connect to another"));
    }
    if caller.hub.is_memory_full() {
        return Err(Failure::overloaded("the server is at its limit of memory; try again"));
    }
    caller.user().map_or(Ok(()), |user| user.admit_call(bytes))
}

/// Wraps a read so that it first waits until memory can be reserved for its response.
fn within_budget(caller: &Rc<Caller>, read: ReadKind, timeout: Duration, call: Call) -> Call {
    let caller = caller.clone();
    let deadline = Instant::now() + timeout;
    Box::pin(async move {
        // If there is no wait, rely on the call's own deadline, which produces a more specific error.
        if let Some(reservation) = caller.hub.try_reserve(read) {
            return reservation.hold_during(call).await;
        }

        let busy = |_| Failure::overloaded("the server has no memory for more reads; try again");
        let reservation = timeout_at(deadline, caller.reserve(read)).await.map_err(busy)?;
        timeout_at(deadline, reservation.hold_during(call)).await.map_err(|_| Failure::timeout())?
    })
}

/// Applies an overall timeout to a multi-step call. `outcome` is what the error reports if the call times out.
pub(super) fn with_timeout(timeout: Duration, outcome: Outcome, call: Call) -> Call {
    Box::pin(async move {
        tokio::time::timeout(timeout, call).await.unwrap_or_else(|_| Err(Failure::timeout().with_outcome(outcome)))
    })
}
