//! The record of the cluster's [`Policy`](crate::model::policy::Policy).

use super::{Changes, ClusterState, KIND_POLICY, key};
use crate::model::{command::NotChanged, policy::PolicyChange};

impl ClusterState {
    pub(super) fn change_policy(&mut self, change: &PolicyChange, changes: &mut Changes) -> Result<(), NotChanged> {
        let next = self.policy.after(change).ok_or(NotChanged::TooManyInvited)?;
        if next != self.policy {
            changes.push((key(KIND_POLICY, 0), Some(next.encode())));
            self.policy = next;
        }
        Ok(())
    }
}
