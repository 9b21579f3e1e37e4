//! One thing that needs a person.

/// How urgent a finding is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Severity {
    /// The cluster serves, but is weaker or slower than it should be.
    Warning,
    /// Calls fail, or will within three days.
    Critical,
}

impl Severity {
    /// The word for it, in lower case.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Warning => "warning",
            Self::Critical => "critical",
        }
    }
}

/// One kind of trouble, for all nodes or shards that have it. Its texts have no control characters.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Finding {
    /// The kind, such as `no-leader`. Scripts can rely on it, but not on the texts.
    pub id: &'static str,
    /// How urgent it is.
    pub severity: Severity,
    /// The trouble.
    pub what: String,
    /// The next thing to do. Commands stand between backticks.
    pub advice: String,
}

impl Finding {
    /// All values of [`Self::id`].
    pub const IDS: &[&str] = &[
        "no-leader",
        "restore",
        "disk-full",
        "disk-stalled",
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

    /// Trouble that comes in so many days.
    pub(super) fn due_in(days: f64, id: &'static str, what: String, advice: impl Into<String>) -> Self {
        if days < 3.0 { Self::critical(id, what, advice) } else { Self::warning(id, what, advice) }
    }
}
