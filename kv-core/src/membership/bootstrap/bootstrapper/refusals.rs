//! Checks and error messages for a node that can't take part in a bootstrap. Each message tells the operator what to
//! do.

use super::BootstrapParams;
use crate::{
    membership::bootstrap::{BootstrapRefusal, WEIGHT_MAX, lost_directory_advice},
    model::{
        error::Error,
        shard_map::ADDRESS_BYTES_MAX,
        types::{ClusterId, NodeId},
    },
};

pub(super) fn check(start: &BootstrapParams) -> Result<(), Error> {
    let node = start.node;
    let settings = &start.settings;
    settings.check()?;
    if !settings.members.contains_key(&node) {
        return Err(Error::invalid(format!("node {node} is not among the members; add it, or correct its id")));
    }
    if start.weight == 0 || start.weight > WEIGHT_MAX {
        return Err(Error::invalid(format!("the weight is {}; it must be 1 to {WEIGHT_MAX}", start.weight)));
    }
    if start.zone.len() > ADDRESS_BYTES_MAX {
        return Err(Error::invalid(format!("the zone's name is longer than {ADDRESS_BYTES_MAX} bytes")));
    }

    let Some(file) = &start.on_disk else { return Ok(()) };
    if file.node != node {
        return Err(Error::invalid(format!(
            "the data directory belongs to node {}, not to node {node}; correct the id or the directory",
            file.node
        )));
    }

    let Some(record) = &file.record else {
        // If the node is bound to another member, that member's record may list it. It must not take part in a second
        // bootstrap with the same incarnation.
        let is_lowest = settings.members.keys().next() == Some(&node);
        if is_lowest && file.lowest.is_some_and(|lowest| lowest != file.incarnation) {
            return Err(Error::invalid(format!(
                "the data directory took part in the bootstrap of a cluster in which a member other than node {node} \
                 had the lowest id; start the node with that cluster's members, or with an empty directory"
            )));
        }
        return Ok(());
    };

    if record.configuration_digest() != settings.digest() {
        let ids: Vec<_> = record.members.iter().map(|member| member.node.to_string()).collect();
        return Err(Error::invalid(format!(
            "cluster {} was bootstrapped with members {}, {} shards, replication {} and durability {:?}; start the \
             node with the same settings, or with the directory of the cluster that you mean",
            record.cluster_id(),
            ids.join(", "),
            record.shards,
            record.replication,
            record.durability,
        )));
    }
    Ok(())
}

pub(super) fn existing_cluster_message(own: NodeId, cluster: ClusterId) -> String {
    format!(
        "members of cluster {cluster} call node {own}, but its data directory is empty: the disk was wiped or replaced, \
         or is not mounted. Start the node with its old directory as --data. {}. To create a new cluster at this \
         address, stop the old one's nodes first",
        lost_directory_advice(own)
    )
}

pub(super) fn refusal_message(own: NodeId, from: NodeId, reason: BootstrapRefusal) -> String {
    match reason {
        BootstrapRefusal::Wiped { .. } => format!(
            "the cluster knows node {own} with another data directory (says node {from}): the disk was wiped or \
             replaced. Put that very directory back, after moving this one away. {}",
            lost_directory_advice(own)
        ),
        BootstrapRefusal::NotNamed { cluster } => format!(
            "node {from} belongs to cluster {cluster}, which was bootstrapped without node {own}; correct the \
             addresses of the members"
        ),
        BootstrapRefusal::OtherConfiguration { cluster } => format!(
            "node {from} belongs to cluster {cluster}, which was bootstrapped with different settings than node \
             {own} was started with: member ids, shards, replication, durability; start the node with the cluster's \
             settings"
        ),
    }
}
