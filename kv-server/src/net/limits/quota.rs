//! A node-wide limit that one user may exhaust without locking out the others.
//!
//! Up to the limit, users are served in order of arrival, so a node with a single user offers it the whole limit.
//! Beyond the limit lies a reserve, of which a user may only take as much as it leaves for the next one, counting all
//! that it already holds. A user who has filled the limit therefore gets none of the reserve.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use kv_core::types::UserId;

use crate::support::locks::lock;

/// A limit on something that users hold, with a reserve for the users who hold little.
pub(crate) struct Quota {
    pub(crate) max: usize,
    reserve: usize,
    /// The amount that each user holds. Users who hold nothing have no entry.
    held: Mutex<BTreeMap<UserId, usize>>,
}

/// An amount of a [`Quota`] that a user holds until this value is dropped.
pub(crate) struct QuotaPermit {
    quota: Arc<Quota>,
    user: UserId,
    amount: usize,
}

impl Quota {
    pub(crate) fn new(max: usize, reserve: usize) -> Arc<Self> {
        Arc::new(Self { max, reserve, held: Mutex::default() })
    }

    /// Takes `amount` for `user`, or returns `None` if neither the limit nor the reserve allows that.
    pub(crate) fn take(self: &Arc<Self>, user: UserId, amount: usize) -> Option<QuotaPermit> {
        let mut held = lock(&self.held);
        let total = held.values().sum::<usize>() + amount;
        let own = held.get(&user).unwrap_or(&0) + amount;
        (total <= self.max || total + own <= self.max + self.reserve).then(|| {
            held.insert(user, own);
            QuotaPermit { quota: Arc::clone(self), user, amount }
        })
    }
}

impl Drop for QuotaPermit {
    fn drop(&mut self) {
        let mut held = lock(&self.quota.held);
        if let Some(own) = held.remove(&self.user).filter(|own| *own > self.amount) {
            held.insert(self.user, own - self.amount);
        }
    }
}
