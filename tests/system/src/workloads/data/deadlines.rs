//! The key expiry workload. Tasks write new keys with a TTL, renew some of them, and read each key until it disappears.
//!
//! A key's TTL is measured from when the write was sent, and its expiry from when the response that showed it absent
//! arrived. A slow call therefore never makes a key appear to expire early.
//!
//! *Caveat*: faults can delay expiry, so the checker only requires that all keys are gone by the end of the run.

use std::time::Duration;

use futures_util::future::join_all;
use kv_client::{Consistency, Durability, ErrorKind, Transaction};
use tokio::time::{Instant, sleep};

use super::{Finding, RETRY_DELAY, Task, text};

/// Number of concurrent tasks. Each one tracks one expiring key at a time.
const TASKS: usize = 8;
/// Range from which key TTLs are chosen, in milliseconds.
const TTL_MILLIS: std::ops::Range<u64> = 200..5_000;
/// How long a task keeps reading a key past its expiry time before moving on to a new key.
const FOLLOW_TIMEOUT: Duration = Duration::from_secs(2);
/// The tolerated clock drift, as one part in this many. The nodes' clocks may run that much faster than the clients'
/// clock.
pub(super) const DRIFT_ONE_IN: u32 = 1_000;
/// Maximum time for all keys to expire after the last write. If all replicas were restarted, expiry can be up to a
/// minute late.
const EXPIRY_TIMEOUT: Duration = Duration::from_secs(90);

#[derive(Debug)]
struct Record {
    lifetimes: Vec<Lifetime>,
    /// The keys that still existed at the end of the run, or the error from the final scan.
    left: Result<Vec<String>, String>,
}

/// The observed lifetime of a key whose write with a TTL was acknowledged.
#[derive(Debug)]
struct Lifetime {
    key: String,
    /// The time from which the key's TTL is measured: when the client sent the write, or when it sent the last
    /// acknowledged renewal.
    called: Duration,
    ttl: Duration,
    is_renewed: bool,
    /// Number of reads that found the key.
    found: usize,
    /// Time of the first response that showed the key as absent, if any.
    absent: Option<Duration>,
}

pub(super) async fn run(mut task: Task) -> Finding {
    let lifetimes = join_all((0..TASKS).map(|number| write(task.fork(), number))).await;
    let stopped = Instant::now();
    let left = loop {
        match task.scan().await {
            Ok(left) if !left.is_empty() && stopped.elapsed() < EXPIRY_TIMEOUT => sleep(RETRY_DELAY).await,
            left => break left.map(|left| left.iter().map(|entry| text(&entry.key)).collect()),
        }
    };
    task.complete(judge(&Record { lifetimes: lifetimes.into_iter().flatten().collect(), left }))
}

async fn write(mut task: Task, number: usize) -> Vec<Lifetime> {
    let mut lifetimes = Vec::new();
    let mut written = 0_u64;
    while task.pause_and_continue().await {
        written += 1;
        let key = task.key(&format!("{number}/{written}"));
        let client = task.client();
        let ttl = Duration::from_millis(task.random.u64(TTL_MILLIS));
        let called = task.now();
        let result = match task.random.u32(..4) {
            0 => client.increment(&key, 1).ttl(ttl).await.map(drop),
            1 => client.transact(Transaction::new().put_with_ttl(&key, "1", ttl)).await.map(drop),
            _ => client.put(&key, "1").ttl(ttl).durability(Durability::Sync).await.map(drop),
        };
        if task.record_failure(result).is_ok() {
            let mut lifetime = Lifetime { key, called, ttl, is_renewed: false, found: 0, absent: None };
            follow(&mut task, &mut lifetime).await;
            lifetimes.push(lifetime);
        }
    }
    lifetimes
}

