//! Keeps a cluster snapshot open, and sends reads to the nodes that hold its pinned shard states.
//!
//! Background tasks open, renew and close the snapshot, so a cancelled caller never leaks one.
//!
//! Invariant: once a snapshot is closed or lost for any reason, all reads from it fail with that reason.

use std::{sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use kv_core::{
    error::Error as CoreError,
    range::KeyRange,
    ring,
    snapshot::{IDLE_MICROS_MAX, Loss, SnapshotAnswer, SnapshotTable, out_of_range_error},
    types::META_SHARD,
};
use kv_proto::{
    convert::{snapshot_close_to_wire, snapshot_get_to_wire, snapshot_page_to_wire, snapshot_renew_to_wire},
    v1,
};
use tokio::{
    runtime::Handle,
    sync::{Notify, OnceCell, oneshot, watch},
    time::{Instant, sleep, timeout},
};

use super::{cluster::Cluster, convert};
use crate::model::{
    error::{Error, ErrorKind, Outcome, Result},
    operation::{Answer, Operation},
    snapshot::{View, lost},
};

/// Interval between snapshot renewals. Several renewals in a row can fail before the snapshot expires.
const RENEWAL_PERIOD: Duration = Duration::from_secs(10);
/// Interval between snapshot renewals while a read from the snapshot is pending. A renewal reports whether the snapshot
/// was lost, so frequent renewals let the read fail quickly if the node that serves it is considered down.
const FAST_RENEWAL_PERIOD: Duration = Duration::from_secs(1);
/// Timeout for renewing or closing a snapshot at its coordinator.
const COORDINATOR_TIMEOUT: Duration = Duration::from_secs(5);

/// Opens a snapshot of `range`, and spawns a task that keeps renewing it.
pub(crate) async fn open(cluster: &Arc<Cluster>, range: KeyRange, deadline: Instant) -> Result<Box<dyn View>> {
    let (caller, opened) = oneshot::channel();
    tokio::spawn(run_snapshot(Arc::clone(cluster), range, deadline, caller));
    let owner =
        opened.await.map_err(|_| Error::not_applied(ErrorKind::Unavailable, "the runtime is shutting down"))??;
    Ok(Box::new(owner))
}

async fn run_snapshot(
    cluster: Arc<Cluster>,
    range: KeyRange,
    deadline: Instant,
    caller: oneshot::Sender<Result<SnapshotHandle>>,
) {
    let table = match cluster.open_snapshot(&range, deadline, || caller.is_closed()).await {
        Ok(table) => table,
        Err(error) => return drop(caller.send(Err(error))),
    };
    let pins =
        Pins { cluster, table, loss: watch::Sender::new(None), renew_early: Notify::new(), closed: OnceCell::new() };
    let pins = Arc::new(pins);
    drop(caller.send(Ok(SnapshotHandle(Arc::clone(&pins)))));

    // Either the caller's runtime or the client's may shut down first, so renew the snapshot from both.
    let home = pins.cluster.runtime();
    if home.id() != Handle::current().id() {
        home.spawn(renew_and_close(Arc::clone(&pins)));
    }
    renew_and_close(pins).await;
}

async fn renew_and_close(pins: Arc<Pins>) {
    tokio::select! {
        _ = pins.ended() => {}
        loss = pins.renew_until_lost() => pins.end(loss),
    }
    // Close the snapshot even if it was lost, since other nodes may still hold their pins.
    let _or_it_expires = pins.close().await;
}

/// The application's handle to a snapshot. Dropping it closes the snapshot.
#[derive(Debug)]
struct SnapshotHandle(Arc<Pins>);

impl View for SnapshotHandle {
    fn read(&self, operation: Operation, deadline: Instant) -> BoxFuture<'_, Result<Answer>> {
        Box::pin(async move {
            let mut read = std::pin::pin!(self.0.read(&operation, deadline));
            loop {
                tokio::select! {
                    biased;
                    loss = self.0.ended() => return Err(lost(loss)),
                    answer = &mut read => return answer,
                    () = sleep(FAST_RENEWAL_PERIOD) => self.0.renew_early.notify_one(),
                }
            }
        })
    }

    fn close(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(self.0.close())
    }
}

