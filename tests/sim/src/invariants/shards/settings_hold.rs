//! In quiet, the cluster's settings hold (ours): all nodes have the same, and each shard has the number of replicas that is
//! set, if there are enough nodes.

use kv_core::cluster_settings::{ClusterSettings, Setting};

/// The name of the property.
pub const NAME: &str = "in quiet, the cluster's settings hold";

/// Checks the settings of the running nodes, and the shards' numbers of replicas. So many nodes can take replicas.
///
/// # Errors
/// If a node lags, or a shard has too many or too few.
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
