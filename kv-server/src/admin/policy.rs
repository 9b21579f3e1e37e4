//! The cluster policy: the upgrade hold on the cluster's feature level, permanent invitations, and settings.

use std::sync::Arc;

use kv_client::transport::host_of;
use kv_core::{cluster_settings::Setting, error::Error, level::Level, policy::PolicyChange};
use kv_proto::v1::{self, change_policy_request::Change};

use super::{membership, settings};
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
pub(crate) fn check(shared: &Shared, request: &v1::ChangePolicyRequest) -> Result<(), Error> {
    match (membership::policy_change(request)?, &request.change) {
        (PolicyChange::Set(Setting::Replication, Some(wanted)), _) => check_replication(shared, wanted),
        (
            PolicyChange::Set(Setting::LeaderZone, _),
            Some(Change::Setting(v1::SettingChange { value: Some(zone), .. })),
        ) => settings::check_zone(zone, shared.view.known_map()?.map()),
        _ => Ok(()),
    }
}

/// Rejects a replication factor greater than the number of nodes that can hold replicas.
fn check_replication(shared: &Shared, wanted: u64) -> Result<(), Error> {
    let map = shared.view.known_map()?;
    let nodes = map.map().nodes.iter().filter(|node| map.map().members.standing(node.node).takes_replicas()).count();
    if wanted <= nodes as u64 {
        return Ok(());
    }
    Err(Error::invalid(format!(
        "{wanted} replicas need as many active nodes, and the cluster has {nodes}; add nodes first"
    )))
}

/// Executes an administrator's request to read or change the cluster policy.
///
/// # Errors
/// Fails if the request is rejected or may not have been applied.
pub(crate) async fn change(
    shared: &Arc<Shared>,
    request: v1::ChangePolicyRequest,
) -> Result<v1::ChangePolicyResponse, Error> {
    let level = shared.view.known_map()?.map().members.level;
    if request.change == Some(Change::HoldLevel(false)) {
        shared.peering.hold.release();
    }
    match request.change {
        Some(Change::Invite(_)) if shared.security.tls.is_none() => {
            Err(Error::invalid("a cluster without TLS needs no invitation"))
        }
        None | Some(Change::HoldLevel(false)) if level < Level::POLICY => Ok(v1::ChangePolicyResponse::default()),
        Some(Change::Setting(_)) if level < Level::CLUSTER_SETTINGS => Err(Error::invalid(format!(
            "settings need level 3, and the cluster is at {level}; upgrade all nodes, and end any hold with `kv upgrade finish`"
        ))),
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
