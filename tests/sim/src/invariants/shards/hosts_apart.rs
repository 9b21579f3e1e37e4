//! No shard loses more than one vote when a host fails (specific to kv). Each half of a joint configuration is checked
//! separately, and learners are ignored.

use std::collections::BTreeSet;

use kv_core::{configuration::Configuration, types::NodeId};

/// The property name that failure reports use when two voters of a shard share a host.
pub const NAME: &str = "a host has one vote of a shard";

/// Checks that the voters of a committed Raft configuration are on distinct hosts. `host_of` returns the host that a
/// node actually runs on, regardless of what the shard map says.
///
/// # Errors
/// Fails if two voters share a host. The two halves of a joint configuration are checked separately.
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