/// Reads a key repeatedly until it has expired, or is overdue by `FOLLOW_TIMEOUT`. Randomly chosen keys get their TTL
/// renewed once along the way. This keeps running even if the workload is stopping.
async fn follow(task: &mut Task, lifetime: &mut Lifetime) {
    let mut renewal = (task.random.u32(..3) == 0).then(|| lifetime.called + lifetime.ttl.mul_f64(task.random.f64()));
    while lifetime.absent.is_none() && task.now() < lifetime.called + lifetime.ttl + FOLLOW_TIMEOUT {
        let client = task.client();
        let called = task.now();
        if renewal.take_if(|at| *at <= called).is_some() {
            // Renew with the same TTL, so that a renewal with an unknown outcome can only postpone expiry.
            let result = client.renew(&lifetime.key, lifetime.ttl).await;
            match task.record_failure(result) {
                Ok(_) => {
                    lifetime.called = called;
                    lifetime.is_renewed = true;
                }
                Err(error) if error.kind() == ErrorKind::Conflict => lifetime.absent = Some(task.now()),
                Err(_) => {}
            }
            continue;
        }
        let result = client.get(&lifetime.key).consistency(Consistency::Linearizable).await;
        match task.record_failure(result) {
            Ok(Some(_)) => lifetime.found += 1,
            Ok(None) => lifetime.absent = Some(task.now()),
            Err(_) => {}
        }
        // Read most frequently near the expiry time, to catch keys that expire only slightly early.
        let distance = (lifetime.called + lifetime.ttl).abs_diff(task.now());
        let pause = (distance / 3).max(task.slowed(Duration::from_millis(10)));
        sleep(pause.min(task.slowed(Duration::from_millis(300)))).await;
    }
}

fn judge(record: &Record) -> Finding {
    let lifetimes = &record.lifetimes;
    let renewed = lifetimes.iter().filter(|lifetime| lifetime.is_renewed).count();
    let found: usize = lifetimes.iter().map(|lifetime| lifetime.found).sum();
    let gone = lifetimes.iter().filter(|lifetime| lifetime.absent.is_some()).count();
    let summary =
        format!("{} keys, {renewed} renewed, {found} reads found one, {gone} seen to expire", lifetimes.len());
    let mut finding = Finding::new("deadlines", summary);
    finding.require_nonzero(lifetimes.len(), "no write with a time to live was acknowledged");
    finding.require_nonzero(found, "no read found a key");
    finding.require_nonzero(gone, "no read saw a key go");

    for Lifetime { key, called, ttl, absent, .. } in lifetimes {
        if let Some(absent) = absent.filter(|absent| *absent + *ttl / DRIFT_ONE_IN < *called + *ttl) {
            let early = *called + *ttl - absent;
            finding.record_violation(format!(
                "{key} was absent at {absent:.3?}, {early:.3?} early: a call at {called:.3?} gave it {ttl:?} to live"
            ));
        }
    }

    match &record.left {
        Ok(left) => {
            for key in left {
                finding.record_violation(format!("{key} was still there {EXPIRY_TIMEOUT:?} after the last write"));
            }
        }
        Err(error) => finding.unread = Some(error.clone()),
    }
    finding
}

#[cfg(test)]
mod tests {
    use kv_judge::checkers::Verdict;

    use super::*;

    /// Builds test input for the expiry checker, with one key that was written 1 s into the run with a TTL of 2 s.
    /// `absent_millis` is when the key was first found absent, and `left` lists the keys that remained at the end.
    fn record(absent_millis: Option<u64>, left: &[&str]) -> Record {
        let called = Duration::from_secs(1);
        let ttl = Duration::from_secs(2);
        let absent = absent_millis.map(Duration::from_millis);
        let lifetime = Lifetime { key: "k".to_owned(), called, ttl, is_renewed: false, found: 1, absent };
        Record { lifetimes: vec![lifetime], left: Ok(left.iter().map(ToString::to_string).collect()) }
    }

    #[test]
    fn a_key_may_expire_on_time_or_late() {
        for absent in [2_999, 3_000, 60_000] {
            assert_eq!(judge(&record(Some(absent), &[])).verdict(), Verdict::Ok);
        }
    }

    #[test]
    fn a_key_that_expires_early_or_never_is_refused() {
        judge(&record(Some(2_990), &[])).assert_refuses("k was absent at 2.990s, 10.000ms early");
        judge(&record(None, &["k"])).assert_refuses("k was still there");
    }

    #[test]
    fn a_record_in_which_no_key_expired_does_not_pass() {
        assert_eq!(judge(&record(None, &[])).verdict(), Verdict::Undecided);
    }
}
