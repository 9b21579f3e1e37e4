//! Drives a backup's [cuts](kv_core::backup) over the network. A cut is a set of log positions, one per shard, that
//! together form the backup's point in time.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::Mutex,
    time::{Duration, SystemTime},
};

use futures_util::future::join;
use kv_core::{
    backup::{BackupStep, Call, Cut, CutId, ShardCut},
    error::Error as CoreError,
    types::{NodeId, ShardId},
};
use tokio::time::Instant;

use super::{
    CLEAN_UP_WAIT,
    error::Result,
    round::{CopyTime, Round, Rounds, STRAGGLER_WAIT},
};
use crate::{admin::backup_calls::Nodes, model::poison::lock};

/// Limits how often a backup may extend its retry timeout. A failed attempt to checkpoint the cluster restarts the
/// timeout if the attempt got as far as pausing writes. The limit keeps a failing backup from pausing writes over and
/// over.
const HELD_ATTEMPTS_MAX: usize = 8;

/// A completed backup cut: a consistent checkpoint of every shard. The nodes retain its files for one minute.
pub(super) struct CompletedCut {
    pub(super) id: CutId,
    /// The time range that contains the backup's point in time. Every shard's checkpoint position was fixed within this
    /// range.
    pub(super) span: Range<SystemTime>,
    pub(super) parts: BTreeMap<ShardId, ShardCut>,
}

/// Has the nodes take a consistent checkpoint of all shards (a *cut*) for one backup, and releases that checkpoint
/// afterwards.
#[derive(Default)]
pub(super) struct CutDriver {
    /// The id of this backup's latest attempt to checkpoint all shards, and the requests that make the nodes release
    /// those checkpoints.
    releases: Mutex<Option<(CutId, Vec<Call>)>>,
    /// Nodes that failed to respond in time during the backup's latest attempt to checkpoint the cluster.
    stragglers: Mutex<BTreeSet<NodeId>>,
    longest_hold: Mutex<Duration>,
}

impl CutDriver {
    /// Creates a backup cut: a consistent checkpoint of all shards. Failed attempts are retried until the client's
    /// retry timeout expires.
    pub(super) async fn make(&self, nodes: &Nodes, copy_time: CopyTime<'_>) -> Result<CompletedCut> {
        let timeout_micros = nodes.patience.as_micros() as u64;
        let mut cut = nodes.with_map(|map| Some(Cut::new(map.map(), timeout_micros)))?;
        let mut retries = None;
        let mut held_attempts = 0;
        loop {
            let id = CutId(fastrand::u64(..));
            let error = match self.attempt(Rounds::new(nodes, id, copy_time), id, &mut cut).await {
                Ok(made) => return Ok(made),
                Err(error) => error,
            };
            self.release(nodes).await;

            // The retry timeout starts at the first failure, because a single attempt can take much longer than the
            // timeout.
            let has_held = cut.held_micros() > 0;
            held_attempts += usize::from(has_held);
            if cut.may_hold_longer() || (has_held && held_attempts <= HELD_ATTEMPTS_MAX) {
                retries = None;
            }
            retries.get_or_insert_with(|| nodes.retries()).after(error).await?;
            cut = nodes.with_map(|map| Some(cut.next_attempt(map.map())))?;
        }
    }

    async fn attempt(
        &self,
        mut rounds: Rounds<'_>,
        id: CutId,
        cut: &mut Cut,
    ) -> std::result::Result<CompletedCut, CoreError> {
        *lock(&self.releases) = Some((id, cut.releases()));
        let mut span = SystemTime::now()..SystemTime::now();
        loop {
            if let Some(parts) = cut.complete() {
                return Ok(CompletedCut { id, span, parts: parts.clone() });
            }

            let calls = cut.calls();
            let step = calls.first().map(|call| call.step);
            if matches!(step, Some(BackupStep::Hold { .. })) {
                span.start = SystemTime::now();
            }
            let began = Instant::now();
            let Round { results, stragglers } = rounds.run(&calls, Duration::from_micros(cut.wait_micros())).await;
            if step == Some(BackupStep::Prove) {
                span.end = SystemTime::now().max(span.start);
            }

            lock(&self.stragglers).extend(stragglers);
            let advanced = cut.advance(results, began.elapsed().as_micros() as u64);

            let mut longest_hold = lock(&self.longest_hold);
            *longest_hold = Duration::from_micros(cut.held_micros()).max(*longest_hold);
            advanced?;
        }
    }

    /// Asks the nodes to release everything that they retain for this backup's latest attempt to checkpoint all shards.
    pub(super) async fn release(&self, nodes: &Nodes) {
        let Some((id, calls)) = lock(&self.releases).take() else { return };
        let stragglers = std::mem::take(&mut *lock(&self.stragglers));
        let (straggler_calls, others) = calls.into_iter().partition(|call| stragglers.contains(&call.node));
        join(nodes.run(id, straggler_calls, STRAGGLER_WAIT), nodes.run(id, others, CLEAN_UP_WAIT)).await;
    }

    /// Returns the longest time for which this backup paused writes, across all its attempts to checkpoint the cluster.
    pub(super) fn longest_hold(&self) -> Duration {
        *lock(&self.longest_hold)
    }
}
