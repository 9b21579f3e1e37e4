//! Selects the two backups that bracket a time range, and checks that they belong to the same history of the cluster.

use std::{
    ops::RangeInclusive,
    str::FromStr,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use humantime::format_rfc3339_seconds;
use kv_core::{
    leap::{LEAP_MIN, Leap},
    types::ClusterId,
};

use super::{
    Store,
    listing::{At, ListedManifest, time_of_age},
    manifest::Backup,
};
use crate::backup::error::{Error, Result};

const SECOND: Duration = Duration::from_secs(1);
/// The last second of the year 9999, as time since the Unix epoch. Later times can't be formatted.
const LAST_DATE: Duration = Duration::from_secs(253_402_300_799);
const CHOOSE_BY_ID: &str = "give --from and --to the ids of two backups of `kv backup list`";

/// Selects either the earlier or the later of the two backups that form a [`Window`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum WindowEnd {
    /// Use this specific backup as one end of the window.
    Backup(At),
    /// Use the nearest backup outside this time range. For the start of a [`Window`], that is the last backup before
    /// the range. For the end, it is the first backup after the range.
    Time(RangeInclusive<SystemTime>),
}

/// Two backups from the same history of a cluster that bracket a period of changes, created by [`Store::window`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Window {
    /// The backup taken before the changes.
    pub earlier: Backup,
    /// The backup taken after the changes.
    pub later: Backup,
}

impl Store {
    /// Selects two backups that bracket a period. Where `from` is a time, this picks the last backup that definitely
    /// precedes it. Where `to` is a time, this picks the first backup after it.
    ///
    /// # Errors
    /// Fails with `Invalid` if either backup doesn't exist or belongs to a different cluster, or if the cluster was
    /// recovered or restored between the two backups.
    pub async fn window(&self, from: &WindowEnd, to: &WindowEnd, cluster: ClusterId) -> Result<Window> {
        let all = self.tracker.run(self.manifests()).await?;
        let earlier = match from {
            WindowEnd::Backup(at) => self.find(at).await,
            WindowEnd::Time(span) => self.tracker.run(self.last_before(&all, *span.start())).await,
        };
        let earlier = of_cluster(earlier, cluster, "--from")?;
        let later = match to {
            WindowEnd::Backup(at) => self.find(at).await,
            WindowEnd::Time(span) => self.tracker.run(self.first_after(&all, *span.end())).await,
        };
        let later = of_cluster(later, cluster, "--to")?;

        // A backup that isn't in the listing was taken after the listing was made, so it sorts last.
        let place = |backup: &Backup| all.iter().position(|listed| listed.id == backup.id).unwrap_or(all.len());
        let is_reversed = matches!((from, to), (WindowEnd::Time(from), WindowEnd::Time(to)) if from.start() > to.end());
        if is_reversed || place(&earlier) > place(&later) {
            return Err(Error::Invalid("--from is later than --to; swap them".to_owned()));
        }
        if earlier.id == later.id {
            return Err(Error::Invalid(format!(
                "--from and --to both choose backup {}; if none follows the mistake, take one with `kv backup`",
                later.id
            )));
        }

        let window = Window { earlier, later };
        window.pairs()?;
        Ok(window)
    }

    async fn last_before(&self, all: &[ListedManifest], time: SystemTime) -> Result<Backup> {
        for listed in all[..count_before(all, time)?].iter().rev() {
            let backup = self.read_manifest(listed).await??;
            if backup.end_time().unwrap_or_else(|| stored_by(listed)) <= time {
                return Ok(backup);
            }
        }
        Err(Error::Invalid(format!(
            "{} has no backup that was certainly taken before {}; it may be pruned. With an id of `kv backup list` \
             as --from, only the changes after that backup are undone",
            self.url,
            format_rfc3339_seconds(time.min(SystemTime::now()))
        )))
    }

    async fn first_after(&self, all: &[ListedManifest], time: SystemTime) -> Result<Backup> {
        let Some(listed) = all.get(count_before(all, time)?) else {
            return Err(Error::Invalid(format!(
                "{0} has no backup after {1}, and it is {2} now; once that time has passed, take a backup with \
                 `kv backup {0}`, or wait for the next backup",
                self.url,
                format_rfc3339_seconds(time.min(UNIX_EPOCH + LAST_DATE)),
                format_rfc3339_seconds(SystemTime::now())
            )));
        };
        self.read_manifest(listed).await?
    }
}

/// Checks that a found backup belongs to `cluster`, and prefixes any `Invalid` error with the name of the command-line
/// `option`.
fn of_cluster(found: Result<Backup>, cluster: ClusterId, option: &str) -> Result<Backup> {
    match found {
        Ok(backup) if backup.cluster != cluster => Err(Error::Invalid(format!(
            "{option}: backup {} is of another cluster, {}, and this is {cluster}; check the endpoints, or {CHOOSE_BY_ID}",
            backup.id, backup.cluster
        ))),
        Err(Error::Invalid(what)) => Err(Error::Invalid(format!("{option}: {what}"))),
        other => other,
    }
}

/// Returns the number of backups dated before `time`. `all` must list the backups in the order in which they were
/// taken. Fails if a backup dated before `time` was taken after one that isn't, since a clock must have been wrong.
fn count_before(all: &[ListedManifest], time: SystemTime) -> Result<usize> {
    if !all.is_sorted_by_key(|listed| listed.time >= time) {
        return Err(Error::Invalid(format!("a clock was wrong for a backup around that time; {CHOOSE_BY_ID}")));
    }
    Ok(all.partition_point(|listed| listed.time < time))
}

