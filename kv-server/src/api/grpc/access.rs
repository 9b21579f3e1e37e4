//! The gRPC services `Access`, for administrators, and `PeerAccess`, for cluster members.

use std::{sync::Arc, time::Duration};

use kv_core::{
    codec::Reader,
    error::Error,
    users::{Rights, User, UserChange, UserStoreCommand},
};
use kv_proto::{
    limits::{CONFIRM_WAIT, DEADLINE_MAX},
    v1::{self, change_user_request::Change},
};
use tokio::time::{Instant, timeout};
use tonic::{Request, Response, Status};

use super::{
    Answer,
    kv::{timeout_of, with_metrics},
};
use crate::{
    access::{Caller, token},
    admin::{membership, user_store},
    convert::{error_to_status, rights_from_wire},
    shared::Shared,
};

/// How long a `ListUsers` request waits for the members to confirm that they stored the user table.
const LIST_WAIT: Duration = Duration::from_secs(1);
/// Maximum time in seconds (one year) that an old token stays valid after rotation. A longer overlap is rejected.
const OVERLAP_SECONDS_MAX: u64 = 366 * 24 * 3_600;

/// Implements the `Access` and `PeerAccess` gRPC services.
pub(super) struct AccessService {
    pub(super) shared: Arc<Shared>,
}

/// Handlers for the `Access` gRPC service.
impl AccessService {
    pub(super) async fn change_user(
        self: Arc<Self>,
        request: Request<v1::ChangeUserRequest>,
    ) -> Answer<v1::ChangeUserResponse> {
        let caller = Caller::of(request.extensions());
        let deadline = deadline_of(&request);
        with_metrics(&self.shared, async {
            let request = request.into_inner();
            if let Some(Change::Add(rights) | Change::Rights(rights)) = &request.change {
                user_store::check_new_prefixes(&self.shared, &caller, &request.name, rights).await?;
            }
            let (token, change) = change_of(request)?;
            Ok(v1::ChangeUserResponse { token, ..user_store::change(&self.shared, &caller, change, deadline).await? })
        })
        .await
    }

    pub(super) async fn list_users(
        self: Arc<Self>,
        request: Request<v1::ListUsersRequest>,
    ) -> Answer<v1::ListUsersResponse> {
        let caller = Caller::of(request.extensions());
        let deadline = deadline_of(&request);
        with_metrics(&self.shared, async {
            let store = user_store::read(&self.shared, &caller, false).await?;
            let unconfirmed =
                user_store::unconfirmed_members(&self.shared, &store, deadline.min(Instant::now() + LIST_WAIT)).await;
            Ok(v1::ListUsersResponse { enabled: store.enabled, users: store.users, unconfirmed })
        })
        .await
    }

    pub(super) async fn list_acts(
        self: Arc<Self>,
        request: Request<v1::ListActsRequest>,
    ) -> Answer<v1::ListActsResponse> {
        let caller = Caller::of(request.extensions());
        with_metrics(&self.shared, async {
            Ok(v1::ListActsResponse { acts: user_store::read(&self.shared, &caller, true).await?.acts })
        })
        .await
    }
}

/// Handlers for the `PeerAccess` gRPC service.
impl AccessService {
    pub(super) async fn apply(self: Arc<Self>, request: Request<v1::LedgerRequest>) -> Answer<v1::LedgerResponse> {
        let v1::LedgerRequest { command, wants_acts } = request.into_inner();
        let applied = match UserStoreCommand::decode(&mut Reader::new(command)) {
            Ok(command) => membership::apply_to_user_store(&self.shared, command, wants_acts, true).await,
            Err(error) => Err(Error::invalid(error.to_string())),
        };
        applied.map(Response::new).map_err(|error| error_to_status(&error))
    }

    pub(super) async fn confirm(self: Arc<Self>, request: Request<v1::ConfirmRequest>) -> Answer<v1::ConfirmResponse> {
        let v1::ConfirmRequest { node, version } = request.into_inner();
        user_store::check_tls(&self.shared).map_err(|error| error_to_status(&error))?;
        if node != self.shared.identity.node().0
            || timeout(CONFIRM_WAIT, self.shared.security.users.until_stored(version)).await.is_err()
        {
            return Err(Status::unavailable("this is another node, or it has not stored these users yet"));
        }
        Ok(Response::new(v1::ConfirmResponse {}))
    }
}

/// Returns the deadline for responding to a user management request. Meeting it matters because the response may carry
/// a newly generated token, which would be lost if the client had already timed out.
fn deadline_of<T>(request: &Request<T>) -> Instant {
    Instant::now() + timeout_of(request.metadata()).unwrap_or(DEADLINE_MAX).min(DEADLINE_MAX)
}

/// Converts a request to a user change. Also returns the newly generated token, which is empty if the change doesn't
/// need one.
fn change_of(v1::ChangeUserRequest { name, change }: v1::ChangeUserRequest) -> Result<(String, UserChange), Error> {
    match change {
        Some(Change::Add(rights)) => {
            token::new_user(&name, rights_from_wire(rights)?).map(|(token, user)| (token, UserChange::Add(user)))
        }
        Some(Change::Enable(kept)) => {
            token::new_user(&name, Rights::all()).map(|(token, user)| (token, UserChange::Enable(user, kept.names)))
        }
        Some(Change::Rotate(overlap)) if overlap > OVERLAP_SECONDS_MAX => {
            Err(Error::invalid("the overlap must be at most a year"))
        }
        Some(Change::Rotate(overlap)) => {
            token::generate().map(|(token, hash)| (token, UserChange::Rotate(name, hash, overlap)))
        }
        Some(Change::Rights(rights)) => {
            Ok((String::new(), UserChange::SetPermissions(name, rights_from_wire(rights)?)))
        }
        Some(Change::Limits(limits)) => {
            Ok((String::new(), UserChange::Limit(name, [limits.operations, limits.bytes, limits.connections])))
        }
        Some(Change::Restore(user)) => match User::decode(user) {
            Ok(user) if user.name == name => Ok((String::new(), UserChange::Add(user))),
            _ => Err(Error::invalid("the data is not a valid backup record of that user")),
        },
        Some(Change::Revoke(true)) => Ok((String::new(), UserChange::Revoke(name))),
        Some(Change::Revoke(false)) | None => {
            Err(Error::invalid("the request contains no change that this version supports"))
        }
    }
}
