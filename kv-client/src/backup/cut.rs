//! Drives the [cuts](kv_core::backup) of one backup over the network.

use std::{
    collections::BTreeMap,
    sync::Mutex,
    time::{Duration, SystemTime},
};

use kv_client::admin::backup_calls::{Nodes, lock};
use kv_core::{
    backup::{Call, Cut, CutId, ShardCut},
    error::Error as CoreError,
    types::ShardId,
};
use tokio::time::Instant;

use super::{CLEAN_UP_WAIT, error::Result};

/// The patience begins anew after so many attempts that came as far as the hold. Each has held writes up.
const HELD_ATTEMPTS_MAX: usize = 8;

/// A complete cut. The nodes keep its files for a minute.
pub(super) struct Made {
    pub(super) id: CutId,
    pub(super) began: SystemTime,
    pub(super) parts: BTreeMap<ShardId, ShardCut>,
}

/// The cuts of one backup.
#[derive(Default)]
pub(super) struct Cuts {
    /// The steps that end the last cut.
    releases: Mutex<Option<(CutId, Vec<Call>)>>,
    longest_hold: Mutex<Duration>,
}

impl Cuts {
    /// Makes attempts until one is complete, or they have failed for the client's patience.
    pub(super) async fn make(&self, nodes: &Nodes) -> Result<Made> {
        let patience_micros = nodes.patience.as_micros() as u64;
        let mut cut = nodes.with_map(|map| Some(Cut::new(map.map(), patience_micros)))?;
        let mut retries = None;
        let mut held_attempts = 0;
        loop {
            let id = CutId(fastrand::u64(..));
            let began = SystemTime::now();
            let error = match self.attempt(nodes, id, &mut cut).await {
                Ok(parts) => return Ok(Made { id, began, parts }),
                Err(error) => error,
            };
            self.release(nodes).await;

            // The patience counts from the first failure, since one attempt may take far longer.
            let has_held = cut.held_micros() > 0;
            held_attempts += usize::from(has_held);
            if cut.may_hold_longer() || (has_held && held_attempts <= HELD_ATTEMPTS_MAX) {
                retries = None;
            }
            retries.get_or_insert_with(|| nodes.retries()).after(error).await?;
            cut = nodes.with_map(|map| Some(cut.again(map.map())))?;
        }
    }

    async fn attempt(
        &self,
        nodes: &Nodes,
        id: CutId,
        cut: &mut Cut,
    ) -> std::result::Result<BTreeMap<ShardId, ShardCut>, CoreError> {
        *lock(&self.releases) = Some((id, cut.releases()));
        loop {
            if let Some(parts) = cut.complete() {
                return Ok(parts.clone());
            }
            let began = Instant::now();
            let results = nodes.run(id, cut.calls(), Duration::from_micros(cut.wait_micros())).await;
            let advanced = cut.advance(results, began.elapsed().as_micros() as u64);

            let mut longest_hold = lock(&self.longest_hold);
            *longest_hold = Duration::from_micros(cut.held_micros()).max(*longest_hold);
            advanced?;
        }
    }

    /// Frees all that the nodes hold for the last cut.
    pub(super) async fn release(&self, nodes: &Nodes) {
        let Some((id, calls)) = lock(&self.releases).take() else { return };
        nodes.run(id, calls, CLEAN_UP_WAIT).await;
    }

    /// No cut has held writes back for longer.
    pub(super) fn longest_hold(&self) -> Duration {
        *lock(&self.longest_hold)
    }
}
