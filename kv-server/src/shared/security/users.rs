//! The table of users by which this node decides, and its copy in the data directory.
//!
//! Invariant: the node confirms a version only after it enforces it and has synced it.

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
    net::limits::user_limits::{NodeClock, UserRateLimiter},
    shared::{identity::NodeIdentity, small_files::SmallFiles},
    support::{locks::lock, stop::StopSignal},
};

/// Pause until the next attempt if the disk has no room.
const DISK_FULL_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The users, as far as this node knows them.
pub(crate) struct KnownUsers {
    /// `None` while authentication is off.
    enforced: watch::Sender<Option<Arc<Users>>>,
    to_store: watch::Sender<Option<Arc<Users>>>,
    /// The version on the disk.
    stored: watch::Sender<u64>,
    /// Only users with limits have one.
    meters: Mutex<BTreeMap<UserId, Arc<UserRateLimiter>>>,
    files: SmallFiles,
}

impl KnownUsers {
    pub(super) fn new(files: SmallFiles) -> Self {
        let (enforced, to_store, stored, meters) = Default::default();
        Self { enforced, to_store, stored, meters, files }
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

    pub(crate) fn meter(&self, user: UserId) -> Option<Arc<UserRateLimiter>> {
        lock(&self.meters).get(&user).cloned()
    }

    /// Has a table stored in the background.
    pub(crate) fn store(&self, users: Arc<Users>) {
        self.to_store.send_replace(Some(users));
    }

    /// Waits until this version or a newer one is stored.
    pub(crate) async fn until_stored(&self, version: u64) {
        let mut versions = self.stored.subscribe();
        // The sender lives as long as `self`, so the wait ends only when the condition holds.
        let _closed = versions.wait_for(|stored| *stored >= version).await;
    }

    /// Decides by this table from now on. A user whose limits stay keeps its meter.
    pub(super) fn enforce(&self, users: Arc<Users>) {
        let mut meters = lock(&self.meters);
        let mut before = std::mem::take(&mut *meters);
        for user in users.iter().filter(|user| user.limits != Limits::default()) {
            let kept = before.remove(&user.id).filter(|meter| meter.limits == user.limits);
            meters.insert(user.id, kept.unwrap_or_else(|| Arc::new(UserRateLimiter::new(user.limits, NodeClock))));
        }
        match users.version() {
            0 => tracing::warn!("the file `users` is damaged; the node admits nobody until it has the users again"),
            version => tracing::info!(version, users = users.iter().count(), "the node decides by this table of users"),
        }
        self.enforced.send_replace(Some(users));
    }

    /// Syncs a table that is enforced. False if the disk has no room.
    pub(crate) async fn store_now(&self, users: Arc<Users>) -> Result<bool, DiskError> {
        let version = users.version();
        let is_stored = self.files.write(move |files| store_users(files, &users)).await?;
        if is_stored {
            self.stored.send_replace(version);
        }
        Ok(is_stored)
    }

    /// Stores each new table for as long as the node runs.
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
