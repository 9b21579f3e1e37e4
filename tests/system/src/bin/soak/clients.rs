//! The clients that live for the whole run: lock holders, a watch, a consumer that goes offline, a queue, and a task
//! that keeps opening connections.
//!
//! They check each response immediately, so they keep no history. In a quiet spell they make no calls, but their locks
//! are still renewed and the watch stays open.

use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use kv_client::{Client, ClientBuilder, Event, Revision, Watching, topics::TopicOptions};
use kv_tests::workloads::data::{IdleArcs, Observer, TaskId};
use tokio::time::{Instant, sleep, timeout};

use crate::monitor::Monitor;

/// Number of locks that are held for the whole run.
const LOCKS: usize = 6;
/// Number of counters that the watch follows.
const COUNTERS: usize = 8;
/// The prefix of the watched counters.
const COUNTER_PREFIX: &str = "soak/counters/";
/// The prefix of the keys that the offline consumer copies.
const MIRRORED_PREFIX: &str = "soak/mirrored/";
/// Number of those keys. It is not a multiple of three, so that each key is both put and deleted.
const MIRRORED_KEYS: u64 = 50;
/// The times for which that consumer stays offline in turn, in seconds.
const OFFLINE_SECS: [u64; 4] = [5, 30, 120, 600];
/// Delay between the calls of a task.
const PAUSE: Duration = Duration::from_millis(500);
/// Maximum time for the watch to deliver the remaining changes at the end of the run.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);

/// State shared by the long-lived clients.
pub(crate) struct Context {
    pub(crate) monitor: Arc<Monitor>,
    pub(crate) builder: ClientBuilder,
    pub(crate) clients: Vec<Client>,
    pub(crate) idle: IdleArcs,
    pub(crate) is_stopping: Cell<bool>,
}

impl Context {
    /// Returns the client that `task` uses.
    pub(crate) fn client(&self, task: TaskId) -> &Client {
        &self.clients[task.number % self.clients.len()]
    }

    /// Sleeps for `pause`, and then until any quiet spell is over. Returns whether the task should keep running.
    pub(crate) async fn pause(&self, pause: Duration) -> bool {
        sleep(pause).await;
        while self.monitor.is_quiet() && !self.is_stopping.get() {
            sleep(PAUSE).await;
        }
        !self.is_stopping.get()
    }

    /// Runs `work` as a task that must make progress until it returns.
    async fn run_task(&self, workload: &'static str, number: usize, work: impl AsyncFnOnce(&Self, TaskId)) {
        let task = TaskId { workload, number };
        self.monitor.expect_progress(task);
        work(self, task).await;
        self.monitor.task_finished(task);
    }
}

/// Runs all long-lived clients until the run stops.
pub(crate) async fn run(context: &Context) {
    tokio::join!(
        join_all((0..LOCKS).map(|number| context.run_task("held lock", number, hold_lock))),
        context.run_task("long watch", 1, watch_counters),
        context.run_task("offline consumer", 0, mirror_keys),
        context.run_task("long queue", 2, use_queue),
        context.run_task("new connections", 0, connect_repeatedly),
    );
}

/// Holds a lock with the default TTL, and makes fenced writes. Acquires the lock again if it is lost.
async fn hold_lock(context: &Context, task: TaskId) {
    let Context { monitor, idle, .. } = context;
    let client = context.client(task);
    let [lock, data] = ["lock", "data"].map(|name| idle.place_key(format!("soak/{{held{}}}/{name}", task.number)));
    while context.pause(PAUSE).await {
        let Some(guard) = monitor.require(task, client.lock(&lock).wait(monitor.deadline).await) else { continue };
        let writes = async {
            while context.pause(4 * PAUSE).await {
                monitor.require(task, client.put(&data, "fenced").fence(&guard).await);
            }
        };
        tokio::select! {
            () = guard.lost() => monitor.fail(format_args!("{task} lost its lock")),
            () = writes => monitor.require(task, guard.release().await).unwrap_or_default(),
        }
    }
}

