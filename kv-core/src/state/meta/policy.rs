//! Stores changes to the cluster's [`Policy`](crate::model::policy::Policy).

use super::{Changes, ClusterState, KIND_POLICY, key};
use crate::model::{cluster_settings::Setting, command::NoChangeReason, policy::PolicyChange};

impl ClusterState {
    pub(super) fn change_policy(&mut self, change: &PolicyChange, changes: &mut Changes) -> Result<(), NoChangeReason> {
        let next = self.policy.after(change).ok_or(NoChangeReason::TooManyInvited)?;
        if next != self.policy {
            changes.push((key(KIND_POLICY, 0), Some(next.encode())));
            self.policy = next;
        }

        // Do this even if the value is unchanged, because that is how an operator clears the per-shard choices.
        if matches!(change, PolicyChange::Set(Setting::LeaderZone | Setting::Leaders, _)) {
            self.unmark_all_chosen(changes);
        }
        Ok(())
    }
}
