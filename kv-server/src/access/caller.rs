//! The caller of an open call.
//!
//! Invariant: a caller holds a proof and no rights. Each decision looks the user up in the table of that moment.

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
    net::{limits::connection_state::ConnectionState, port::Port, tls::Credentials},
    shared::{security::Security, view::ClusterView},
    support::clock,
    telemetry::audit::Line,
};

/// Pause between two looks at whether the overlap of an old token has ended.
const OVERLAP_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The caller of a call that the guard has let through.
#[derive(Clone)]
pub(crate) struct Caller {
    pub(crate) credential: Credential,
    pub(super) origin: Origin,
    pub(super) port: Port,
}

impl Caller {
    /// The owner of the data directory, who comes through no port.
    pub(crate) const LOCAL: Self = Self { credential: Credential::None, origin: Origin(None), port: Port::Clients };

    /// A token counts before a certificate, also a wrong one.
    pub(super) fn new(origin: Origin, port: Port, headers: &HeaderMap) -> Self {
        let credential = match (headers.get(kv_proto::AUTHORIZATION), origin.credentials()) {
            (Some(header), _) => Credential::Token(token::hash_from_header(header.as_bytes())),
            (None, Some(Credentials::Client(Some(name)))) => Credential::Certificate(name.clone()),
            (None, _) => Credential::None,
        };
        Self { credential, origin, port }
    }

    /// The caller of a request. At a node without TLS it proves nothing.
    pub(crate) fn of(extensions: &Extensions) -> Self {
        extensions.get().cloned().unwrap_or_else(|| Self { origin: Origin::of(extensions), ..Self::LOCAL })
    }

    /// The connection on which the call has come.
    pub(crate) fn connection(&self) -> Option<&Arc<ConnectionState>> {
        self.origin.0.as_ref()
    }

    /// Whether a member passes the call on. That member has limited and audited it.
    pub(crate) fn is_forwarded(&self) -> bool {
        self.port == Port::Peers
    }

    pub(super) fn user_in<'a>(&self, users: &'a Users) -> Option<&'a Arc<User>> {
        users.identify(&self.credential, clock::seconds())
    }

    /// Whether the caller, whom the guard has let in, may also see something. A member decides for its own callers.
    pub(crate) fn is_permitted(&self, security: &Security, need: Need<'_>) -> bool {
        let has_permission = |users: Arc<Users>| self.user_in(&users).is_some_and(|user| user.rights.allow(need));
        self.is_forwarded() || security.users.table().is_none_or(has_permission)
    }

    /// The prefixes of all keys that the caller may read now.
    pub(crate) fn readable_prefixes(&self, security: &Security) -> Vec<Bytes> {
        let Some(users) = security.users.table() else { return vec![Bytes::new()] };
        self.user_in(&users).map(|user| [&user.rights.read[..], &user.rights.write].concat()).unwrap_or_default()
    }

    /// The audit log's line for an operation of this caller.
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

    /// Waits until the caller has lost any of its rights. The outcome is unknown: its operations may have taken effect.
    pub(crate) async fn until_revoked(&self, security: &Security, view: &ClusterView) -> Error {
        let reason = match self.origin.credentials() {
            Some(Credentials::Node(certificate)) => {
                let mut maps = view.subscribe();
                while check_member_certificate(view, certificate).is_ok() && maps.changed().await.is_ok() {}
                "the caller's certificate names the host of no member any more"
            }
            _ => {
                self.until_permissions_shrink(security).await;
                "the caller has lost rights while the call was open"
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
            // The sender lives as long as `security`.
            tokio::select! {
                _ = tables.changed() => {}
                () = async { sleep(OVERLAP_POLL_INTERVAL).await }, if expires => {}
            }
        }
    }
}