/// Increments counters in turn, while one watch must deliver every value of each counter once and in order.
async fn watch_counters(context: &Context, task: TaskId) {
    let Context { monitor, idle, .. } = context;
    let keys: [_; COUNTERS] = std::array::from_fn(|counter| idle.place_key(format!("{COUNTER_PREFIX}{counter}")));
    let Some(mut watching) = monitor.require(task, context.client(task).watch_prefix(COUNTER_PREFIX).await) else {
        return;
    };
    let seen = [const { Cell::new(0) }; COUNTERS];

    let increments = context.run_task("watched counters", 0, async |_, task| {
        let mut acknowledged = [0; COUNTERS];
        for counter in (0..COUNTERS).cycle() {
            if !context.pause(PAUSE).await {
                break;
            }
            if let Some(sum) = monitor.require(task, context.client(task).increment(&keys[counter], 1).await) {
                acknowledged[counter] = sum;
            }
        }

        let caught_up = async {
            while seen.iter().zip(acknowledged).any(|(seen, sum)| seen.get() < sum) {
                sleep(PAUSE).await;
            }
        };
        if timeout(CATCH_UP_TIMEOUT, caught_up).await.is_err() {
            monitor.fail(format_args!("the watch did not reach the counters' final values {acknowledged:?}"));
        }
    });
    tokio::select! {
        () = increments => {}
        () = follow(context, task, &mut watching, &keys, &seen) => monitor.fail(format_args!("{task} ended")),
    }
}

/// Checks the events of `watching` until the watch ends. Stores the last value of each of `keys` in `seen`.
async fn follow(context: &Context, task: TaskId, watching: &mut Watching, keys: &[String], seen: &[Cell<i64>]) {
    let monitor = &context.monitor;
    while let Some(result) = watching.next().await {
        // A progress event is not progress for the task, because it delivers no change.
        if matches!(result, Ok(Event::Progress(_) | Event::Synced)) {
            continue;
        }
        let (entry, is_change) = match monitor.require(task, result) {
            Some(Event::Put(entry)) => (entry, true),
            Some(Event::Exists(entry)) => (entry, false),
            Some(Event::HistoryLost) => {
                monitor.fail_unless_killed(monitor.deadline, format_args!("{task} lost its history"));
                continue;
            }
            Some(other) => {
                monitor.fail(format_args!("{task} received {other:?}, although no key is deleted"));
                continue;
            }
            None => continue,
        };

        let counter = keys.iter().position(|key| key.as_bytes() == entry.key);
        let Some((counter, value)) = counter.zip(number(&entry.value)) else {
            monitor.fail(format_args!("{task} received {entry:?}, which nobody wrote"));
            continue;
        };
        let last = seen[counter].replace(value);
        if value < last || (is_change && value != last + 1) {
            monitor.fail(format_args!("{task} received {value} after {last} for counter {counter}"));
        }
    }
}

/// Keeps a copy of some keys, which it puts and deletes while its watch is closed. After each such period, the watch
/// must bring the copy up to date without losing its history.
async fn mirror_keys(context: &Context, task: TaskId) {
    let Context { monitor, idle, .. } = context;
    let client = context.client(task);
    let started = client.watch_prefix(MIRRORED_PREFIX).await.map(|watching| watching.token());
    let Some(mut token) = monitor.require(task, started) else { return };
    let mut copy = BTreeMap::new();
    let mut writes = 0_u64;

    for secs in OFFLINE_SECS.into_iter().cycle().take_while(|_| !context.is_stopping.get()) {
        let returns = Instant::now() + Duration::from_secs(secs);
        while Instant::now() < returns && context.pause(2 * PAUSE).await {
            writes += 1;
            let key = idle.place_key(format!("{MIRRORED_PREFIX}{}", writes % MIRRORED_KEYS));
            let result =
                if writes.is_multiple_of(3) { client.delete(key).await } else { client.put(key, "copied").await };
            monitor.require(task, result);
        }

        let resumed = client.watch_prefix(MIRRORED_PREFIX).after(token.clone()).catch_up().await;
        let Some(mut watching) = monitor.require(task, resumed) else { continue };
        match timeout(CATCH_UP_TIMEOUT, update_copy(context, task, &mut watching, &mut copy)).await {
            Ok(catch_ups) => {
                monitor.log(format_args!("{task} is up to date after {secs} s, with {catch_ups} catch-ups"))
            }
            Err(_) => monitor.fail_unless_killed(CATCH_UP_TIMEOUT, format_args!("{task} has a wrong copy: {copy:?}")),
        }
        token = watching.token();
    }
}

