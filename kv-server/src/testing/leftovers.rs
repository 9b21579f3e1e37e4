//! Reads the membership of an earlier test cluster from its data directory.

use std::{fs, path::Path};

use kv_core::{
    bootstrap::StoredIdentity,
    identity::load_map,
    shard_map::{ShardMap, Standing},
    types::NodeId,
};

use crate::disk::RealFiles;

/// Scans the node directories in `data` to find which nodes joined an earlier cluster and which were removed from it.
pub(super) fn read_previous_members(data: &Path) -> PreviousMembers {
    let mut left = PreviousMembers::default();
    let mut newest: Option<ShardMap> = None;
    for entry in fs::read_dir(data).into_iter().flatten().flatten() {
        let mut files = RealFiles::at(entry.path());
        let Ok(Some(identity)) = StoredIdentity::load(&mut files) else { continue };
        let record = match &identity {
            StoredIdentity::InitialMember(file) => file.record.as_ref(),
            StoredIdentity::Joiner(file) => file.admittance.as_ref().map(|admittance| &admittance.record),
        };
        let Some(record) = record else { continue };

        if let Ok(Some(map)) = load_map(&mut files, record.cluster_id())
            && newest.as_ref().is_none_or(|newest| newest.version < map.version)
        {
            newest = Some(map);
        }
        if let (StoredIdentity::Joiner(_), Some(node)) = (&identity, identity.node()) {
            left.joined.push((node, entry.path()));
        }
    }

    let is_removed = |node: NodeId| newest.as_ref().is_some_and(|map| map.members.standing(node) == Standing::Removed);
    left.joined.retain(|(node, _)| !is_removed(*node));
    let member_states = newest.iter().flat_map(|map| map.members.standings.keys().copied());
    left.removed = member_states.filter(|node| is_removed(*node)).collect();
    left
}

/// The membership changes of an earlier test cluster: the nodes that joined after bootstrap, with their data
/// directories, and the nodes that were removed.
#[derive(Default)]
pub(super) struct PreviousMembers {
    pub(super) joined: Vec<(NodeId, std::path::PathBuf)>,
    pub(super) removed: Vec<NodeId>,
}
