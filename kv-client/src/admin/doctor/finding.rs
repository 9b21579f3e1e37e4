//! Findings: cluster problems that need an operator's attention.

/// How urgent a finding is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Severity {
    /// The cluster is serving requests, but is less resilient or slower than it should be.
    Warning,
    /// Requests are failing, or are expected to fail within three days.
    Critical,
}

impl Severity {
    /// Returns the lowercase name of the severity.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Warning => "warning",
            Self::Critical => "critical",
        }
    }
}

/// A problem found by a cluster health check. One finding covers all affected nodes or shards. Its strings contain no
/// control characters.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Finding {
    /// Identifier for the kind of problem, such as `no-leader`. Unlike the description and the advice, it is stable
    /// enough for scripts to rely on.
    pub id: &'static str,
    /// How urgently the problem needs attention.
    pub severity: Severity,
    /// A human-readable description of the problem.
    pub what: String,
    /// What the operator should do next. Commands are enclosed in backticks.
    pub advice: String,
}

impl Finding {
    /// All possible values of [`Self::id`].
    pub const IDS: &[&str] = &[
        "no-leader",
        "restore",
        "disk-full",
        "disk-stalled",
        "writes-stalled",
        "files-lost",
        "node-silent",
        "node-unready",
        "links",
        "replica-damaged",
        "no-failure-tolerated",
        "replicas-missing",
        "zones",
        "change-stuck",
        "slow-node",
        "slow-syncs",
        "clocks",
        "file-limit",
        "merge-room",
        "index-memory",
        "certificates",
        "backup",
        "versions",
        "repairs-off",
        "hot-shard",
        "leader-busy",
        "indivisible-shard",
        "catch-up",
        "capacity",
        "restarts",
        "broken-connections",
        "elections",
    ];

    pub(super) fn warning(id: &'static str, what: String, advice: impl Into<String>) -> Self {
        debug_assert!(Self::IDS.contains(&id), "each finding is listed");
        Self { id, severity: Severity::Warning, what, advice: advice.into() }
    }

    pub(super) fn critical(id: &'static str, what: String, advice: impl Into<String>) -> Self {
        Self { severity: Severity::Critical, ..Self::warning(id, what, advice) }
    }

    /// Creates a finding for a problem that is expected in `days` days. It is critical if that is less than three days
    /// away, and a warning otherwise.
    pub(super) fn due_in(days: f64, id: &'static str, what: String, advice: impl Into<String>) -> Self {
        if days < 3.0 { Self::critical(id, what, advice) } else { Self::warning(id, what, advice) }
    }
}
