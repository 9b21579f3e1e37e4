//! In the quiet phase, the cluster settings are in effect (specific to kv): all nodes have the same settings, and each
//! shard has the configured number of replicas if there are enough nodes.

use kv_core::cluster_settings::{ClusterSettings, Setting};

/// The property name that failure reports use when the cluster settings are not in effect after faults stop.
pub const NAME: &str = "in quiet, the cluster's settings hold";

/// Checks that all running nodes have the same cluster settings (`known`), and that each shard's replica count
/// (`replicas`) matches the replication setting. `eligible_nodes` is the number of nodes that can host replicas.
///
/// # Errors
/// Fails if a node has outdated settings, or if a shard has the wrong number of replicas although there are enough
/// eligible nodes.
pub fn check(known: &[ClusterSettings], replicas: &[usize], eligible_nodes: usize) -> Result<(), String> {
    if known.iter().any(|settings| *settings != known[0]) {
        return Err(format!("the nodes go by {known:?}"));
    }
    let Some(set) = known.first().and_then(|settings| settings.get(Setting::Replication)) else { return Ok(()) };
    match eligible_nodes as u64 >= set && replicas.iter().any(|replicas| *replicas as u64 != set) {
        true => {
            Err(format!("replication is {set}, and the shards have {replicas:?} replicas on {eligible_nodes} nodes"))
        }
        false => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_lags_and_a_shard_of_another_size_are_refused() {
        let none = ClusterSettings::default();
        let mut three = ClusterSettings::default();
        three.set(Setting::Replication, Some(3));
        assert!(check(&[three, three], &[3, 3], 5).and(check(&[none], &[5], 5)).and(check(&[three], &[1], 2)).is_ok());
        check(&[three, none], &[3], 5).unwrap_err();
        check(&[three], &[3, 5], 5).unwrap_err();
        check(&[three], &[1], 3).unwrap_err();
    }
}
