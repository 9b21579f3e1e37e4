//! Changes users, and records admin operations in both the meta shard and this node's audit log.
//!
//! Invariant: once authentication is on, an operation is recorded in the meta shard before it is executed. An operation
//! that can't be recorded is rejected.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use kv_core::{
    error::{Error, ErrorKind, Outcome},
    types::NodeId,
    users::{AuditEvent, UserChange, UserChangeError, UserStoreCommand, check_new_prefix},
};
use kv_proto::{
    limits::CONFIRM_WAIT,
    v1::{self, peer_access_client::PeerAccessClient},
};
use tokio::time::{Instant, sleep, timeout_at};
use tonic::Code;

use crate::{
    access::Caller, admin::membership, net::dial::PingFrequency, shared::Shared, support::clock, telemetry::audit::Line,
};

/// Delay before retrying a request for a member to confirm that it stored the user table.
const CONFIRM_RETRY_DELAY: Duration = Duration::from_millis(200);

/// Reads the user store from the meta shard's leader. Returns the audit events if `wants_acts` is set, and otherwise
/// the users.
pub(crate) async fn read(shared: &Arc<Shared>, caller: &Caller, wants_acts: bool) -> Result<v1::LedgerResponse, Error> {
    check_tls(shared)?;
    let command = UserStoreCommand::Read(caller.credential.clone(), clock::seconds());
    membership::apply_to_user_store(shared, command, wants_acts, false)
        .await
        .map_err(|error| error.with_outcome(Outcome::NotApplied))
}

/// Checks that granting `rights` to the user `name` adds no prefix that opens its neighbours. Prefixes that the user
/// already has are exempt, so that a provisioning script can declare them again.
pub(crate) async fn check_new_prefixes(
    shared: &Arc<Shared>,
    caller: &Caller,
    name: &str,
    rights: &v1::UserRights,
) -> Result<(), Error> {
    let check = |held: v1::UserRights| {
        let new_read = rights.read.iter().filter(|prefix| !held.read.contains(prefix));
        let mut new = new_read.chain(&rights.write).filter(|prefix| !held.write.contains(prefix));
        new.try_for_each(|prefix| check_new_prefix(prefix, &rights.unterminated))
    };
    // Most grants pass whatever the user has, and need no read from the meta shard.
    if check(v1::UserRights::default()).is_ok() {
        return Ok(());
    }

    let user = read(shared, caller, false).await?.users.into_iter().find(|user| user.name == name);
    check(user.and_then(|user| user.rights).unwrap_or_default())
        .map_err(|mistake| Error::invalid(format!("{mistake}, or repeat it with --unterminated if that is intended")))
}

/// Applies a user change, and waits until all members confirm it or `deadline` passes. The response's `token` is left
/// empty for the caller to fill in.
pub(crate) async fn change(
    shared: &Arc<Shared>,
    caller: &Caller,
    change: UserChange,
    deadline: Instant,
) -> Result<v1::ChangeUserResponse, Error> {
    check_tls(shared)?;
    change.check().map_err(|refused| Error::invalid(refused.to_string()))?;

    let line = caller.audit_line(&shared.security, &change.to_string());
    let event = event_of(shared, &line);
    let line = shared.security.audit.begin(line);
    let old_token_until = match change {
        UserChange::Rotate(_, _, overlap) if overlap > 0 => event.seconds.saturating_add(overlap),
        _ => 0,
    };

    let changing = async {
        if matches!(change, UserChange::Enable(..)) {
            check_members(shared, caller, deadline).await?;
        }
        membership::apply_to_user_store(
            shared,
            UserStoreCommand::Record(caller.credential.clone(), event, Some(change)),
            false,
            false,
        )
        .await
    };
    let changed = changing.await;
    line.end(changed.as_ref().err());

    let store = changed?;
    let unconfirmed = unconfirmed_members(shared, &store, deadline).await;
    Ok(v1::ChangeUserResponse { token: String::new(), unconfirmed, enabled: store.enabled, old_token_until })
}

