//! The user table that this node enforces, and its copy in the data directory.
//!
//! Invariant: the node acknowledges a version of the table only after it enforces that version and has fsynced it.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use kv_core::{
    disk::DiskError,
    types::UserId,
    users::{Limits, Users, store_users},
};
use tokio::{sync::watch, time::sleep};

use crate::{
    net::limits::user_limits::UserRateLimiter,
    shared::{identity::NodeIdentity, small_files::SmallFiles},
    support::{locks::lock, stop::StopSignal},
};

/// Delay before retrying to store the user table when the disk is full.
const DISK_FULL_RETRY_DELAY: Duration = Duration::from_secs(1);

/// This node's copy of the user table, with the per-user rate limiters.
pub(crate) struct KnownUsers {
    /// The user table being enforced, or `None` while authentication is disabled.
    enforced: watch::Sender<Option<Arc<Users>>>,
    to_store: watch::Sender<Option<Arc<Users>>>,
    /// The version of the user table that is stored on disk.
    stored: watch::Sender<u64>,
    /// The rate limiter of each user that has limits configured.
    rate_limiters: Mutex<BTreeMap<UserId, Arc<UserRateLimiter>>>,
    files: SmallFiles,
}

impl KnownUsers {
    pub(super) fn new(files: SmallFiles) -> Self {
        let (enforced, to_store, stored, rate_limiters) = Default::default();
        Self { enforced, to_store, stored, rate_limiters, files }
    }

    pub(crate) fn table(&self) -> Option<Arc<Users>> {
        self.enforced.borrow().clone()
    }

    pub(crate) fn is_auth_enabled(&self) -> bool {
        self.enforced.borrow().is_some()
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Option<Arc<Users>>> {
        self.enforced.subscribe()
    }

    pub(crate) fn rate_limiter(&self, user: UserId) -> Option<Arc<UserRateLimiter>> {
        lock(&self.rate_limiters).get(&user).cloned()
    }

    /// Schedules a user table to be written to disk in the background.
    pub(crate) fn store(&self, users: Arc<Users>) {
        self.to_store.send_replace(Some(users));
    }

    /// Waits until the user table on disk has at least the given version.
    pub(crate) async fn until_stored(&self, version: u64) {
        let mut versions = self.stored.subscribe();
        // The sender lives as long as `self`, so this only returns once the condition holds.
        let _closed = versions.wait_for(|stored| *stored >= version).await;
    }

    /// Starts enforcing the given user table. Users whose limits are unchanged keep their rate limiter state.
    pub(super) fn enforce(&self, users: Arc<Users>) {
        let mut rate_limiters = lock(&self.rate_limiters);
        let mut before = std::mem::take(&mut *rate_limiters);
        for user in users.iter().filter(|user| user.limits != Limits::default()) {
            let existing = before.remove(&user.id).filter(|limiter| limiter.limits == user.limits);
            rate_limiters.insert(user.id, existing.unwrap_or_else(|| Arc::new(UserRateLimiter::new(user.limits))));
        }
        match users.version() {
            0 => tracing::warn!(
                "the file `users` is corrupt; the node rejects all users until it has the user table again"
            ),
            version => tracing::info!(version, users = users.iter().count(), "applied a user table"),
        }
        self.enforced.send_replace(Some(users));
    }

    /// Writes and fsyncs a user table that is already being enforced. Returns `false` if it could not be stored, for
    /// example because the disk is full.
    pub(crate) async fn store_now(&self, users: Arc<Users>) -> Result<bool, DiskError> {
        let version = users.version();
        let is_stored = self.files.write(move |files| store_users(files, &users)).await?;
        if is_stored {
            self.stored.send_replace(version);
        }
        Ok(is_stored)
    }

    /// Writes each new user table to disk, retrying while the disk is full. Runs for the lifetime of the node.
    pub(crate) async fn persist_changes(&self, identity: &NodeIdentity, stop: &StopSignal) {
        identity.until_bootstrapped().await;
        let mut tables = self.to_store.subscribe();
        loop {
            let newest = tables.borrow_and_update().clone().filter(|users| users.version() > *self.stored.borrow());
            match newest {
                Some(users) => match self.store_now(users).await {
                    Ok(true) => {}
                    Ok(false) => sleep(DISK_FULL_RETRY_DELAY).await,
                    Err(error) => return stop.fail_with(error.into()),
                },
                None => drop(tables.changed().await),
            }
        }
    }
}
