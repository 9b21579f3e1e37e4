//! The certificates, users, invitations and audit log of the node. The folder `access` decides by them.

mod invitations;
mod users;

use std::sync::Arc;

use kv_core::users::Users;

use self::{invitations::Invitations, users::KnownUsers};
use crate::{
    net::{
        port::Port,
        tls::{NodeTls, TlsMode},
    },
    shared::small_files::SmallFiles,
    support::{
        log_rate_limit::LogRateLimit,
        stop::{Failure, Trouble},
    },
    telemetry::{
        audit::{Audit, Line},
        metrics::Metrics,
    },
};

/// Certificates, users, invitations and the audit log.
pub(crate) struct Security {
    /// The certificates, if the node has TLS.
    pub(crate) tls: Option<Arc<NodeTls>>,
    /// The users, once authentication is on.
    pub(crate) users: KnownUsers,
    /// Hosts on which new nodes may join.
    pub(crate) invitations: Invitations,
    /// The audit log.
    pub(crate) audit: Arc<Audit>,
    denials: LogRateLimit,
    metrics: Arc<Metrics>,
}

impl Security {
    pub(super) fn new(tls: Option<Arc<NodeTls>>, files: SmallFiles, metrics: &Arc<Metrics>) -> Self {
        let lost = metrics.custom_counter("kv_audit_lines_lost_total", "Lines of the audit log that were lost.");
        Self {
            tls,
            users: KnownUsers::new(files),
            invitations: Invitations::default(),
            audit: Audit::new(lost),
            denials: LogRateLimit::default(),
            metrics: Arc::clone(metrics),
        }
    }

    /// Whether the node serves and dials TLS only.
    pub(crate) fn requires_tls(&self) -> bool {
        self.tls.as_ref().is_some_and(|tls| tls.config.mode == TlsMode::Require)
    }

    /// Decides by this table from now on.
    ///
    /// # Errors
    /// If the node does not require TLS. It must end then.
    pub(crate) fn enforce(&self, users: Arc<Users>) -> Result<(), Failure> {
        self.users.enforce(users);
        let message = "authentication is on in this cluster, so each node must require TLS; start it with --tls-cert, \
                       --tls-key and --tls-ca, and without --tls-mode, or a playground with --secure";
        if self.requires_tls() { Ok(()) } else { Err(Failure::new(Trouble::Configuration, message)) }
    }

    /// Counts, logs and audits a denial.
    pub(crate) fn record_denial(&self, port: Port, line: Line, reason: &str) {
        self.metrics.denied(port.name());
        if let Some(unsaid) = self.denials.check() {
            let from = line.from.map(tracing::field::display);
            tracing::warn!(port = port.name(), from, reason, unsaid, "a call is denied");
        }
        self.audit.record_refusal(|| line, "denied", reason);
    }
}
