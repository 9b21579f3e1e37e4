//! Counts recent elections, restarts and broken connections, along with their causes.
//!
//! The cluster masks each individual disruption, so only their frequency reveals a problem.

use std::{collections::BTreeMap, sync::Mutex};

use kv_core::types::Time;
use kv_proto::v1;

use crate::support::locks::lock;

/// Length of the sliding window in which disruptions are counted, in seconds.
const WINDOW_SECONDS: u64 = 15 * 60;
/// Elections, restarts or broken connections count as frequent once this many of the same kind occur within the sliding
/// window. A few rolling restarts stay below this threshold. The alert rules use the same value.
const FREQUENT_COUNT: usize = 4;
/// Maximum number of disruptions retained per kind. Beyond that, the oldest is evicted.
pub(crate) const KEPT_MAX: usize = 100;
/// Disruptions of the same kind within this many microseconds count as one, because a single fault affects many shards
/// or connections.
const SAME_FAULT_MICROS: u64 = 1_500_000;

/// The kind of a disruption: an election, a restart or a broken peer connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    Election,
    Restart,
    BrokenConnection,
}

impl Kind {
    /// Returns the value of the `kind` metric label for this kind of disruption.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Election => "election",
            Self::Restart => "restart",
            Self::BrokenConnection => "broken_connection",
        }
    }
}

/// The cause of an election, restart or broken peer connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    LeaderDisconnected,
    LeaderSilent,
    Stopped,
    Failed,
    Killed,
    ConnectionClosed,
    ConnectionSilent,
}

impl Cause {
    pub(crate) const ALL: [Self; 7] = [
        Self::LeaderDisconnected,
        Self::LeaderSilent,
        Self::Stopped,
        Self::Failed,
        Self::Killed,
        Self::ConnectionClosed,
        Self::ConnectionSilent,
    ];

    pub(crate) fn kind(self) -> Kind {
        match self {
            Self::LeaderDisconnected | Self::LeaderSilent => Kind::Election,
            Self::Stopped | Self::Failed | Self::Killed => Kind::Restart,
            Self::ConnectionClosed | Self::ConnectionSilent => Kind::BrokenConnection,
        }
    }

    /// Returns the value of the `cause` metric label for this cause.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::LeaderDisconnected => "disconnected",
            Self::LeaderSilent | Self::ConnectionSilent => "silent",
            Self::Stopped => "stopped",
            Self::Failed => "failed",
            Self::Killed => "killed",
            Self::ConnectionClosed => "closed",
        }
    }
}

struct Disruption {
    cause: Cause,
    /// A human-readable description of what caused this election, restart or broken connection.
    text: String,
    /// When this election, restart or broken connection stops counting as recent. The time at which it occurred isn't
    /// stored, because the monotonic clock may be unable to represent a time before the last reboot.
    expires: Time,
}

/// A node's recent elections, restarts and broken connections, grouped by kind and ordered oldest first.
#[derive(Default)]
pub(crate) struct Disruptions(Mutex<BTreeMap<Kind, Vec<Disruption>>>);

impl Disruptions {
    /// Records a disruption that just occurred, unless it is so close to the previous one of its kind that both belong
    /// to the same fault.
    pub(crate) fn record(&self, cause: Cause, text: String, now: Time) {
        let last_expires = lock(&self.0).get(&cause.kind()).and_then(|kept| kept.last()).map(|last| last.expires);
        if last_expires.is_none_or(|last| expiry(0, now).micros_since(last) >= SAME_FAULT_MICROS) {
            self.record_past(cause, text, 0, now);
        }
    }

    /// Records a disruption that occurred `age_seconds` ago. Logs a warning when its kind becomes frequent.
    pub(crate) fn record_past(&self, cause: Cause, text: String, age_seconds: u64, now: Time) {
        if age_seconds >= WINDOW_SECONDS {
            return;
        }

        let mut all = lock(&self.0);
        let kept = all.entry(cause.kind()).or_default();
        kept.retain(|earlier| earlier.expires > now);
        if kept.len() == KEPT_MAX {
            kept.remove(0);
        }

        if kept.len() + 1 == FREQUENT_COUNT {
            tracing::warn!(kind = cause.kind().name(), cause = text, "a disruption keeps recurring; run `kv doctor`");
        }
        kept.push(Disruption { cause, text, expires: expiry(age_seconds, now) });
    }

    /// Returns the cause of each disruption that is still within the window.
    pub(crate) fn causes(&self, now: Time) -> Vec<Cause> {
        lock(&self.0).values().flatten().filter(|kept| kept.expires > now).map(|kept| kept.cause).collect()
    }

    /// Summarizes the recent disruptions of one `kind`, such as elections, by their count and their most common cause.
    /// Returns `None` if there were too few to count as frequent.
    pub(crate) fn instability(&self, kind: Kind, now: Time) -> Option<v1::Instability> {
        let all = lock(&self.0);
        let recent: Vec<_> = all.get(&kind)?.iter().filter(|kept| kept.expires > now).collect();
        if recent.len() < FREQUENT_COUNT {
            return None;
        }

        let usual = recent.iter().max_by_key(|one| recent.iter().filter(|other| other.text == one.text).count())?;
        Some(v1::Instability { count: recent.len() as u32, window_seconds: WINDOW_SECONDS, cause: usual.text.clone() })
    }
}

fn expiry(age_seconds: u64, now: Time) -> Time {
    now.plus_micros((WINDOW_SECONDS - age_seconds) * 1_000_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn second(number: u64) -> Time {
        Time(number * 1_000_000)
    }

    #[test]
    fn frequent_disruptions_report_their_main_cause_until_the_window_passes() {
        let disruptions = Disruptions::default();
        for (at, text) in [(0, "first"), (10, "usual"), (20, "usual"), (30, "last")] {
            assert_eq!(disruptions.instability(Kind::Election, second(at)), None);
            disruptions.record(Cause::LeaderSilent, text.to_owned(), second(at));
        }

        assert_eq!(disruptions.instability(Kind::Election, second(WINDOW_SECONDS - 1)).unwrap().cause, "usual");
        assert_eq!(disruptions.instability(Kind::Restart, second(30)), None);
        assert_eq!(disruptions.instability(Kind::Election, second(WINDOW_SECONDS)), None);
    }

    #[test]
    fn one_fault_counts_once_and_the_count_is_bounded() {
        let disruptions = Disruptions::default();
        (0..1_000).for_each(|micros| disruptions.record(Cause::ConnectionClosed, String::new(), Time(micros)));
        assert_eq!(disruptions.causes(second(1)), [Cause::ConnectionClosed]);

        (0..500).for_each(|at| disruptions.record(Cause::ConnectionClosed, String::new(), second(at)));
        assert_eq!(disruptions.causes(second(500)).len(), KEPT_MAX);
    }
}
