//! The seat-booking workload, which tests scans in transactions. Several guests concurrently count a show's bookings,
//! and add one unless the show is full. Each booking has a key of its own, so only the scan makes the guests conflict.
//!
//! A booking stores the number of bookings that its transaction saw. The checker requires that:
//!
//! - a show's bookings store 0, 1, 2 and so on, each number once, and stay within the capacity;
//! - every acknowledged booking exists, and none that was reported as not applied;
//! - a show that was reported as full has all of its seats booked.
//!
//! A cluster below feature level 7 rejects the transactions, which is not a violation.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use kv_client::{Error, ErrorKind, Keys, Outcome};

use super::{Finding, Task, number, text};

/// The capacity of each show.
const SEATS: u64 = 6;
/// Number of tasks that book each show concurrently.
const GUESTS: usize = 4;
/// Number of pauses between two shows.
const PAUSES_PER_SHOW: usize = 10;

/// The bookings of one show, as its guests know them.
#[derive(Debug)]
struct Show {
    prefix: String,
    /// The key of each attempt, and its response.
    attempts: Vec<(String, Response)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Response {
    Booked,
    Full,
    Unsupported,
    NotApplied,
    Unknown,
}

pub(super) async fn run(mut task: Task) -> Finding {
    let mut shows = Vec::new();
    for show in 0.. {
        // The last show is booked on a healthy cluster, so that even a short run fills one.
        let is_last = !task.continue_after_pauses(PAUSES_PER_SHOW).await;
        let prefix = task.key(&format!("{{seats{show}}}/"));
        let guests = (0..GUESTS).map(|guest| fill(task.fork(), &prefix, guest));
        let attempts = join_all(guests).await.into_iter().flatten().collect();
        shows.push(Show { prefix, attempts });
        if is_last {
            break;
        }
    }

    let end = task.scan().await;
    let end = end.map(|entries| entries.iter().map(|entry| (text(&entry.key), number(&entry.value))).collect());
    task.complete(judge(&shows, &end))
}

/// Books seats until the show is full, or until a call fails while the workload is stopping.
async fn fill(mut task: Task, prefix: &str, guest: usize) -> Vec<(String, Response)> {
    let mut attempts = Vec::new();
    // A cluster that ignores the bookings never reports "full", so also stop after booking all seats alone.
    let mut booked = 0;
    while booked <= SEATS {
        let key = format!("{prefix}{guest}/{}", attempts.len());
        let response = book(&mut task, prefix, &key).await;
        attempts.push((key, response));
        match response {
            Response::Booked => booked += 1,
            Response::NotApplied | Response::Unknown if task.pause_and_continue().await => {}
            _ => break,
        }
    }
    attempts
}

async fn book(task: &mut Task, prefix: &str, key: &str) -> Response {
    // An increment moves the transaction's primary shard away from the range.
    let counter = task.random.bool().then(|| task.key("bookings"));
    let client = task.client();
    let booking = client.transaction(async |txn| {
        let taken = txn.count(Keys::prefix(prefix)).await?;
        if taken < SEATS {
            txn.put(key, taken.to_string());
            counter.iter().for_each(|counter| txn.increment(counter, 1));
        }
        Ok(taken < SEATS)
    });
    let result = booking.await;
    let needs_upgrade =
        |error: &Error| error.kind() == ErrorKind::Unsupported || error.message().contains("needs level");
    if result.as_ref().is_err_and(|error| needs_upgrade(error) && error.outcome() == Outcome::NotApplied) {
        return Response::Unsupported;
    }
    match task.record_failure(result) {
        Ok(true) => Response::Booked,
        Ok(false) => Response::Full,
        Err(error) if error.outcome() == Outcome::NotApplied => Response::NotApplied,
        Err(_) => Response::Unknown,
    }
}

/// Checks all shows against `end`, the final value of each key or the error from the final scan.
fn judge(shows: &[Show], end: &Result<BTreeMap<String, Option<i64>>, String>) -> Finding {
    let count = |wanted| shows.iter().flat_map(|show| &show.attempts).filter(|(_, it)| *it == wanted).count();
    let (booked, full) = (count(Response::Booked), count(Response::Full));
    let summary = format!("{booked} bookings, {full} rejected as full, {} unknown", count(Response::Unknown));
    let mut finding = Finding::new("seats", summary);
    if count(Response::Unsupported) == 0 {
        finding.require_nonzero(booked, "no booking was acknowledged");
    }

    match end {
        Ok(end) => {
            for why in shows.iter().filter_map(|show| judge_show(show, end).err()) {
                finding.record_violation(why);
            }
        }
        Err(error) => finding.unread = Some(error.clone()),
    }
    finding
}

fn judge_show(Show { prefix, attempts }: &Show, end: &BTreeMap<String, Option<i64>>) -> Result<(), String> {
    let mut seen: Vec<_> = end.iter().filter(|(key, _)| key.starts_with(prefix)).map(|(_, seen)| *seen).collect();
    seen.sort_unstable();
    let bookings = seen.len() as u64;
    if bookings > SEATS || !seen.iter().zip(0..).all(|(seen, position)| *seen == Some(position)) {
        return Err(format!("the bookings of {prefix} saw {seen:?} earlier ones, and there are {SEATS} seats"));
    }

    for (key, response) in attempts {
        if *response != Response::Unknown && end.contains_key(key) != (*response == Response::Booked) {
            return Err(format!("the booking {key} contradicts its response, {response:?}"));
        }
        if *response == Response::Full && bookings < SEATS {
            return Err(format!("{prefix} was reported as full, but has {bookings} bookings"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use kv_judge::checkers::Verdict;

    use super::{Response::*, *};

    /// Judges one show. Each attempt has a response, and the value of its key in the end, if that exists.
    fn judged(attempts: &[(Response, Option<i64>)]) -> Finding {
        let keyed = || attempts.iter().enumerate().map(|(at, attempt)| (format!("show/{at}"), *attempt));
        let end = keyed().filter_map(|(key, (_, stored))| Some((key, Some(stored?)))).collect();
        let attempts = keyed().map(|(key, (response, _))| (key, response)).collect();
        judge(&[Show { prefix: "show/".to_owned(), attempts }], &Ok(end))
    }

    #[test]
    fn bookings_must_have_seen_all_earlier_ones() {
        assert_eq!(judged(&[(Booked, Some(1)), (Unknown, Some(0)), (Unknown, None)]).verdict(), Verdict::Ok);
        judged(&[(Booked, Some(0)), (Booked, Some(0))]).assert_refuses("saw [Some(0), Some(0)]");
        let too_many: Vec<_> = (0..=SEATS).map(|seen| (Booked, Some(seen as i64))).collect();
        judged(&too_many).assert_refuses("there are 6 seats");
    }

    #[test]
    fn responses_must_match_the_bookings() {
        judged(&[(Booked, None)]).assert_refuses("contradicts its response");
        judged(&[(Booked, Some(0)), (NotApplied, Some(1))]).assert_refuses("contradicts its response");
        judged(&[(Booked, Some(0)), (Full, None)]).assert_refuses("was reported as full");
    }
}
