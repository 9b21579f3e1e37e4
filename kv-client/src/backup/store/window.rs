//! Chooses the two backups around a span of time, and checks that they are of one history.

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
/// The last second of the year 9999, beyond which no time can be printed.
const LAST_DATE: Duration = Duration::from_secs(253_402_300_799);
const CHOOSE_BY_ID: &str = "give --from and --to the ids of two backups of `kv backup list`";

/// One end of a [`Window`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum WindowEnd {
    /// This backup.
    Backup(At),
    /// The nearest backup that leaves all of this time inside the window.
    Time(RangeInclusive<SystemTime>),
}

/// Two backups of one history; made by [`Store::window`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Window {
    /// The backup from before the changes.
    pub earlier: Backup,
    /// The backup from after them.
    pub later: Backup,
}

impl Store {
    /// The last backup that certainly precedes `from`, and the first that follows `to`.
    ///
    /// # Errors
    /// `Invalid` if either is missing or of another cluster, or if a recovery or a restore lies between them.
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

        // A backup that the listing lacks was taken since.
        let place = |backup: &Backup| all.iter().position(|listed| listed.id == backup.id).unwrap_or(all.len());
        let is_reversed = matches!((from, to), (WindowEnd::Time(from), WindowEnd::Time(to)) if from.start() > to.end());
        if is_reversed || place(&earlier) > place(&later) {
            return Err(Error::Invalid("--from lies after --to; swap them".to_owned()));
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

/// Refuses another cluster's backup, and names the option in each refusal.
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

/// The number of backups that are dated before a time. They must also have been taken before all others.
fn count_before(all: &[ListedManifest], time: SystemTime) -> Result<usize> {
    if !all.is_sorted_by_key(|listed| listed.time >= time) {
        return Err(Error::Invalid(format!("a clock was wrong for a backup around that time; {CHOOSE_BY_ID}")));
    }
    Ok(all.partition_point(|listed| listed.time < time))
}

/// A time by which the store had a manifest. For a backup of release 0.1.5 or earlier, only that bounds its cut.
fn stored_by(listed: &ListedManifest) -> SystemTime {
    let modified = listed.object.last_modified;
    // Some stores round down to seconds.
    let rounding = if modified.timestamp_subsec_nanos() == 0 { SECOND } else { Duration::ZERO };
    SystemTime::from(modified) + rounding
}

impl Window {
    /// For each shard of the later backup, the places in the manifests of the earlier shard that had its keys, and of itself.
    pub(crate) fn pairs(&self) -> Result<Vec<(usize, usize)>> {
        let Self { earlier, later } = self;
        let parents: Vec<_> = earlier.manifest.shards.iter().map(|shard| shard.to_read()).collect();

        let pairs = later.manifest.shards.iter().enumerate().map(|(at, shard)| {
            let child = shard.to_read();
            let parent = parents.iter().position(|parent| parent.contains(&child))?;
            let before = (earlier.time, earlier.manifest.shards[parent].revision);
            (shard.arc.is_none() || is_one_history(before, (later.time, shard.revision))).then_some((parent, at))
        });
        pairs.collect::<Option<_>>().ok_or_else(|| {
            Error::Invalid(format!(
                "a recovery or a restore lies between the backups {0} and {1}, so they are of different histories; choose \
                 two on one side of it, or use `kv restore` with --prefix and --at {0}",
                earlier.id, later.id
            ))
        })
    }
}

/// Whether writes alone explain the growth of a shard's revision between two times.
///
/// Its size can't tell: a busy shard draws [`LEAP_MIN`] revisions in an hour. But no shard draws one each microsecond, so
/// only a leap catches up with the clock.
fn is_one_history((began, first): (SystemTime, u64), (ended, last): (SystemTime, u64)) -> bool {
    let micros = |time: SystemTime| time.duration_since(UNIX_EPOCH).unwrap_or_default().as_micros() as u64;
    let smallest_bump = Leap::new(micros(began), 0);
    let has_caught_up = first < smallest_bump.floor && smallest_bump.floor <= last;
    let writes_max = micros(ended).saturating_sub(micros(began)).clamp(LEAP_MIN / 2, smallest_bump.step);
    !has_caught_up && last.checked_sub(first).is_some_and(|writes| writes < writes_max)
}

/// As for [`At`], but a day, a minute or a second stands for all of it.
impl FromStr for WindowEnd {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let at: At = text.parse()?;
        if let Some(span) = kv_client::text::date(text) {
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
    use super::*;

    fn time(clock: &str) -> SystemTime {
        humantime::parse_rfc3339(&format!("2027-01-31T{clock}Z")).unwrap()
    }

    #[test]
    fn a_minute_or_a_second_lies_inside_the_window_as_a_whole() {
        for (typed, first, last) in [
            ("14:02", "14:02:00", "14:03:00"),
            ("14:02:07", "14:02:07", "14:02:08"),
            ("14:02:07.5", "14:02:07.5", "14:02:07.5"),
        ] {
            let end: WindowEnd = format!("2027-01-31T{typed}").parse().unwrap();
            assert_eq!(end, WindowEnd::Time(time(first)..=time(last)));
        }
    }

    #[test]
    fn an_age_needs_a_unit_and_yields_to_an_id() {
        assert!(matches!("5m".parse(), Ok(WindowEnd::Time(_))));
        assert!(matches!("999999w".parse(), Ok(WindowEnd::Time(span)) if *span.start() == UNIX_EPOCH));
        assert!(matches!("100d".parse(), Ok(WindowEnd::Backup(At::Id(_)))));
        assert!("90".parse::<WindowEnd>().is_err());
    }

    #[test]
    fn revision_bumps_are_distinguished_from_many_writes() {
        let began = time("14:00:00");
        let clock = Leap::new(began.duration_since(UNIX_EPOCH).unwrap().as_micros() as u64, 0).floor;
        let holds = |first, ended, last| is_one_history((began, first), (time(ended), last));

        assert!(holds(7, "14:00:10", 7));
        assert!(holds(7, "18:00:00", 5 * LEAP_MIN));
        assert!(!holds(7, "14:00:10", 6));
        assert!(!holds(7, "14:00:10", LEAP_MIN));
        assert!(!holds(7, "18:00:00", 7 + (1 << 31)), "a leap without a clock");
        assert!(!holds(clock - 9, "18:00:00", clock + 9), "a leap soon after another");
    }
}
