//! The lock workload. Contenders acquire locks and make fenced writes, without checking whether they still hold the
//! lock.
//!
//! A lock and its data share a hash tag, so fencing tokens and write revisions come from the same sequence. A fenced
//! write is therefore valid if and only if its revision lies between its token and the next token. Each write also
//! reads the previous value, which reveals writes with an unknown outcome to the checker.
//!
//! A lock guard keeps renewing its lock for as long as this process runs. To simulate a stalled holder, a contender
//! instead acquires the lock directly with a put and a TTL, as a guard would, and never renews it.

use std::time::Duration;

use futures_util::future::join_all;
use kv_client::{Durability, ErrorKind, Revision, Transaction};
use tokio::time::sleep;

use super::{Finding, Task, number};

/// Number of independent locks that the workload uses.
const LOCKS: usize = 2;
/// Number of tasks that compete for each lock.
const CONTENDERS: usize = 3;
/// TTL with which every lock is acquired.
const TTL: Duration = Duration::from_millis(1_500);
/// On average, one in this many lock holders simulates a stall that lasts until its lock has expired.
const STALLS_ONE_IN: u32 = 12;
/// Maximum number of writes that a stalled lock holder attempts after its lock's TTL has passed. It stops at the first
/// write that is rejected for its stale fencing token.
const LATE_WRITES_MAX: usize = 8;

/// The acquisitions and fenced writes that were observed for one lock.
#[derive(Debug, Default)]
struct Record {
    grants: Vec<Grant>,
    /// The fencing token and revision of each fenced write that is known to have committed.
    writes: Vec<(u64, u64)>,
    acknowledged: usize,
    stalls: usize,
    /// Number of writes from stalled lock holders that were rejected because of a stale fencing token.
    refused: usize,
}

/// A successful lock acquisition, with its fencing token and timing.
#[derive(Clone, Copy, Debug)]
struct Grant {
    token: u64,
    requested_at: Duration,
    granted_at: Duration,
}

struct Contender {
    task: Task,
    lock: String,
    data: String,
    record: Record,
}

pub(super) async fn run(mut task: Task) -> Finding {
    let records = join_all((0..LOCKS * CONTENDERS).map(|contender| contend(task.fork(), contender))).await;
    let mut locks: Vec<_> = (0..LOCKS).map(|_| Record::default()).collect();
    for (contender, record) in records.into_iter().enumerate() {
        let lock = &mut locks[contender % LOCKS];
        lock.grants.extend(record.grants);
        lock.writes.extend(record.writes);
        lock.acknowledged += record.acknowledged;
        lock.stalls += record.stalls;
        lock.refused += record.refused;
    }
    task.complete(judge(&locks))
}

async fn contend(task: Task, number: usize) -> Record {
    let tag = format!("{{lock{}}}", number % LOCKS);
    let lock = task.key(&format!("{tag}/lock"));
    let data = task.key(&format!("{tag}/data"));
    let mut contender = Contender { task, lock, data, record: Record::default() };
    // The first contender starts with a stall, so that even a short run includes one.
    let mut stalls = number == 0;
    while contender.task.pause_and_continue().await {
        let has_held = if stalls { contender.stall().await } else { contender.hold().await };
        if has_held {
            stalls = contender.task.random.u32(..STALLS_ONE_IN) == 0;
        }
    }
    contender.record
}

impl Contender {
    /// Acquires the lock, makes some fenced writes, and releases the lock. Then attempts one more write with the old
    /// fencing token. Returns whether the lock was acquired.
    async fn hold(&mut self) -> bool {
        let requested_at = self.task.now();
        let result = self.task.client().lock(&self.lock).ttl(TTL).wait(TTL).await;
        let Ok(guard) = self.task.record_failure(result) else { return false };
        let token = guard.token();
        let fence = Transaction::new().fence(&guard);
        self.record.grants.push(Grant { token: token.0, requested_at, granted_at: self.task.now() });
        for _ in 0..self.task.random.u32(1..=3) {
            self.write(&fence, token).await;
        }
        let released = guard.release().await;
        // If the release fails, the lock simply expires.
        let _released = self.task.record_failure(released);
        // This late write races with the next holder. The delay also lets other contenders acquire the lock.
        sleep(Duration::from_millis(self.task.random.u64(..300))).await;
        self.write(&fence, token).await;
        true
    }

    /// Acquires the lock, stalls until its TTL has passed, and then keeps writing with the stale token. Returns whether
    /// the lock was acquired.
    async fn stall(&mut self) -> bool {
        let requested_at = self.task.now();
        let put = self.task.client().put(&self.lock, "stalls").if_absent().ttl(TTL).durability(Durability::Sync);
        let result = put.await;
        let Some(token) = self.task.record_failure(result).ok().and_then(|receipt| receipt.revision) else {
            return false;
        };
        self.record.grants.push(Grant { token: token.0, requested_at, granted_at: self.task.now() });
        self.record.stalls += 1;
        let fence = Transaction::new().require(&self.lock, token);
        self.write(&fence, token).await;
        sleep(TTL.mul_f64(1.0 + self.task.random.f64() / 2.0)).await;
        for _ in 0..LATE_WRITES_MAX {
            if self.write(&fence, token).await {
                self.record.refused += 1;
                break;
            }
            sleep(TTL / 4).await;
        }
        true
    }

