//! Revoked permissions stay revoked (specific to kv). Once a node has confirmed a version of the user table, it never
//! enforces an older version, even after a crash. All nodes have the same table for a given version. A revoked
//! administrator can't change anything.

use std::{collections::BTreeMap, sync::Arc};

use kv_core::users::Users;

/// The property name that failure reports use when a node enforces outdated permissions.
pub const NAME: &str = "no node decides by rights of before";

/// Checks that no node enforces an outdated user table, and that all nodes agree on the contents of each version.
#[derive(Debug, Default)]
pub struct PermissionChecker {
    tables: BTreeMap<u64, Arc<Users>>,
    confirmed: BTreeMap<usize, u64>,
}

impl PermissionChecker {
    /// Records that a node has stored this version of the user table, after which it must never enforce an older
    /// version.
    pub fn confirmed(&mut self, node: usize, version: u64) {
        let confirmed = self.confirmed.entry(node).or_default();
        *confirmed = version.max(*confirmed);
    }

    /// Records that a node's disk was replaced by an empty one or an older copy. The node may then enforce an older
    /// user table than the one that it had stored before.
    pub fn disk_replaced(&mut self, node: usize) {
        self.confirmed.remove(&node);
    }

    /// Returns the newest version of the user table that the node has confirmed storing, or 0 if there is none.
    #[must_use]
    pub fn version_of(&self, node: usize) -> u64 {
        self.confirmed.get(&node).copied().unwrap_or(0)
    }

    /// Returns the newest version of the user table that any node has enforced, or 0 if there is none.
    #[must_use]
    pub fn newest(&self) -> u64 {
        self.tables.last_key_value().map_or(0, |(version, _)| *version)
    }

    /// Records that a node now enforces the permissions in the given user table, or no permissions if `users` is
    /// `None`.
    ///
    /// # Errors
    /// Fails if the node already confirmed storing a newer version, or if another node has a different table with the
    /// same version.
    pub fn record_enforced(&mut self, node: usize, users: Option<&Arc<Users>>) -> Result<(), String> {
        let version = users.map_or(0, |users| users.version());
        let confirmed = self.version_of(node);
        if version < confirmed {
            return Err(format!("node {} decides by version {version}, and has confirmed {confirmed}", node + 1));
        }
        if users.is_some_and(|users| self.tables.entry(version).or_insert_with(|| Arc::clone(users)) != users) {
            return Err(format!("node {} has another table of version {version} than others", node + 1));
        }
        Ok(())
    }

    /// Records that the cluster was recovered from the disks of the surviving nodes in `left`. Each survivor must then
    /// reach the newest version of the user table that any survivor had stored.
    pub fn recovered(&mut self, left: &[usize]) {
        let kept = left.iter().map(|node| self.version_of(*node)).max().unwrap_or(0);
        self.tables.retain(|version, _| *version <= kept);
        self.confirmed = left.iter().map(|node| (*node, kept)).collect();
    }
}

#[cfg(test)]
mod tests {
    use kv_core::{
        types::UserId,
        users::{Rights, TokenHash, User, UserChange},
    };

    use super::*;

    #[test]
    fn an_outdated_missing_or_conflicting_user_table_is_rejected() {
        let with = |users: &Users, name| {
            let user = User::new(UserId(1), name, Rights::all(), TokenHash([0; 32]));
            Arc::new(users.after(&UserChange::NewAdministrator(user), 0).unwrap())
        };
        let mut checker = PermissionChecker::default();
        let first = with(&Users::default(), "a");
        checker.record_enforced(0, Some(&with(&first, "b"))).unwrap();
        checker.confirmed(0, 2);
        checker.record_enforced(1, Some(&first)).unwrap();
        checker.record_enforced(0, Some(&first)).unwrap_err();
        checker.record_enforced(0, None).unwrap_err();
        checker.record_enforced(1, Some(&with(&first, "c"))).unwrap_err();
    }
}
