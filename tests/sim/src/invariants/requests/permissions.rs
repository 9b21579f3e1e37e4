//! Rights that are taken away stay away (ours). A node that has confirmed a version of the users never decides by an older
//! one, also after a crash. All nodes decide by the same table at one version. A revoked administrator changes nothing.

use std::{collections::BTreeMap, sync::Arc};

use kv_core::users::Users;

/// The name of the property.
pub const NAME: &str = "no node decides by rights of before";

/// The judge.
#[derive(Debug, Default)]
pub struct PermissionChecker {
    tables: BTreeMap<u64, Arc<Users>>,
    confirmed: BTreeMap<usize, u64>,
}

impl PermissionChecker {
    /// A node has stored this version, and would confirm it.
    pub fn confirmed(&mut self, node: usize, version: u64) {
        let confirmed = self.confirmed.entry(node).or_default();
        *confirmed = version.max(*confirmed);
    }

    /// A node's disk is replaced by an empty one or an older copy. No node can remember through that.
    pub fn disk_replaced(&mut self, node: usize) {
        self.confirmed.remove(&node);
    }

    /// The newest version that a node has confirmed; 0 for none.
    #[must_use]
    pub fn version_of(&self, node: usize) -> u64 {
        self.confirmed.get(&node).copied().unwrap_or(0)
    }

    /// The newest version by which any node has decided; 0 for none.
    #[must_use]
    pub fn newest(&self) -> u64 {
        self.tables.last_key_value().map_or(0, |(version, _)| *version)
    }

    /// A node decides by this table from now on, or by none.
    ///
    /// # Errors
    /// If the node has confirmed a newer one, or another node has another table of this version.
    pub fn decides_by(&mut self, node: usize, users: Option<&Arc<Users>>) -> Result<(), String> {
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

    /// The cluster goes on from the disks of these nodes. Each of them must get all that any of them has confirmed.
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
    fn an_older_table_a_missing_one_and_a_second_one_of_a_version_are_refused() {
        let with = |users: &Users, name| {
            let user = User::new(UserId(1), name, Rights::all(), TokenHash([0; 32]));
            Arc::new(users.after(&UserChange::NewAdministrator(user), 0).unwrap())
        };
        let mut judge = PermissionChecker::default();
        let first = with(&Users::default(), "a");
        judge.decides_by(0, Some(&with(&first, "b"))).unwrap();
        judge.confirmed(0, 2);
        judge.decides_by(1, Some(&first)).unwrap();
        judge.decides_by(0, Some(&first)).unwrap_err();
        judge.decides_by(0, None).unwrap_err();
        judge.decides_by(1, Some(&with(&first, "c"))).unwrap_err();
    }
}
