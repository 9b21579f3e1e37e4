//! The rules that say which backups stay.

use std::{
    collections::BTreeSet,
    time::{SystemTime, UNIX_EPOCH},
};

const HOUR_SECONDS: u64 = 3_600;
const DAY_SECONDS: u64 = 24 * HOUR_SECONDS;

/// The backups of a cluster that stay. A backup stays if any rule keeps it. Without any rule, all stay.
///
/// A rule for a period keeps the last backup of so many hours, days, weeks or months in UTC. Only periods that have a
/// backup count, so a timer that has stood still loses none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Retention {
    /// The newest backups.
    pub last: usize,
    /// Hours.
    pub hourly: usize,
    /// Days.
    pub daily: usize,
    /// Weeks, which begin on Monday.
    pub weekly: usize,
    /// Months.
    pub monthly: usize,
}

impl Retention {
    pub(crate) fn keeps_all(&self) -> bool {
        *self == Self::default()
    }
}

/// Applies the rules to the backups of one cluster, the newest first.
#[derive(Default)]
pub(super) struct Keeper {
    seen: u64,
    /// For each rule, the periods of which it has kept a backup.
    periods: [BTreeSet<u64>; 5],
}

impl Keeper {
    /// Whether the next backup stays.
    pub(super) fn keeps(&mut self, retention: &Retention, time: SystemTime) -> bool {
        let seconds = time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let day = seconds / DAY_SECONDS;
        self.seen += 1;
        let rules = [
            (retention.last, self.seen),
            (retention.hourly, seconds / HOUR_SECONDS),
            (retention.daily, day),
            // The first day of 1970 was a Thursday.
            (retention.weekly, (day + 3) / 7),
            (retention.monthly, month_of(time)),
        ];

        let mut is_kept = retention.keeps_all();
        for ((count, period), periods) in rules.into_iter().zip(&mut self.periods) {
            is_kept |= periods.len() < count && periods.insert(period);
        }
        is_kept
    }
}

/// Such as 202701.
fn month_of(time: SystemTime) -> u64 {
    humantime::format_rfc3339(time).to_string()[..7].replace('-', "").parse().expect("a date begins with digits")
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Takes a backup each hour of 2027's first 100 days, and prunes after each. Returns the times of those that are left.
    fn left_by(retention: Retention) -> Vec<String> {
        let first = humantime::parse_rfc3339("2027-01-01T00:30:00Z").unwrap();
        let mut backups = Vec::new();
        for hour in 0..100 * 24 {
            backups.insert(0, first + Duration::from_secs(hour * HOUR_SECONDS));
            let mut keeper = Keeper::default();
            backups.retain(|time| keeper.keeps(&retention, *time));
        }
        backups.iter().map(|time| humantime::format_rfc3339(*time).to_string()[5..13].to_owned()).collect()
    }

    #[test]
    fn each_rule_keeps_the_last_backup_of_its_periods() {
        let none = Retention::default();
        assert_eq!(left_by(Retention { last: 2, ..none }), ["04-10T23", "04-10T22"]);
        assert_eq!(left_by(Retention { daily: 3, ..none }), ["04-10T23", "04-09T23", "04-08T23"]);
        // The 4th of April is a Sunday.
        assert_eq!(left_by(Retention { weekly: 3, ..none }), ["04-10T23", "04-04T23", "03-28T23"]);
        assert_eq!(left_by(Retention { monthly: 9, ..none }), ["04-10T23", "03-31T23", "02-28T23", "01-31T23"]);

        let all = left_by(Retention { last: 1, hourly: 2, daily: 2, weekly: 2, monthly: 2 });
        assert_eq!(all, ["04-10T23", "04-10T22", "04-09T23", "04-04T23", "03-31T23"]);
    }
}
