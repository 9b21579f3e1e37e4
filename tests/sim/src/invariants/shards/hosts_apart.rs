//! No shard loses more than one vote with a host (ours). Each half of a joint configuration counts by itself, and learners
//! don't count.

use std::collections::BTreeSet;

use kv_core::{configuration::Configuration, types::NodeId};

/// The name of the property.
pub const NAME: &str = "a host has one vote of a shard";

/// Checks a committed configuration. `host_of` says where a node really runs, whatever the map says.
///
/// # Errors
/// If two voters of one half share a host.
pub fn check(configuration: &Configuration, host_of: impl Fn(NodeId) -> NodeId) -> Result<(), String> {
    for half in [&configuration.voters, &configuration.voters_outgoing] {
        let hosts: BTreeSet<_> = half.iter().map(|voter| host_of(configuration.nodes[voter])).collect();
        if hosts.len() < half.len() {
            return Err(format!("the voters {half:?} are on the hosts {hosts:?}, in {configuration:?}"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use kv_core::types::ReplicaId;

    use super::*;

    #[test]
    fn only_a_move_may_have_two_replicas_on_a_host() {
        let holds = |new: &[u64], old: &[u64]| {
            let [voters, voters_outgoing] = [new, old].map(|half| half.iter().copied().map(ReplicaId).collect());
            let nodes = (1..=4).map(|id| (ReplicaId(id), NodeId(id))).collect();
            check(&Configuration { voters, voters_outgoing, nodes, ..Configuration::default() }, |node| {
                NodeId(node.0 % 3)
            })
            .is_ok()
        };
        assert!(holds(&[1, 2, 3], &[]));
        assert!(holds(&[2, 3, 4], &[1, 2, 3]));
        assert!(!holds(&[1, 2, 4], &[]));
        assert!(!holds(&[1, 2, 3], &[1, 3, 4]));
    }
}
