//! Lists a store's manifests in the order in which the backups were taken, and selects one.
//!
//! A manifest's name contains the time on the machine that took the backup, whose clock may be wrong. So if a new
//! backup finds a backup with a later date, it assigns itself a *rank* (a sort time) just above that one. All other
//! backups are ranked by their dates. A rank in the future is only honoured while some backup is dated in the future,
//! because `kv` release 0.1.2 doesn't write ranks.

use std::{
    collections::BTreeMap,
    str::FromStr,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use kv_common::text::{CLOCK_SKEW_MAX, is_in_future, past_time};
use object_store::ObjectMeta;

use super::{Store, is_hex};
use crate::backup::error::{Error, Result};

pub(super) const MANIFESTS: &str = "backups";
pub(super) const ORDER: &str = "order";
pub(super) const PROTECTED: &str = "protected";
/// Number of hex digits in a backup id.
pub(super) const ID_DIGITS: usize = 16;
/// Minimum number of leading hex digits of a backup id that are needed to select the backup.
const SHORT_ID_DIGITS_MIN: usize = 4;

/// Selects one of the backups in a store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum At {
    /// The most recently taken backup, even if clock skew gave it an earlier timestamp than another backup.
    ///
    /// If its timestamp is in the future, a warning is emitted, and `kv restore` requires an explicit `--at`.
    #[default]
    Newest,
    /// The latest backup whose timestamp is at or before this time, compared to the second. If clock skew between
    /// backups makes the choice ambiguous, the backup must be selected by id instead.
    Time(SystemTime),
    /// The backup whose id starts with these hex digits.
    Id(String),
}

/// A manifest as it appears in the store's listing, before its contents are read.
pub(super) struct ListedManifest {
    pub(super) time: SystemTime,
    pub(super) rank: SystemTime,
    pub(super) id: String,
    pub(super) is_protected: bool,
    pub(super) object: ObjectMeta,
}

impl Store {
    pub(super) fn choose<'a>(&self, all: &'a [ListedManifest], at: &At) -> Result<&'a ListedManifest> {
        if let At::Time(time) = at
            && let Some(listed) = self.last_up_to(all, *time)?
        {
            return Ok(listed);
        }

        let mut fitting = all.iter().rev().filter(|listed| match at {
            At::Newest => true,
            At::Time(_) => false,
            At::Id(id) => id.len() >= SHORT_ID_DIGITS_MIN && listed.id.starts_with(id),
        });
        let what = match (fitting.next(), fitting.next()) {
            (Some(_), Some(_)) if matches!(at, At::Id(_)) => "several backups with that id prefix; write more digits",
            (Some(listed), _) => return Ok(listed),
            _ if all.is_empty() => "no backup",
            _ => "no such backup; `kv backup list` shows those it has",
        };
        Err(Error::Invalid(format!("{} has {what}", self.url)))
    }

    /// Returns the latest backup dated at or before `time`. Fails if the backups' dates contradict their order in a way
    /// that affects the result.
    fn last_up_to<'a>(&self, all: &'a [ListedManifest], time: SystemTime) -> Result<Option<&'a ListedManifest>> {
        let mut chosen: Option<&ListedManifest> = None;
        let mut ambiguous = None;
        // The latest date seen so far. Future dates are known to be wrong, so they don't cast doubt on other backups.
        let mut reached = UNIX_EPOCH;

        for listed in all {
            for date in [listed.time, listed.rank] {
                if !is_in_future(date) || is_up_to(date, time) {
                    reached = reached.max(date);
                }
            }
            if !is_up_to(listed.time, time) {
                continue;
            }

            let follows_later_one = !is_up_to(reached, time);
            if !follows_later_one && listed.time + CLOCK_SKEW_MAX >= reached {
                chosen = Some(listed);
                ambiguous = None;
            } else if follows_later_one && chosen.is_some_and(|chosen| listed.time < chosen.time) {
                // Neither this backup's date nor its position in the order suggests that it is the right one.
                self.tracker.warn(format!("{}, so it is passed over", listed.out_of_order_message()));
            } else {
                ambiguous = Some(listed);
            }
        }

        let Some(ambiguous) = ambiguous else { return Ok(chosen) };
        let advice = "choose one with --at ID; `kv backup list` shows them in the order in which they were taken";
        Err(Error::Invalid(format!("{}, so a clock was wrong; {advice}", ambiguous.out_of_order_message())))
    }

    /// Lists all manifests in the order in which the backups were taken, oldest first.
    pub(super) async fn manifests(&self) -> Result<Vec<ListedManifest>> {
        // A rank is written before its manifest, so listing the manifests first guarantees that no rank is missed.
        let manifests = self.objects_in(MANIFESTS).await?;
        let order = self.objects_in(ORDER).await?;
        let ranks: BTreeMap<_, _> = order.keys().filter_map(|name| rank_of(name)).collect();
        let protected = self.objects_in(PROTECTED).await?;

        let listed = |(name, object): (String, ObjectMeta)| {
            let (time, id) = name.strip_suffix(".json")?.rsplit_once('-').filter(|(_, id)| is_hex(id, ID_DIGITS))?;
            let time = humantime::parse_rfc3339(&time.replace('_', ":")).ok()?;
            let rank = ranks.get(id).copied().unwrap_or(time);
            Some(ListedManifest { time, rank, id: id.to_owned(), is_protected: protected.contains_key(id), object })
        };
        let mut all: Vec<_> = manifests.into_iter().filter_map(listed).collect();
        if !all.iter().any(|listed| is_in_future(listed.time)) {
            all.iter_mut().filter(|listed| is_in_future(listed.rank)).for_each(|listed| listed.rank = listed.time);
        }
        all.sort_by_key(|listed| listed.rank);
        Ok(all)
    }

    /// Ensures that a new backup sorts last in the store's listing, even under clock skew. `highest` is the latest time
    /// by which any existing backup is sorted. If the new backup's `time` is not later than that, records that it must
    /// be sorted just after `highest` instead.
    pub(super) async fn rank_above(&self, highest: Option<SystemTime>, id: &str, time: SystemTime) -> Result<()> {
        let Some(highest) = highest.filter(|highest| *highest >= time) else { return Ok(()) };
        let millis = highest.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() + 1;
        self.put(ORDER, &format!("{id}-{millis}"), "").await?;
        Ok(())
    }
}