impl Drop for SnapshotHandle {
    fn drop(&mut self) {
        self.0.end(Loss::Closed);
    }
}

#[derive(Debug)]
struct Pins {
    cluster: Arc<Cluster>,
    table: SnapshotTable,
    /// The first recorded reason why the snapshot was closed or lost, or `None` while it is open.
    loss: watch::Sender<Option<Loss>>,
    /// Notified to request an early renewal of the snapshot.
    renew_early: Notify,
    closed: OnceCell<Result<()>>,
}

impl Pins {
    async fn read(&self, operation: &Operation, deadline: Instant) -> Result<Answer> {
        let id = self.table.id;
        let (position, request) = match operation {
            Operation::Get { key, .. } => (ring::position(key.as_bytes()), snapshot_get_to_wire(id, key)),
            Operation::Page { request, .. } => (request.arc.first, snapshot_page_to_wire(id, request)),
            _ => return Err(Error::not_applied(ErrorKind::Invalid, "a snapshot can only be read")),
        };
        let part = self.table.part_at(position).ok_or_else(out_of_range_error)?;

        let result = self.cluster.call_node(part.node, part.shard, request, deadline).await?;
        if !matches!(result, Some(v1::result::Result::Snapshot(_))) {
            return convert::answer(operation, result).map_err(not_applied);
        }
        let Ok(SnapshotAnswer::Lost(mut loss)) = convert::snapshot(result) else {
            return Err(not_applied(convert::mismatch()));
        };

        // A node drops its pin when the snapshot is lost elsewhere, so ask the coordinator for the actual reason.
        if loss == Loss::Unknown {
            let deadline = deadline.min(Instant::now() + COORDINATOR_TIMEOUT);
            if let Ok(SnapshotAnswer::Lost(reason)) = self.ask_coordinator(snapshot_renew_to_wire(id), deadline).await {
                loss = reason;
            }
        }
        self.end(loss);
        Err(lost(self.ended().await))
    }

    async fn renew_until_lost(&self) -> Loss {
        let mut renewed = Instant::now();
        loop {
            sleep(FAST_RENEWAL_PERIOD).await;
            let _or_it_is_due =
                timeout(RENEWAL_PERIOD.saturating_sub(renewed.elapsed()), self.renew_early.notified()).await;

            match self
                .ask_coordinator(snapshot_renew_to_wire(self.table.id), Instant::now() + COORDINATOR_TIMEOUT)
                .await
            {
                Ok(SnapshotAnswer::Table(_)) => renewed = Instant::now(),
                Ok(SnapshotAnswer::Lost(loss)) => return loss,
                _ if renewed.elapsed() < Duration::from_micros(IDLE_MICROS_MAX) => {}
                Err(error) if error.kind() == ErrorKind::Denied => return Loss::Idle,
                _ => return Loss::Silence,
            }
        }
    }

    async fn close(&self) -> Result<()> {
        self.end(Loss::Closed);
        let request = snapshot_close_to_wire(self.table.id);
        let send_close = async { self.ask_coordinator(request, Instant::now() + COORDINATOR_TIMEOUT).await.map(drop) };
        self.closed.get_or_init(|| send_close).await.clone()
    }

    async fn ask_coordinator(&self, request: v1::op::Operation, deadline: Instant) -> Result<SnapshotAnswer> {
        let result = self.cluster.call_node(self.table.id.cut.coordinator, META_SHARD, request, deadline).await?;
        convert::snapshot(result).map_err(not_applied)
    }

    fn end(&self, loss: Loss) {
        self.loss.send_modify(|first| *first = first.or(Some(loss)));
    }

    async fn ended(&self) -> Loss {
        let mut changes = self.loss.subscribe();
        let loss = changes.wait_for(Option::is_some).await.ok().and_then(|loss| *loss);
        loss.expect("the wait ends only with a loss, since `self` has the sender")
    }
}

fn not_applied(error: CoreError) -> Error {
    Error::from(error).with_outcome(Outcome::NotApplied)
}
