//! Deletes a rotated token from the user table when its overlap ends.
//!
//! The table stores the end of the overlap as a wall clock time. If the token stayed in the table, correcting a fast
//! clock would make it valid again. Every node therefore asks the meta shard to delete the tokens that it considers
//! expired, so that a token which one node rejects is soon rejected by all, permanently.
//!
//! A node also measures the overlap on its monotonic clock, from when it first sees the old token. Setting the wall
//! clock back during the overlap thus doesn't extend it, unless all nodes restart.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use kv_core::{level::Level, users::UserStoreCommand};
use tokio::time::sleep;

use crate::{admin::membership, shared::Shared, support::clock};

/// Interval for checking whether an old token has expired, and for retrying a failed deletion.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Deletes old tokens as they expire, for as long as the node runs.
pub(crate) async fn delete_expired(shared: Arc<Shared>) {
    let mut tables = shared.security.users.subscribe();
    let mut deadlines = BTreeMap::new();
    loop {
        let users = tables.borrow_and_update().clone().unwrap_or_default();
        let seconds = shared.faults.time_of_day().as_secs();
        let now = clock::now();

        // A deadline only ever moves closer, whatever the wall clock does.
        let previous = std::mem::take(&mut deadlines);
        for (token, until) in users.iter().flat_map(|user| &user.former) {
            let deadline = now.plus_micros(until.saturating_sub(seconds).saturating_mul(1_000_000));
            deadlines.insert(*token, previous.get(token).map_or(deadline, |earlier| deadline.min(*earlier)));
        }

        let expired =
            Vec::from_iter(deadlines.iter().filter(|(_, deadline)| **deadline <= now).map(|(token, _)| *token));
        if !expired.is_empty() && membership::level(&shared) >= Level::TOKEN_DELETION {
            let command = UserStoreCommand::DeleteOldTokens(expired);
            let _or_retried = membership::apply_to_user_store(&shared, command, false, false).await;
        }

        if deadlines.is_empty() {
            // `changed` can't fail: the sender lives as long as `shared`.
            let _closed = tables.changed().await;
        } else {
            sleep(POLL_INTERVAL).await;
        }
    }
}