/// Parses the name of an object in `order/` into a backup id and the time that overrides that backup's timestamp for
/// sorting.
pub(super) fn rank_of(name: &str) -> Option<(&str, SystemTime)> {
    let (id, millis) = name.split_once('-').filter(|(id, _)| is_hex(id, ID_DIGITS))?;
    Some((id, UNIX_EPOCH.checked_add(Duration::from_millis(millis.parse().ok()?))?))
}

/// Returns whether `date` is less than one second after `time`, or earlier. This treats `time` as covering a whole
/// second.
pub(super) fn is_up_to(date: SystemTime, time: SystemTime) -> bool {
    date.duration_since(time).unwrap_or_default().as_secs() == 0
}

impl ListedManifest {
    fn out_of_order_message(&self) -> String {
        let time = humantime::format_rfc3339_seconds(self.time);
        format!("backup {} is dated {time}, but was taken after one with a later date", self.id)
    }

    /// Returns a warning if the backup is dated in the future.
    pub(super) fn future_date_warning(&self) -> Option<String> {
        let time = humantime::format_rfc3339_seconds(self.time);
        let causes = "check the clock of this machine, and of the one that took it";
        is_in_future(self.time).then(|| format!("backup {} is dated {time}, in the future; {causes}", self.id))
    }
}

/// Parses an age such as `5m`, and returns the time that long ago. The unit is required, because a bare number is more
/// likely to be an id prefix.
pub(super) fn time_of_age(text: &str) -> Option<SystemTime> {
    let age = kv_common::text::duration(text).ok().filter(|_| text.ends_with(char::is_alphabetic))?;
    Some(UNIX_EPOCH + UNIX_EPOCH.elapsed().unwrap_or_default().saturating_sub(age))
}

/// Parses a backup id or its first four or more digits, `newest`, an age such as `5m`, or a time. A time must not be in
/// the future, and needs `Z` or an offset unless the local time zone is UTC. A time given only to the day or minute
/// means the last second of that period.
impl FromStr for At {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let text = text.trim();
        if ["newest", "latest"].contains(&text) {
            return Ok(Self::Newest);
        }
        if (SHORT_ID_DIGITS_MIN..=ID_DIGITS).contains(&text.len()) && is_hex(text, text.len()) {
            return Ok(Self::Id(text.to_lowercase()));
        }
        if let Some(time) = time_of_age(text) {
            // Subtract a second, because `At::Time` includes the whole second that starts at its time.
            return Ok(Self::Time((time - Duration::from_secs(1)).max(UNIX_EPOCH)));
        }

        let advice = "An age such as 5m works too, and so does an id from `kv backup list`";
        let span = past_time(text).map_err(|cause| Error::Invalid(format!("{cause}. {advice}")))?;
        Ok(Self::Time(*span.end()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_date_or_a_minute_stands_for_its_last_second() {
        let time = |text| At::Time(humantime::parse_rfc3339(text).unwrap());
        assert_eq!("2020-01-31Z".parse::<At>().unwrap(), time("2020-01-31T23:59:59Z"));
        for minute in ["2020-01-31 03:00Z", "2020-01-31T03:00Z", "2020-01-31 03:00 UTC", "2020-01-31T05:00+02:00"] {
            assert_eq!(minute.parse::<At>().unwrap(), time("2020-01-31T03:00:59Z"), "{minute}");
        }
        for second in ["2020-01-31T03:00:07Z", "2020-01-31 03:00:07Z", "2020-01-31T03:00:07+00:00"] {
            assert_eq!(second.parse::<At>().unwrap(), time("2020-01-31T03:00:07Z"), "{second}");
        }
        assert_eq!("5D1c".parse::<At>().unwrap(), At::Id("5d1c".to_owned()));

        for wrong in ["", "5d1", "2020-02-30Z", "2999-01-31T03:00Z", "2020-01-31T03", "2020-01-31T03:00 CET"] {
            assert!(wrong.parse::<At>().is_err(), "{wrong}");
        }
    }
}