/// Applies the events of `watching` to `copy` until it has the keys and revisions of a scan. Returns the number of
/// catch-ups on the way.
async fn update_copy(
    context: &Context,
    task: TaskId,
    watching: &mut Watching,
    copy: &mut BTreeMap<Vec<u8>, Revision>,
) -> usize {
    let monitor = &context.monitor;
    let mut catch_ups = 0;
    loop {
        while let Ok(Some(result)) = timeout(PAUSE, watching.next()).await {
            let (key, revision, exists) = match monitor.require(task, result) {
                Some(Event::Put(entry) | Event::Exists(entry)) => (entry.key, entry.revision, true),
                Some(Event::Delete { key, revision }) => (key, revision, false),
                Some(Event::HistoryLost) => {
                    monitor.fail(format_args!("{task} lost its history"));
                    copy.clear();
                    continue;
                }
                other => {
                    catch_ups += usize::from(other == Some(Event::CaughtUp));
                    continue;
                }
            };
            let last = if exists { copy.insert(key.to_vec(), revision) } else { copy.remove(&key[..]) };
            if last > Some(revision) {
                monitor.fail(format_args!("{task} received revision {revision} of a key after {last:?}"));
            }
        }

        // Scan each time, because a write that failed during the kill can be applied late.
        let scan = monitor.require(task, context.client(task).scan_prefix(MIRRORED_PREFIX).keys_only().await);
        let scan = scan.map(|entries| BTreeMap::from_iter(entries.iter().map(|it| (it.key.to_vec(), it.revision))));
        if scan.as_ref() == Some(&*copy) {
            return catch_ups;
        }
    }
}

/// Publishes numbered jobs to a queue, and claims and acknowledges each before the next.
async fn use_queue(context: &Context, task: TaskId) {
    let Context { monitor, idle, .. } = context;
    let queue = context.client(task).topic(idle.place_topic("soak", 1));
    if monitor.require(task, queue.create_if_absent(TopicOptions::queue().group("workers")).await).is_none() {
        return;
    }

    // The jobs that may still be delivered, because they were not acknowledged.
    let mut open = BTreeSet::new();
    let mut job = 0_i64;
    while context.pause(PAUSE).await {
        job += 1;
        open.insert(job);
        if monitor.require(task, queue.publish(job.to_string()).await).is_none() {
            continue;
        }
        let claimed = queue.consume("workers").batch(128).claim(monitor.deadline).await;
        let Some(deliveries) = monitor.require(task, claimed) else { continue };
        if !deliveries.iter().any(|delivery| number(&delivery.value) == Some(job)) {
            monitor.fail_unless_killed(2 * monitor.deadline, format_args!("{task}: job {job} was not delivered"));
        }

        for delivery in deliveries {
            let delivered = number(&delivery.value).unwrap_or(0);
            if !open.contains(&delivered) {
                monitor.fail(format_args!("{task}: job {delivered} was delivered after its acknowledgement"));
            }
            if monitor.require(task, delivery.ack().await).is_some() {
                open.remove(&delivered);
            }
        }
    }
}

/// Repeatedly connects a new client, which writes and starts a watch. Whatever a node leaks per connection, session or
/// watch therefore accumulates.
async fn connect_repeatedly(context: &Context, task: TaskId) {
    let key = context.idle.place_key("soak/visitor".to_owned());
    while context.pause(6 * PAUSE).await {
        let visit = async {
            let client = context.builder.clone().connect().await?;
            client.put(&key, "here").await?;
            drop(client.watch(&key).await?);
            client.close().await
        };
        context.monitor.require(task, visit.await);
    }
}

/// Parses a stored value as a decimal integer.
fn number(value: &[u8]) -> Option<i64> {
    str::from_utf8(value).ok()?.parse().ok()
}
