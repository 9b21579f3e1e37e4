//! Checks that the order of a history's entries agrees with their timestamps, or sorts the entries by timestamp.
//!
//! Jepsen reads its clock shortly before it appends an entry, so adjacent entries often have their timestamps out of
//! order. However, an operation only runs after its invocation was appended, so its completion can't be older than any
//! entry that precedes the invocation. A history that was concatenated from the files of several processes breaks this
//! rule.

use std::collections::HashMap;

use super::entries::Entry;
use crate::history::ReadError;

/// Maximum tolerated clock skew in a Jepsen history, in nanoseconds. Skew shows up when an operation's completion has
/// an earlier timestamp than an entry that was logged before the operation started.
const SLACK_NANOS_MAX: f64 = 1e8;
/// Maximum tolerated clock skew, as a fraction of the history's duration. Unlike an absolute limit, this works for
/// timestamps in any unit.
const SLACK_SHARE_MAX: f64 = 0.1;

/// An entry's timestamp and line number.
type TimedLine = (f64, usize);

/// Checks that the timestamps in a Jepsen history agree with the order of its entries, by tracking the largest
/// discrepancy.
#[derive(Default)]
pub(super) struct TimeOrderCheck<'a> {
    earliest: Option<f64>,
    latest: Option<TimedLine>,
    /// For each Jepsen process with an operation in flight, the highest timestamp that was logged before that operation
    /// started, along with its line number.
    before_calls: HashMap<&'a str, TimedLine>,
    /// The largest clock skew found so far, as (amount, line of the completion, line of the earlier entry). Skew shows
    /// up when an operation's completion has an earlier timestamp than an entry that was logged before the operation
    /// started.
    worst: Option<(f64, usize, usize)>,
    /// The line number of the first entry whose timestamp is not a number.
    first_unreadable: Option<usize>,
}

impl<'a> TimeOrderCheck<'a> {
    /// Records the next invocation or completion in the history.
    pub(super) fn record(&mut self, entry: &Entry<'a>) {
        let before_call = self.before_calls.remove(entry.process);
        if entry.has_unreadable_time {
            self.first_unreadable.get_or_insert(entry.line);
        }
        let Some(time) = entry.time else { return };

        if entry.kind == "invoke" {
            self.before_calls.extend(self.latest.map(|latest| (entry.process, latest)));
        } else if let Some((later, line)) = before_call
            && entry.kind == "ok"
            && self.worst.is_none_or(|(worst, ..)| later - time > worst)
        {
            self.worst = Some((later - time, entry.line, line));
        }

        self.earliest = Some(self.earliest.map_or(time, |earliest| earliest.min(time)));
        if self.latest.is_none_or(|(latest, _)| time > latest) {
            self.latest = Some((time, entry.line));
        }
    }

    /// Returns an error if a timestamp is not a number, or if the timestamps contradict the order of the entries by
    /// more than the tolerated clock skew.
    pub(super) fn check(&self) -> Result<(), ReadError> {
        if let Some(line) = self.first_unreadable {
            let what = "expected a number as :time; if the lines are in real-time order, add --by-line";
            return Err(ReadError { line, what: what.into() });
        }

        let span = self.latest.zip(self.earliest).map_or(0.0, |((latest, _), earliest)| latest - earliest);
        match self.worst {
            Some((early, line, later_line)) if early > SLACK_NANOS_MAX.min(span * SLACK_SHARE_MAX) => {
                let what = format!(
                    "by its :time this operation ended before line {later_line}, which precedes its call. If the files of \
                     several processes with one clock were joined, give each a :process of its own, and add --by-time. If \
                     the lines are in order and the clocks differ, add --by-line"
                );
                Err(ReadError { line, what })
            }
            _ => Ok(()),
        }
    }
}

/// Sorts entries by timestamp. If one operation completes at the exact time another is invoked, the two count as
/// concurrent.
pub(super) fn sorted(entries: Vec<Entry<'_>>) -> Result<Vec<Entry<'_>>, ReadError> {
    let mut last_places = HashMap::new();
    let mut placed = Vec::new();
    for entry in entries {
        let missing_time_error =
            || ReadError { line: entry.line, what: "expected a number as :time, for --by-time".into() };
        let own = (entry.time.ok_or_else(missing_time_error)?, entry.kind != "invoke");

        // Entries of the same process keep their relative order.
        let place = last_places.entry(entry.process).or_insert(own);
        if own > *place {
            *place = own;
        }
        placed.push((*place, entry));
    }

    placed.sort_by(|(one, _), (other, _)| one.0.total_cmp(&other.0).then(one.1.cmp(&other.1)));
    Ok(placed.into_iter().map(|(_, entry)| entry).collect())
}
