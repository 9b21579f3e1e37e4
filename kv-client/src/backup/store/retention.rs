//! Retention rules, which determine the backups that a prune keeps.

use std::{
    collections::BTreeSet,
    time::{SystemTime, UNIX_EPOCH},
};

const HOUR_SECONDS: u64 = 3_600;

/// Rules for which of a cluster's backups to keep. A backup is kept if any rule keeps it. If no rule is set, all
/// backups are kept.
///
/// The hourly, daily, weekly and monthly rules each keep one backup per period, in UTC. For example, `daily: 7` keeps
/// the last backup from each of the seven most recent days that have one. Periods without a backup are not counted, so
/// no backups are lost if the backup schedule stops for a while. The oldest backup is also kept, until there are enough
/// periods to satisfy each of these rules.
///
/// An intact backup is never removed in favour of one with known corruption, or one whose timestamp is inconsistent
/// with the other backups.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Retention {
    /// Number of most recent backups to keep.
    pub last: usize,
    /// Number of hourly backups to keep.
    pub hourly: usize,
    /// Number of daily backups to keep.
    pub daily: usize,
    /// Number of weekly backups to keep. Weeks start on Monday.
    pub weekly: usize,
    /// Number of monthly backups to keep.
    pub monthly: usize,
}

impl Retention {
    pub(crate) fn keeps_all(&self) -> bool {
        *self == Self::default()
    }
}

/// The properties of a backup that the retention rules depend on.
#[derive(Clone, Copy)]
pub(super) struct Candidate {
    pub(super) time: SystemTime,
    /// Whether the backup has no known corruption.
    pub(super) is_intact: bool,
}

/// Applies the retention rules to one cluster's backups, which must be in the order in which they were taken. Returns
/// the indexes of the backups to keep.
pub(super) fn kept_by(retention: &Retention, backups: &[Candidate]) -> BTreeSet<usize> {
    let all: Vec<_> = backups.iter().map(|backup| backup.time).enumerate().collect();
    if retention.keeps_all() {
        return (0..all.len()).collect();
    }
    let intact: Vec<_> = all.iter().copied().filter(|(index, _)| backups[*index].is_intact).collect();

    // A corrupt or misdated backup may still be useful, so keep it as long as any other, but in addition to the backup
    // that it would have displaced.
    let mut kept = apply(retention, &all);
    kept.extend(apply(retention, &intact));
    kept.extend(apply(&Retention { last: 0, ..*retention }, &with_rising_dates(&intact)));
    kept
}

/// A backup's index in the list of backups, and its date.
type Dated = (usize, SystemTime);
/// A function that maps a time to a number identifying its hour, day, week or month.
type PeriodOf = fn(SystemTime) -> u64;

fn apply(retention: &Retention, backups: &[Dated]) -> BTreeSet<usize> {
    let mut kept: BTreeSet<_> = backups.iter().rev().take(retention.last).map(|(index, _)| *index).collect();
    let rules: [(usize, PeriodOf); 4] = [
        (retention.hourly, hour_of),
        (retention.daily, day_of),
        (retention.weekly, week_of),
        (retention.monthly, month_of),
    ];

    for (count, period_of) in rules {
        let mut periods = BTreeSet::new();
        for (index, time) in backups.iter().rev() {
            if periods.len() < count && periods.insert(period_of(*time)) {
                kept.insert(*index);
            }
        }
        // The rule reaches further back than the existing backups, so keep the oldest.
        if periods.len() < count {
            kept.extend(backups.first().map(|(index, _)| *index));
        }
    }
    kept
}

/// Returns the longest subsequence of `backups` with non-decreasing dates, preferring earlier backups if there is a
/// tie. The backups that are left out were probably taken on a machine with a wrong clock. Comparing dates with the
/// local clock wouldn't identify them reliably, because that clock may itself be wrong.
fn with_rising_dates(backups: &[Dated]) -> Vec<Dated> {
    // `latest_starts[n]` is the latest date that is followed by a non-decreasing sequence of `n` dates.
    let mut latest_starts = Vec::new();
    let mut lengths = Vec::new();
    for (_, time) in backups.iter().rev() {
        let followers = latest_starts.partition_point(|start| start >= time);
        match latest_starts.get_mut(followers) {
            Some(start) => *start = *time,
            None => latest_starts.push(*time),
        }
        lengths.push(followers + 1);
    }

    let mut rising = Vec::new();
    for (backup, length) in backups.iter().zip(lengths.into_iter().rev()) {
        if rising.len() + length == latest_starts.len() {
            rising.push(*backup);
        }
    }
    rising
}

fn hour_of(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs() / HOUR_SECONDS
}

fn day_of(time: SystemTime) -> u64 {
    hour_of(time) / 24
}

fn week_of(time: SystemTime) -> u64 {
    // 1 January 1970 was a Thursday.
    (day_of(time) + 3) / 7
}

/// Returns the UTC year and month of `time` as one number, for example 202701.
fn month_of(time: SystemTime) -> u64 {
    humantime::format_rfc3339(time).to_string()[..7].replace('-', "").parse().expect("a date begins with digits")
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Simulates taking a backup at each of `hours`, counted from the start of 2027, and pruning after each. Returns
    /// the times of the remaining backups, newest first.
    fn left_of(hours: impl IntoIterator<Item = u64>, retention: Retention) -> Vec<String> {
        let first = humantime::parse_rfc3339("2027-01-01T00:30:00Z").unwrap();
        let mut backups = Vec::new();
        for hour in hours {
            backups.push(Candidate { time: first + Duration::from_secs(hour * HOUR_SECONDS), is_intact: true });
            backups = kept_by(&retention, &backups).into_iter().map(|index| backups[index]).collect();
        }
        backups
            .iter()
            .rev()
            .map(|backup| humantime::format_rfc3339(backup.time).to_string()[5..13].to_owned())
            .collect()
    }

    fn left_by(retention: Retention) -> Vec<String> {
        left_of(0..100 * 24, retention)
    }

    #[test]
    fn a_wrongly_dated_backup_displaces_no_other_and_is_eventually_pruned() {
        let left = |days: &[u64]| {
            left_of(days.iter().map(|day| (day - 1) * 24), Retention { daily: 3, ..Retention::default() })
        };
        assert_eq!(left(&[20, 21, 22, 1]), ["01-01T00", "01-22T00", "01-21T00", "01-20T00"]);
        assert_eq!(left(&[20, 21, 22, 21]), ["01-21T00", "01-22T00", "01-21T00", "01-20T00"]);
        for wrong in [1, 300] {
            assert_eq!(left(&[20, 21, 22, wrong, 23, 24, 25]), ["01-25T00", "01-24T00", "01-23T00"]);
        }
    }

    #[test]
    fn each_rule_keeps_the_last_backup_of_its_periods() {
        let none = Retention::default();
        assert_eq!(left_by(Retention { last: 2, ..none }), ["04-10T23", "04-10T22"]);
        assert_eq!(left_by(Retention { daily: 3, ..none }), ["04-10T23", "04-09T23", "04-08T23"]);
        // 4 April is a Sunday.
        assert_eq!(left_by(Retention { weekly: 3, ..none }), ["04-10T23", "04-04T23", "03-28T23"]);
        assert_eq!(
            left_by(Retention { monthly: 9, ..none }),
            ["04-10T23", "03-31T23", "02-28T23", "01-31T23", "01-01T00"]
        );

        let all = left_by(Retention { last: 1, hourly: 2, daily: 2, weekly: 2, monthly: 2 });
        assert_eq!(all, ["04-10T23", "04-10T22", "04-09T23", "04-04T23", "03-31T23"]);
    }
}
