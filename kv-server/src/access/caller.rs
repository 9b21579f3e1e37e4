//! The identity of the caller of an in-flight request.
//!
//! Invariant: a caller holds a credential but no permissions. Every authorization check looks the user up in the
//! current user table.

use std::{sync::Arc, time::Duration};

use axum::http::HeaderMap;
use bytes::Bytes;
use kv_core::{
    error::{Error, ErrorKind},
    users::{Credential, Need, Rights, User, Users},
};
use tokio::time::sleep;
use tonic::Extensions;

use super::{origin::Origin, peers::check_member_certificate, token};
use crate::{
    net::{admission::ConnectionState, port::Port, tls::Credentials},
    shared::{security::Security, view::ClusterView},
    support::clock,
    telemetry::audit::Line,
};

/// Interval for checking whether the grace period of a rotated token has expired.
const OVERLAP_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The sender of a request that passed the port's initial authorization check. Holds the sender's credential, and the
/// connection and port on which the request arrived.
#[derive(Clone)]
pub(crate) struct Caller {
    pub(crate) credential: Credential,
    pub(super) origin: Origin,
    pub(super) port: Port,
}

impl Caller {
    /// The caller that represents the owner of the data directory, who doesn't connect through a network port.
    pub(crate) const LOCAL: Self = Self { credential: Credential::None, origin: Origin(None), port: Port::Clients };

    /// Extracts the caller's credential from a request. A token takes precedence over a certificate, even if the token
    /// is invalid.
    pub(super) fn new(origin: Origin, port: Port, headers: &HeaderMap) -> Self {
        let credential = match (headers.get(kv_proto::AUTHORIZATION), origin.credentials()) {
            (Some(header), _) => Credential::Token(token::hash_from_header(header.as_bytes())),
            (None, Some(Credentials::Client(Some(name)))) => Credential::Certificate(name.clone()),
            (None, _) => Credential::None,
        };
        Self { credential, origin, port }
    }

    /// Returns the caller that the authorization middleware stored in a request's extensions. On a node without TLS,
    /// the caller has no credential.
    pub(crate) fn of(extensions: &Extensions) -> Self {
        extensions.get().cloned().unwrap_or_else(|| Self { origin: Origin::of(extensions), ..Self::LOCAL })
    }

    /// Returns the connection that the request arrived on, if any.
    pub(crate) fn connection(&self) -> Option<&Arc<ConnectionState>> {
        self.origin.0.as_ref()
    }

    /// Returns whether another cluster member forwarded the request. If so, that member has already applied rate limits
    /// and written the audit log.
    pub(crate) fn is_forwarded(&self) -> bool {
        self.port == Port::Peers
    }

    pub(super) fn user_in<'a>(&self, users: &'a Users) -> Option<&'a Arc<User>> {
        users.identify(&self.credential, clock::seconds())
    }

    /// Checks whether a caller that passed the initial authorization check also has the permission `need`. Requests
    /// forwarded by another cluster member always pass, because that member authorizes its own clients.
    pub(crate) fn is_permitted(&self, security: &Security, need: Need<'_>) -> bool {
        let has_permission = |users: Arc<Users>| self.user_in(&users).is_some_and(|user| user.rights.allow(need));
        self.is_forwarded() || security.users.table().is_none_or(has_permission)
    }

    /// Returns the key prefixes that the caller is currently allowed to read.
    pub(crate) fn readable_prefixes(&self, security: &Security) -> Vec<Bytes> {
        let Some(users) = security.users.table() else { return vec![Bytes::new()] };
        self.user_in(&users).map_or_default(|user| [&user.rights.read[..], &user.rights.write].concat())
    }

    /// Builds the audit log line that attributes the operation `what` to this caller.
    pub(crate) fn audit_line(&self, security: &Security, what: &str) -> Line {
        self.audit_line_as(security.users.table().as_deref().and_then(|users| self.user_in(users)), what)
    }

    pub(super) fn audit_line_as(&self, user: Option<&Arc<User>>, what: &str) -> Line {
        let name = match (user, &self.credential) {
            (Some(user), _) => &user.name,
            (None, Credential::Certificate(name)) => name,
            (None, _) => "",
        };
        Line::new(name, self.origin.address(), what)
    }

    /// Waits until the caller loses any of its permissions, and returns the error to fail the request with. The error's
    /// outcome is unknown, because the caller's operations may have taken effect.
    pub(crate) async fn until_revoked(&self, security: &Security, view: &ClusterView) -> Error {
        let reason = match self.origin.credentials() {
            Some(Credentials::Node(certificate)) => {
                let mut maps = view.subscribe();
                while check_member_certificate(view, certificate).is_ok() && maps.changed().await.is_ok() {}
                "the caller's certificate no longer names the host of any member"
            }
            _ => {
                self.until_permissions_shrink(security).await;
                "the caller's rights were reduced while the call was in progress"
            }
        };
        Error::unknown(ErrorKind::NoQuorum, reason)
    }

    async fn until_permissions_shrink(&self, security: &Security) {
        let mut tables = security.users.subscribe();
        let mut held = None::<Arc<User>>;
        loop {
            let table = tables.borrow_and_update().clone();
            if let Some(users) = table {
                let keeps = |rights: &Rights| held.as_ref().is_none_or(|held| rights.include(&held.rights));
                let Some(user) = self.user_in(&users).filter(|user| keeps(&user.rights)) else { return };
                held = Some(Arc::clone(user));
            }
            let expires =
                matches!((&self.credential, &held), (Credential::Token(token), Some(user)) if user.token != *token);
            // `changed` can't fail: the sender lives as long as `security`.
            tokio::select! {
                _ = tables.changed() => {}
                () = async { sleep(OVERLAP_POLL_INTERVAL).await }, if expires => {}
            }
        }
    }
}
