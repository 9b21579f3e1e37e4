//! Serves unary snapshot calls. `handle` opens and reads a snapshot, and `route` sends requests to the snapshot's
//! nodes.

mod handle;
mod route;

use std::time::Duration;

use kv_core::{
    error::Error,
    io::{Operation, SnapshotRequest},
    range::KeyRange,
    ring::position,
    snapshot::{SnapshotAnswer, SnapshotId},
    types::UserId,
};
use kv_proto::{
    convert::snapshot_answer_to_wire,
    v1::{self, result::Result as Answered},
};

pub(crate) use self::handle::Snapshot;
pub(super) use self::route::SnapshotRoute;
use super::{Gateway, reader::wait_for_revocation, route::get_within_budget};
use crate::{
    access::{Admission, Caller},
    convert::{operation_from_wire, unexpected_answer},
};

/// Admits and executes a unary snapshot call.
pub(super) async fn call(
    gateway: &Gateway,
    caller: &Caller,
    timeout: Duration,
    call: v1::op::Operation,
) -> Result<v1::SnapshotResponse, Error> {
    let mut operation = operation_from_wire(Some(call))?;
    let revoked = wait_for_revocation(&gateway.shared, caller);
    let (user, charge) = {
        let admission = Admission::new(&gateway.shared.security, caller);
        (admission.user(), admission.admit(&mut operation, UserId::NOBODY)?)
    };
    let Operation::Snapshot(request) = operation else { return Err(unexpected_answer()) };

    let result = tokio::select! {
        biased;
        error = revoked => Err(error),
        result = run(SnapshotRoute::new(gateway, user, timeout), caller, *request) => result,
    };
    if let Some(charge) = charge {
        charge.settle(&result.clone().map(|(_, answer)| answer));
    }

    let (id, answer) = result?;
    let entry = if let Answered::Get(got) = answer { got.entry } else { None };
    Ok(v1::SnapshotResponse { id: id.to_string(), entry })
}

/// Executes a snapshot request that has already been authorized and rate-limited. Returns the snapshot's id, and the
/// result in the wire format used on batch streams.
async fn run(route: SnapshotRoute, caller: &Caller, request: SnapshotRequest) -> Result<(SnapshotId, Answered), Error> {
    let state = |answer| Answered::Snapshot(snapshot_answer_to_wire(answer));
    match request {
        SnapshotRequest::Open(range, _) => {
            let snapshot = Snapshot::open(route, &range).await?;
            snapshot.set_closes_on_drop(false);
            Ok((snapshot.id(), state(SnapshotAnswer::Table(snapshot.table.clone()))))
        }
        SnapshotRequest::Renew(id) | SnapshotRequest::RenewEvictable(id, _) => {
            Ok((id, state(SnapshotAnswer::Table(handle::request_table(&route, id, request).await?))))
        }
        SnapshotRequest::Close(id, _) => handle::close(&route, id).await.map(|()| (id, state(SnapshotAnswer::Closed))),
        SnapshotRequest::Get(id, key) => {
            let snapshot = Snapshot::find(route.clone(), id, &KeyRange::key(&key)).await?;
            let (snapshot, route, key) = (&snapshot, &route, &key);
            let get = |deadline| async move {
                let route = SnapshotRoute { deadline, ..route.clone() };
                snapshot
                    .read(&route, position(key.as_bytes()), SnapshotRequest::Get(id, key.clone()))
                    .await?
                    .into_wire()
            };

            match get_within_budget(caller.connection(), route.deadline, get).await? {
                got @ Answered::Get(_) => Ok((id, got)),
                _ => Err(unexpected_answer()),
            }
        }
        SnapshotRequest::Page(..) => {
            Err(Error::invalid("`page` is not available as a single call; call Scan with the snapshot's id"))
        }
    }
}
