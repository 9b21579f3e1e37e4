//! The cluster policy: the upgrade hold on the cluster's feature level, permanent invitations, and settings.

use std::sync::Arc;

use futures_util::future::join_all;
use kv_client::transport::host_of;
use kv_core::{cluster_settings::Setting, error::Error, policy::PolicyChange, types::META_SHARD};
use kv_proto::v1::{self, change_policy_request::Change};

use super::{member_status::poll_node, membership, settings};
use crate::{shared::Shared, support::clock};

/// Describes a policy change for the audit log. Returns `None` if the request only reads the policy.
pub(crate) fn describe(shared: &Shared, request: &v1::ChangePolicyRequest) -> Result<Option<String>, Error> {
    Ok(match membership::policy_change(request)? {
        PolicyChange::Read => None,
        PolicyChange::HoldLevel(true) => Some("hold the level".to_owned()),
        PolicyChange::HoldLevel(false) => Some("finish the upgrade".to_owned()),
        PolicyChange::Invite(pattern) => Some(format!("invite {pattern:?} for good")),
        PolicyChange::Withdraw(pattern) => Some(format!("withdraw the invitation of {pattern:?}")),
        PolicyChange::Set(setting, None) => Some(format!("unset {}", setting.name())),
        PolicyChange::Set(setting, Some(value)) => Some(format!(
            "set {} to {}",
            setting.name(),
            settings::format_value(setting, value, shared.view.known_map()?.map())
        )),
    })
}

/// Rejects a replication factor or leader zone that the cluster's current nodes can't satisfy.
pub(crate) async fn check(shared: &Arc<Shared>, request: &v1::ChangePolicyRequest) -> Result<(), Error> {
    match (membership::policy_change(request)?, &request.change) {
        (PolicyChange::Set(Setting::Replication, Some(wanted)), _) => check_replication(shared, wanted).await,
        (
            PolicyChange::Set(Setting::LeaderZone, _),
            Some(Change::Setting(v1::SettingChange { value: Some(zone), .. })),
        ) => settings::check_zone(zone, shared.view.known_map()?.map()),
        _ => Ok(()),
    }
}

/// Rejects a replication factor greater than the number of nodes that can hold replicas, or one that would delete
/// replicas while any is known to be damaged. The planner doesn't know which are damaged, and might keep only those.
async fn check_replication(shared: &Arc<Shared>, wanted: u64) -> Result<(), Error> {
    let map = shared.view.known_map()?;
    let nodes = map.map().nodes.iter().filter(|node| map.map().members.standing(node.node).takes_replicas()).count();
    if wanted > nodes as u64 {
        return Err(Error::invalid(format!(
            "{wanted} replicas need as many active nodes, and the cluster has {nodes}; add nodes first"
        )));
    }
    if map.map().shards.iter().all(|row| row.shard == META_SHARD || row.replicas.len() as u64 <= wanted) {
        return Ok(());
    }

    let is_damaged = |status: &v1::StatusResponse| {
        status.shards.iter().any(|replica| !replica.trouble.is_empty())
            || status.vitals.as_ref().is_some_and(|vitals| vitals.lacks_files)
    };
    let polls = map.map().nodes.iter().map(|node| async move { poll_node(shared, node, &mut None).await });
    match join_all(polls).await.iter().find(|(_, answer)| answer.as_ref().is_ok_and(|(status, _)| is_damaged(status))) {
        Some((node, _)) => Err(Error::invalid(format!(
            "node {node} has a damaged replica, so lowering `replication` could delete the healthy ones; \
             repair it as `kv doctor` advises, or remove the node, and then try again"
        ))),
        None => Ok(()),
    }
}

/// Executes an administrator's request to read or change the cluster policy.
///
/// # Errors
/// Fails if the request is rejected or may not have been applied.
pub(crate) async fn change(
    shared: &Arc<Shared>,
    request: v1::ChangePolicyRequest,
) -> Result<v1::ChangePolicyResponse, Error> {
    match request.change {
        Some(Change::Invite(_)) if shared.security.tls.is_none() => {
            Err(Error::invalid("a cluster without TLS needs no invitation"))
        }
        _ => membership::apply_to_policy(shared, request).await,
    }
}

/// Refreshes this node's list of the hosts that are permanently invited to join the cluster, if the list may be needed
/// to decide on `request`. The list is read from the meta shard's leader every time, so that a host can't join after
/// its invitation was withdrawn.
///
/// # Errors
/// Fails if the meta shard doesn't respond. The join could not succeed in that case anyway.
pub(crate) async fn read_invitations(shared: &Arc<Shared>, request: &v1::JoinRequest) -> Result<(), Error> {
    let invitations = &shared.security.invitations;
    if shared.security.tls.is_some()
        && !request.forwarded
        && !invitations.has(host_of(&request.peer_address), clock::now())
    {
        invitations.set_standing(change(shared, v1::ChangePolicyRequest::default()).await?.invited);
    }
    Ok(())
}