/// Records an admin operation in the audit log under the description `what`, then executes it. Pass `None` for a step
/// of a larger operation that was already recorded. The caller is then still authorized, but nothing is logged.
pub(crate) async fn run_audited(
    shared: &Arc<Shared>,
    caller: &Caller,
    what: Option<&str>,
    operation: impl Future<Output = Result<(), Error>>,
) -> Result<(), Error> {
    if caller.is_forwarded() {
        return operation.await;
    }

    let Some(what) = what else {
        if shared.security.users.is_auth_enabled() {
            read(shared, caller, false).await?;
        }
        return operation.await;
    };

    let line = caller.audit_line(&shared.security, what);
    let event = event_of(shared, &line);
    let line = shared.security.audit.begin(line);

    // Write the record first, so that no operation takes effect without one.
    let doing = async {
        if shared.security.users.is_auth_enabled() {
            let command = UserStoreCommand::Record(caller.credential.clone(), event, None);
            membership::apply_to_user_store(shared, command, false, false).await.map_err(|error| {
                match error.is_denial() {
                    true => error.with_outcome(Outcome::NotApplied),
                    false => Error::not_applied(
                        ErrorKind::NoQuorum,
                        format!("the meta shard can't record the operation: {}", error.message()),
                    ),
                }
            })?;
        }
        operation.await
    };

    let done = doing.await;
    line.end(done.as_ref().err());
    done
}

/// Returns the members that fail to confirm in time that they stored this version of the user table. No confirmation is
/// needed while authentication is off.
pub(crate) async fn unconfirmed_members(shared: &Shared, store: &v1::LedgerResponse, deadline: Instant) -> Vec<u64> {
    if store.enabled { collect_unconfirmed(shared, &store.members, store.version, deadline).await } else { Vec::new() }
}

/// Checks that this node requires TLS, so that it never sends or accepts tokens in plaintext.
pub(crate) fn check_tls(shared: &Shared) -> Result<(), Error> {
    if shared.security.requires_tls() {
        return Ok(());
    }
    Err(Error::invalid(format!(
        "users need TLS, and node {} does not require it; run every node with --tls-mode require",
        shared.identity.node()
    )))
}

/// Checks that authentication can be enabled: every member must be running and must require TLS.
async fn check_members(shared: &Arc<Shared>, caller: &Caller, deadline: Instant) -> Result<(), Error> {
    let store = read(shared, caller, false).await?;
    if store.enabled {
        return Err(Error::invalid(UserChangeError::AlreadyEnabled.to_string()));
    }
    let others: Vec<_> = collect_unconfirmed(shared, &store.members, 0, deadline)
        .await
        .iter()
        .map(|node| format!("node {node}"))
        .collect();
    if others.is_empty() {
        return Ok(());
    }
    Err(Error::invalid(format!(
        "every member must run with --tls-mode require; these are down or don't: {}",
        others.join(", ")
    )))
}

/// Asks all members concurrently to confirm that they stored `version` of the user table. Returns the members that
/// don't confirm in time.
async fn collect_unconfirmed(shared: &Shared, members: &[u64], version: u64, deadline: Instant) -> Vec<u64> {
    let until = deadline.min(Instant::now() + CONFIRM_WAIT);
    let asked = members.iter().map(|&node| async move {
        (timeout_at(until, request_confirmation(shared, NodeId(node), version)).await != Ok(true)).then_some(node)
    });
    join_all(asked).await.into_iter().flatten().collect()
}

/// Asks a member to confirm that it stored `version` of the user table, retrying until there is a definite answer.
/// Returns `true` if the member confirms, and `false` if it rejects the request.
async fn request_confirmation(shared: &Shared, node: NodeId, version: u64) -> bool {
    if node == shared.identity.node() {
        shared.security.users.until_stored(version).await;
        return true;
    }
    loop {
        if let Ok(channel) =
            shared.dialer.connect_member(shared.view.peer_addresses(node), "", PingFrequency::Frequent).await
        {
            match PeerAccessClient::new(channel).confirm(v1::ConfirmRequest { node: node.0, version }).await {
                Ok(_) => return true,
                Err(status) if status.code() == Code::InvalidArgument => return false,
                Err(_) => {}
            }
        }
        sleep(CONFIRM_RETRY_DELAY).await;
    }
}

fn event_of(shared: &Shared, line: &Line) -> AuditEvent {
    let from = line.from.map_or_else(|| "data directory".to_owned(), |from| from.to_string());
    AuditEvent {
        seconds: clock::seconds(),
        node: shared.identity.node(),
        user: line.user.clone(),
        from,
        what: line.what.clone(),
    }
}