    /// Makes a fenced write: stores `token` in the key that the lock protects, on the condition that the lock is still
    /// held. Returns `true` if the write was rejected because the lock was lost.
    async fn write(&mut self, fence: &Transaction, token: Revision) -> bool {
        let write = fence.clone().get(&self.data).put(&self.data, token.0.to_string());
        let result = self.task.client().transact(write).await;
        let committed = match self.task.record_failure(result) {
            Ok(committed) => committed,
            Err(error) => return error.kind() == ErrorKind::Conflict,
        };
        self.record.acknowledged += 1;
        self.record.writes.extend(committed.revisions.first().map(|revision| (token.0, revision.0)));
        for before in committed.reads.into_iter().flatten().flatten() {
            // Map an unparsable value to 0, which is never a valid token, so that the checker rejects it.
            let token = number(&before.value).and_then(|token| u64::try_from(token).ok()).unwrap_or(0);
            self.record.writes.push((token, before.revision.0));
        }
        false
    }
}

fn judge(locks: &[Record]) -> Finding {
    let sum = |count: fn(&Record) -> usize| locks.iter().map(count).sum::<usize>();
    let grants = sum(|lock| lock.grants.len());
    let writes = sum(|lock| lock.acknowledged);
    let stalls = sum(|lock| lock.stalls);
    let refused = sum(|lock| lock.refused);

    let summary =
        format!("{grants} holders, {writes} fenced writes, {stalls} stalls, {refused} writes refused after a stall");
    let mut finding = Finding::new("locks", summary);
    finding.require_nonzero(grants - stalls, "no guard got a lock");
    finding.require_nonzero(writes, "no fenced write was acknowledged");
    finding.require_nonzero(refused, "the fence refused no holder that had stalled");

    for (lock, record) in locks.iter().enumerate() {
        let mut grants = record.grants.clone();
        grants.sort_unstable_by_key(|grant| grant.token);
        judge_tokens(lock, &grants, &mut finding);

        let mut writes = record.writes.clone();
        writes.sort_unstable();
        writes.dedup();
        for (token, revision) in writes {
            let write = format!("lock{lock}: a write under token {token} committed at revision {revision}");
            let later = grants.get(grants.partition_point(|grant| grant.token <= token));
            if revision <= token || grants.binary_search_by_key(&token, |grant| grant.token).is_err() {
                finding.record_violation(format!("{write}, when no holder had that token"));
            } else if let Some(Grant { token, granted_at, .. }) = later.filter(|later| later.token <= revision) {
                finding
                    .record_violation(format!("{write}, after a later holder got token {token} at {granted_at:.3?}"));
            }
        }
    }
    finding
}

/// Checks that fencing tokens are unique and increase in real-time order. `grants` must be sorted by token.
fn judge_tokens(lock: usize, grants: &[Grant], finding: &mut Finding) {
    let Some(mut latest) = grants.first() else { return };
    for (before, grant) in grants.iter().zip(&grants[1..]) {
        let Grant { token, granted_at, .. } = grant;
        if before.token == *token {
            finding.record_violation(format!(
                "lock{lock}: two holders got token {token}, at {:.3?} and {granted_at:.3?}",
                before.granted_at
            ));
        } else if *granted_at < latest.requested_at {
            finding.record_violation(format!(
                "lock{lock}: a holder had token {token} at {granted_at:.3?}, and one that asked at {:.3?} got the lower {}",
                latest.requested_at, latest.token
            ));
        }
        if grant.requested_at > latest.requested_at {
            latest = grant;
        }
    }
}

#[cfg(test)]
mod tests {
    use kv_judge::checkers::Verdict;

    use super::*;

    /// Builds the observed history of one lock. Each element of `grants` is an acquisition: its fencing token, and the
    /// times of the request and the response in seconds. Each element of `writes` is the token and revision of a fenced
    /// write.
    fn record(grants: &[(u64, u64, u64)], writes: &[(u64, u64)]) -> Record {
        let grant = |&(token, asked, got)| Grant {
            token,
            requested_at: Duration::from_secs(asked),
            granted_at: Duration::from_secs(got),
        };
        let grants = grants.iter().map(grant).collect();
        Record { grants, writes: writes.to_vec(), acknowledged: writes.len(), stalls: 1, refused: 1 }
    }

    const TWO: [(u64, u64, u64); 2] = [(10, 0, 1), (20, 2, 3)];

    #[test]
    fn writes_between_the_tokens_pass_and_answers_may_overtake() {
        assert_eq!(judge(&[record(&TWO, &[(10, 11), (10, 19), (10, 19), (20, 21)])]).verdict(), Verdict::Ok);
        assert_eq!(judge(&[record(&[(10, 1, 9), (20, 0, 3)], &[(20, 21)])]).verdict(), Verdict::Ok);
    }

    #[test]
    fn a_write_of_a_former_holder_is_refused() {
        judge(&[record(&TWO, &[(20, 21), (10, 22)])]).assert_refuses("revision 22, after a later holder got token 20");
        judge(&[record(&TWO, &[(10, 21)])]).assert_refuses("after a later holder");
        judge(&[record(&TWO, &[(20, 15)])]).assert_refuses("no holder had that token");
        judge(&[record(&TWO, &[(0, 5)])]).assert_refuses("no holder had that token");
    }

    #[test]
    fn tokens_that_fall_or_repeat_are_refused() {
        judge(&[record(&[(30, 2, 3), (20, 0, 9), (10, 4, 5)], &[])]).assert_refuses("got the lower 10");
        judge(&[record(&[(10, 0, 1), (10, 0, 3)], &[])]).assert_refuses("two holders got token 10");
    }

    #[test]
    fn a_fence_that_never_refused_does_not_pass() {
        assert_eq!(judge(&[Record { refused: 0, ..record(&TWO, &[(10, 11)]) }]).verdict(), Verdict::Undecided);
    }
}
