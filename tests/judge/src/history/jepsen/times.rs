//! Compares the order of a history's entries with their times, or puts them into the order of their times.
//!
//! Jepsen reads its clock a little before it appends an entry, so neighbours are often out of order. But an operation
//! runs only after its call is appended. So its answer can't be older than any entry before that call, as it is in files
//! of several processes that were joined.

use std::collections::HashMap;

use super::entries::Entry;
use crate::history::ReadError;

/// An answer may seem so many nanoseconds too old, for clocks that differ a little.
const SLACK_NANOS_MAX: f64 = 1e8;
/// The slack is also at most this part of the whole history, which holds for times in any unit.
const SLACK_SHARE_MAX: f64 = 0.1;

/// A time, and the line of its entry.
type TimedLine = (f64, usize);

/// Finds the answer that contradicts the order of the entries most.
#[derive(Default)]
pub(super) struct TimeOrderCheck<'a> {
    earliest: Option<f64>,
    latest: Option<TimedLine>,
    /// For each open call, the latest entry before it.
    before_calls: HashMap<&'a str, TimedLine>,
    /// How much too old that answer is, its line, and the line that is later.
    worst: Option<(f64, usize, usize)>,
}

impl<'a> TimeOrderCheck<'a> {
    /// Takes the next call or answer.
    pub(super) fn record(&mut self, entry: &Entry<'a>) {
        let before_call = self.before_calls.remove(entry.process);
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

    /// Fails if the times contradict the order.
    pub(super) fn check(&self) -> Result<(), ReadError> {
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

/// Sorts entries by their times. Operations whose times touch count as concurrent.
pub(super) fn sorted(entries: Vec<Entry<'_>>) -> Result<Vec<Entry<'_>>, ReadError> {
    let mut last_places = HashMap::new();
    let mut placed = Vec::new();
    for entry in entries {
        let lacks_time = || ReadError { line: entry.line, what: "expected a number as :time, for --by-time".into() };
        let own = (entry.time.ok_or_else(lacks_time)?, entry.kind != "invoke");

        // The entries of one process keep their order.
        let place = last_places.entry(entry.process).or_insert(own);
        if own > *place {
            *place = own;
        }
        placed.push((*place, entry));
    }

    placed.sort_by(|(one, _), (other, _)| one.0.total_cmp(&other.0).then(one.1.cmp(&other.1)));
    Ok(placed.into_iter().map(|(_, entry)| entry).collect())
}
