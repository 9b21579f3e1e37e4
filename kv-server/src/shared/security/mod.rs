//! The node's certificates, users, invitations and audit log. The `access` module bases its authorization decisions on
//! this state.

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

/// A node's security state: TLS certificates, users, join invitations and the audit log.
pub(crate) struct Security {
    /// The node's certificates, or `None` if TLS is not configured.
    pub(crate) tls: Option<Arc<NodeTls>>,
    /// The user table, which is present once authentication is enabled.
    pub(crate) users: KnownUsers,
    /// The hosts from which new nodes may join the cluster.
    pub(crate) invitations: Invitations,
    /// The audit log, which records security-relevant calls and denials.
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

    /// Returns whether the node requires TLS on all inbound and outbound connections.
    pub(crate) fn requires_tls(&self) -> bool {
        self.tls.as_ref().is_some_and(|tls| tls.config.mode == TlsMode::Require)
    }

    /// Starts authenticating and authorizing requests against the given user table.
    ///
    /// # Errors
    /// Fails if the node is not configured to require TLS, which authentication needs. The node must then stop.
    pub(crate) fn enforce(&self, users: Arc<Users>) -> Result<(), Failure> {
        self.users.enforce(users);
        let message = "authentication is on in this cluster, so each node must require TLS; start it with --tls-cert, \
                       --tls-key and --tls-ca, and without --tls-mode, or a playground with --secure";
        if self.requires_tls() { Ok(()) } else { Err(Failure::new(Trouble::Configuration, message)) }
    }

    /// Records a denied call in the metrics, the log and the audit log.
    pub(crate) fn record_denial(&self, port: Port, line: Line, reason: &str) {
        self.metrics.denied(port.name());
        if let Some(unsaid) = self.denials.check() {
            let from = line.from.map(tracing::field::display);
            tracing::warn!(port = port.name(), from, reason, unsaid, "denied a call");
        }
        self.audit.record_refusal(|| line, "denied", reason);
    }
}