/// Returns the latest time at which a backup's manifest can have been written to the store. Backups from release 0.1.5
/// or earlier don't record an end time, so this is the only upper bound on the writes that they contain.
fn stored_by(listed: &ListedManifest) -> SystemTime {
    let modified = listed.object.last_modified;
    // Some stores round modification times down to whole seconds.
    let rounding = if modified.timestamp_subsec_nanos() == 0 { SECOND } else { Duration::ZERO };
    SystemTime::from(modified) + rounding
}

impl Window {
    /// Matches each shard of the later backup with the shard that owned its keys in the earlier backup. Returns pairs
    /// of manifest indexes, `(earlier, later)`. Fails if the cluster was recovered or restored between the two backups.
    pub(crate) fn pairs(&self) -> Result<Vec<(usize, usize)>> {
        let Self { earlier, later } = self;
        let parents: Vec<_> = earlier.manifest.shards.iter().map(|shard| shard.to_backup_shard()).collect();

        let pairs = later.manifest.shards.iter().enumerate().map(|(at, shard)| {
            let child = shard.to_backup_shard();
            let parent = parents.iter().position(|parent| parent.contains(&child))?;
            let first = earlier.manifest.shards[parent].revision;
            (shard.arc.is_none() || is_one_history(earlier.time, first, later.time, shard.revision))
                .then_some((parent, at))
        });
        pairs.collect::<Option<_>>().ok_or_else(|| {
            Error::Invalid(format!(
                "a recovery or a restore lies between the backups {0} and {1}, so they belong to different histories; \
                 choose two on one side of it, or use `kv restore` with --prefix and --at {0}",
                earlier.id, later.id
            ))
        })
    }
}

/// Returns whether ordinary writes can explain how much a shard's revision grew between two backups. If not, the
/// cluster was recovered or restored in between. Both make revisions jump ahead, usually to a clock reading in
/// microseconds.
///
/// The size of the increase isn't enough to decide, because an hour of heavy writes can equal the smallest jump,
/// [`LEAP_MIN`]. But no shard sustains one write per microsecond, so a revision that caught up with the clock must have
/// jumped.
fn is_one_history(began: SystemTime, first: u64, ended: SystemTime, last: u64) -> bool {
    let micros = |time: SystemTime| time.duration_since(UNIX_EPOCH).unwrap_or_default().as_micros() as u64;
    let smallest_bump = Leap::new(micros(began), 0);
    let has_caught_up = first < smallest_bump.floor && smallest_bump.floor <= last;
    let writes_max = micros(ended).saturating_sub(micros(began)).clamp(LEAP_MIN / 2, smallest_bump.step);
    !has_caught_up && last.checked_sub(first).is_some_and(|writes| writes < writes_max)
}

/// Parses the same syntax as [`At`], but treats a time as a range. For example, a date without a time means that whole
/// day, and a time without seconds means that whole minute. A time with whole seconds means that whole second.
impl FromStr for WindowEnd {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let at: At = text.parse()?;
        if let Ok(span) = kv_common::text::past_time(text) {
            let last_second = if text.contains('.') { Duration::ZERO } else { SECOND };
            return Ok(Self::Time(*span.start()..=*span.end() + last_second));
        }
        Ok(match (at, time_of_age(text.trim())) {
            (At::Time(_), Some(time)) => Self::Time(time..=time),
            (at, _) => Self::Backup(at),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn time(clock: &str) -> SystemTime {
        humantime::parse_rfc3339(&format!("2026-06-30T{clock}Z")).unwrap()
    }

    #[test]
    fn a_minute_or_a_second_lies_inside_the_window_as_a_whole() {
        for (typed, first, last) in [
            ("14:02", "14:02:00", "14:03:00"),
            ("14:02:07", "14:02:07", "14:02:08"),
            ("14:02:07.5", "14:02:07.5", "14:02:07.5"),
        ] {
            let end: WindowEnd = format!("2026-06-30T{typed}Z").parse().unwrap();
            assert_eq!(end, WindowEnd::Time(time(first)..=time(last)));
        }
    }

    #[test]
    fn an_age_needs_a_unit_and_an_id_takes_precedence() {
        assert_matches!("5m".parse(), Ok(WindowEnd::Time(_)));
        assert_matches!("999999w".parse(), Ok(WindowEnd::Time(span)) if *span.start() == UNIX_EPOCH);
        assert_matches!("100d".parse(), Ok(WindowEnd::Backup(At::Id(_))));
        assert!("90".parse::<WindowEnd>().is_err());
    }

    #[test]
    fn revision_bumps_are_distinguished_from_many_writes() {
        let began = time("14:00:00");
        let clock = Leap::new(began.duration_since(UNIX_EPOCH).unwrap().as_micros() as u64, 0).floor;
        let holds = |first, ended, last| is_one_history(began, first, time(ended), last);

        assert!(holds(7, "14:00:10", 7));
        assert!(holds(7, "18:00:00", 5 * LEAP_MIN));
        assert!(!holds(7, "14:00:10", 6));
        assert!(!holds(7, "14:00:10", LEAP_MIN));
        assert!(!holds(7, "18:00:00", 7 + (1 << 31)), "a leap without a clock");
        assert!(!holds(clock - 9, "18:00:00", clock + 9), "a leap soon after another");
    }
}
