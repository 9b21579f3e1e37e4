//! `peers --catch-up`: measures watches that catch up from disk, and what deletion rows add to deletes and expiries.
//!
//! The clusters for the catch-ups are prepared once. Each round then resumes from the same tokens, in one cluster after
//! the other. Every resume must deliver exactly the changes that were made, and kv must deliver them in a catch-up.
//!
//! *Caveats*: the files are in the page cache. Nodes take a checkpoint a second after a write instead of a minute, so
//! that the benchmark need not wait.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, future::try_join_all, stream};
use kv_bench::{kind::Kind, results::number};
use kv_client::{Client, Durability, Event, WatchToken, Watching};
use kv_tests::harness::{LocalCluster, until};
use tokio::{
    sync::Mutex,
    time::{sleep, sleep_until, timeout},
};

use super::{
    PATIENCE,
    cluster::Cluster,
    millis,
    store::{Store, bytes, end_of},
    table::{Bound, Table},
    text, value, with_timeout,
};
use crate::{
    etcd::wire::{WatchCreateRequest, WatchRequest, watch_client::WatchClient},
    measure::cpu_of_threads,
    options::Args,
    steady::counters::{scrape, sum},
    systems::{self, NODES},
};

/// The prefix of the watched keys.
const PREFIX: &str = "keys/";
const SMALL_KEYS: u64 = 200_000;
const LARGE_KEYS: u64 = 2_000_000;
const FEW_CHANGES: u64 = 8;
const MANY_CHANGES: u64 = 100_000;
/// Number of catch-ups over which the CPU time of a few changes is averaged in each round.
const REPETITIONS: u32 = 100;
/// How long a watch stays open after its last expected event, to reveal unexpected ones.
const LINGER: Duration = Duration::from_millis(300);
/// Maximum number of concurrent writes.
const WRITERS: usize = 512;
/// Maximum number of puts in one etcd transaction.
const ETCD_BATCH_PUTS: usize = 128;

/// Size of the values that are written and deleted to cause major compactions.
const FILLER_BYTES: usize = 32 * 1024;
/// Minimum number of those values, which gives each of the twelve shards about 8 MiB.
const FILLERS_MIN: u64 = 3_000;
/// Maximum number of times that those values are written and deleted.
const FILLINGS_MAX: u32 = 5;
/// Size below which a replica's files are assumed to belong to the meta shard.
const META_BYTES_MAX: u64 = 256 * 1024;

/// Number of keys that are deleted in each round, and of keys that expire.
const REMOVED_KEYS: u64 = 50_000;
/// The TTL of the keys that expire. Their puts and checkpoints must finish within it.
const TTL: Duration = Duration::from_secs(7);

/// Time after a write by which its checkpoint has started.
const CHECKPOINT_DELAY: Duration = Duration::from_millis(1_500);
/// A cluster is idle if its nodes together use at most [`IDLE_CORES_MAX`] for this long.
const IDLE_WINDOW: Duration = Duration::from_millis(500);
const IDLE_CORES_MAX: f64 = 0.1;

/// The latest change of each key: its new value, or `None` if it was deleted.
type Changes = BTreeMap<Bytes, Option<Bytes>>;

/// Runs the benchmark, and prints the results table.
///
/// # Errors
/// Fails if a cluster does not start, a request fails, or a watch delivers the wrong changes.
pub(crate) async fn run(args: &Args) -> Result<(), String> {
    let data = systems::data(args.data.clone())?;
    let server = systems::kv_program(args.server.clone())?;
    println!("{}", systems::version_of(Kind::Kv, args)?);
    println!("{}", systems::version_of(Kind::Etcd, args)?);

    let mut table = Table::default();
    let measured = async {
        if let Some(baseline) = &args.baseline {
            println!("baseline: {}", systems::version_of(Kind::KvBaseline, args)?);
            return removals([Path::new(&server), baseline.as_path()], data.path(), args.repeat, &mut table).await;
        }
        few_changes(&server, data.path(), args.repeat, &mut table).await?;
        many_changes(&server, data.path(), args.repeat, &mut table).await
    };
    let result = measured.await;
    println!("\n{table}");
    result
}

/// Compares the server CPU of a catch-up on a few changes with that of a full listing, and between two data sizes.
async fn few_changes(server: &str, data: &Path, rounds: u32, table: &mut Table) -> Result<(), String> {
    let mut cases = Vec::new();
    for keys in [SMALL_KEYS, LARGE_KEYS] {
        eprintln!("preparing {FEW_CHANGES} changes among {keys} keys");
        let mut nodes = Nodes::start(Path::new(server), &data.join(format!("few-{keys}"))).await?;
        let missed = nodes.fill_and_change(keys, few_random_changes(keys)).await?;
        nodes.compact(keys).await?;
        nodes.restart().await?;
        cases.push((nodes, missed));
    }
    // The listing of the large cluster is too slow to repeat, and only verifies it.
    cases[1].0.list(LARGE_KEYS, &cases[1].1.changes).await?;

    let mut add = |keys: u64, figure: &str, digits, bound, value| {
        let name = format!("{FEW_CHANGES} changes among {} keys: {figure}", number(keys as f64, 0));
        table.row(&name, digits, bound).add(Kind::Kv, value);
    };
    for round in 1..=rounds {
        eprintln!("few changes, round {round} of {rounds}");
        let (small, missed) = &cases[0];
        let (sent, small_millis) = small.catch_up_cost(missed).await?;
        let listing_millis = millis(small.list(SMALL_KEYS, &missed.changes).await?);
        add(SMALL_KEYS, "keys sent", 0, Bound::AtMost(FEW_CHANGES as f64), sent as f64);
        add(SMALL_KEYS, "server CPU of the catch-up, ms", 2, Bound::None, small_millis);
        add(SMALL_KEYS, "server CPU of a full listing, ms", 0, Bound::None, listing_millis);
        add(SMALL_KEYS, "% of the listing's CPU", 2, Bound::AtMost(5.0), 100.0 * small_millis / listing_millis);

        let (large, missed) = &cases[1];
        let (sent, large_millis) = large.catch_up_cost(missed).await?;
        add(LARGE_KEYS, "keys sent", 0, Bound::AtMost(FEW_CHANGES as f64), sent as f64);
        add(LARGE_KEYS, "server CPU of the catch-up, ms", 2, Bound::None, large_millis);
        add(LARGE_KEYS, "times the CPU with fewer keys", 2, Bound::AtMost(3.0), large_millis / small_millis);
    }
    Ok(())
}

/// Compares a catch-up on many changes with etcd's resume from a revision.
///
/// etcd resumes by revisions, so its speed depends on how the changes were written. It gets them once as single puts,
/// like kv, and once in transactions. A resume reads all later revisions, so the first is measured before the second is
/// written, and only once.
async fn many_changes(server: &str, data: &Path, rounds: u32, table: &mut Table) -> Result<(), String> {
    eprintln!("preparing {MANY_CHANGES} changes among {SMALL_KEYS} keys");
    let numbers = (0..SMALL_KEYS).step_by((SMALL_KEYS / MANY_CHANGES) as usize);
    let puts: Vec<_> = numbers.map(|number| (key(number), value(!number))).collect();
    let changes: Changes = puts.iter().map(|(key, value)| (bytes(key), Some(value.clone()))).collect();
    let mut nodes = Nodes::start(Path::new(server), &data.join("many")).await?;
    let missed = nodes.fill_and_change(SMALL_KEYS, changes).await?;
    nodes.restart().await?;

    let etcd = Cluster::start(Kind::Etcd, None, &[], data).await?;
    let store = etcd.store().await?;
    let existing: Vec<_> = (0..SMALL_KEYS).map(|number| (key(number), value(number))).collect();
    put_in_batches(&store, &existing).await?;

    let name = format!("{} changes", number(MANY_CHANGES as f64, 0));
    let mut add = |kind, writes: &str, bound, time: Duration| {
        table.row(&format!("{name}, {writes}: ms"), 0, Bound::None).add(kind, millis(time));
        let per_second = MANY_CHANGES as f64 / time.as_secs_f64();
        table.row(&format!("{name}, {writes}: per second"), 0, bound).add(kind, per_second);
    };
    let (single, batched) = ("written singly", "written to etcd in transactions");

    let revision = store.put("probe", Bytes::new()).await?;
    concurrently(&puts, |(key, value)| store.put(key, value.clone())).await?;
    add(Kind::Etcd, single, Bound::TimesEtcd(1.0), resume_etcd(&etcd, revision, &missed.changes).await?);

    let revision = store.put("probe", Bytes::new()).await?;
    put_in_batches(&store, &puts).await?;
    for round in 1..=rounds {
        eprintln!("many changes, round {round} of {rounds}");
        let began = Instant::now();
        drop(nodes.catch_up(&missed).await?);
        let time = began.elapsed();
        add(Kind::Kv, single, Bound::TimesEtcd(1.0), time);
        add(Kind::Kv, batched, Bound::None, time);
        add(Kind::Etcd, batched, Bound::None, resume_etcd(&etcd, revision, &missed.changes).await?);
    }
    Ok(())
}

/// Compares the CPU of deletes and expiries between this build's server and the baseline, in that order in `servers`.
async fn removals(servers: [&Path; 2], data: &Path, rounds: u32, table: &mut Table) -> Result<(), String> {
    let mut clusters = Vec::new();
    for (server, name) in servers.into_iter().zip(["removals", "removals-baseline"]) {
        clusters.push(Nodes::start(server, &data.join(name)).await?);
    }

    // The clusters take turns with their writes, but wait for their checkpoints and deadlines concurrently.
    let turn = Mutex::new(());
    for round in 1..=rounds {
        eprintln!("deletes and expiries, round {round} of {rounds}");
        let prefix = format!("gone/{round}/");
        let first = round as usize % 2;
        let ordered = [&clusters[first], &clusters[1 - first]];
        let mut costs = try_join_all(ordered.map(|nodes| nodes.removal_costs(&prefix, &turn))).await?;
        costs.rotate_left(first);

        for (at, removal) in ["delete", "expiry"].into_iter().enumerate() {
            let (own, baseline) = (costs[0][at], costs[1][at]);
            for (figure, digits, bound, value) in [
                ("server CPU, µs", 2, Bound::None, own),
                ("server CPU of the baseline, µs", 2, Bound::None, baseline),
                ("% more than the baseline", 1, Bound::AtMost(15.0), 100.0 * (own / baseline - 1.0)),
            ] {
                table.row(&format!("one {removal}: {figure}"), digits, bound).add(Kind::Kv, value);
            }
        }
    }
    Ok(())
}

/// A watch's token, and the changes that were made after it.
struct Missed {
    token: WatchToken,
    changes: Changes,
}

/// A three-node kv cluster that can be restarted.
struct Nodes {
    server: PathBuf,
    cluster: LocalCluster,
    client: Client,
}

impl Nodes {
    async fn start(server: &Path, directory: &Path) -> Result<Self, String> {
        let cluster = LocalCluster::start(server, directory, NODES, &["--checkpoint-ticks", "20"]).await?;
        let client = cluster.client(PATIENCE).await?;
        Ok(Self { server: server.to_owned(), cluster, client })
    }

    /// Returns the CPU time that all nodes have used.
    fn cpu(&self) -> Result<Duration, String> {
        cpu_of_threads(&Vec::from_iter((1..=NODES).filter_map(|node| self.cluster.process(node))))
    }

    /// Waits until checkpoints and compactions are done. Returns the number of cores that the idle nodes use.
    async fn settle(&self) -> Result<f64, String> {
        sleep(CHECKPOINT_DELAY).await;
        let is_idle = async || {
            let (began, before) = (Instant::now(), self.cpu()?);
            sleep(IDLE_WINDOW).await;
            let cores = self.cpu()?.saturating_sub(before).div_duration_f64(began.elapsed());
            if cores <= IDLE_CORES_MAX { Ok(cores) } else { Err(format!("the nodes still use {cores:.2} cores")) }
        };
        until(PATIENCE, is_idle).await
    }

    /// Puts `value` under `key`, or deletes the key if there is no value.
    async fn write(&self, key: impl AsRef<[u8]>, value: Option<Bytes>) -> Result<(), String> {
        let result = match value {
            Some(value) => self.client.put(key, value).durability(Durability::Sync).await,
            None => self.client.delete(key).durability(Durability::Sync).await,
        };
        result.map(drop).map_err(text)
    }

    /// Writes `keys` keys, takes a watch token, makes `changes`, and waits for their checkpoints.
    async fn fill_and_change(&self, keys: u64, changes: Changes) -> Result<Missed, String> {
        concurrently(0..keys, |number| self.write(key(number), Some(value(number)))).await?;
        let token = self.client.watch_prefix(PREFIX).await.map_err(text)?.token();
        concurrently(&changes, |(key, value)| self.write(key, value.clone())).await?;
        self.settle().await?;
        Ok(Missed { token, changes })
    }

    /// Writes and deletes unwatched values until every replica has a base file that includes all earlier checkpoints.
    /// `keys` is the number of watched keys.
    async fn compact(&self, keys: u64) -> Result<(), String> {
        let before = self.newest_files(&["base-", "delta-"]);
        if before.is_empty() {
            return Err("no checkpoint files were found".to_owned());
        }

        // A shard compacts once about a third of its size is obsolete, and a key takes about 128 bytes.
        let fillers = FILLERS_MIN.max(keys * 64 / FILLER_BYTES as u64);
        let mut filler = vec![0; FILLER_BYTES];
        fastrand::Rng::with_seed(1).fill(&mut filler);
        let filler = Bytes::from(filler);
        for _ in 0..FILLINGS_MAX {
            for value in [Some(&filler), None] {
                concurrently(0..fillers, |number| self.write(format!("filler/{number}"), value.cloned())).await?;
                self.settle().await?;
            }
            let bases = self.newest_files(&["base-"]);
            if before.iter().all(|(replica, newest)| bases.get(replica) > Some(newest)) {
                return Ok(());
            }
        }
        Err("some replica had no major compaction".to_owned())
    }

    /// Returns the highest log index among the files whose name has one of `prefixes`, for each data shard's replica.
    fn newest_files(&self, prefixes: &[&str]) -> BTreeMap<PathBuf, u64> {
        let list = |directory: PathBuf| fs::read_dir(directory).into_iter().flatten().flatten();
        let mut newest = BTreeMap::new();
        for replica in (1..=NODES).flat_map(|node| list(self.cluster.data(node).join("checkpoints"))) {
            let files: Vec<_> = list(replica.path()).flat_map(|set| list(set.path())).collect();
            let bytes: u64 = files.iter().filter_map(|file| Some(file.metadata().ok()?.len())).sum();
            let indexes = files.iter().filter_map(|file| {
                let name = file.file_name().into_string().ok()?;
                prefixes.iter().find_map(|prefix| name.strip_prefix(*prefix)?.parse::<u64>().ok())
            });
            newest.extend(indexes.max().filter(|_| bytes > META_BYTES_MAX).map(|index| (replica.path(), index)));
        }
        newest
    }

    /// Kills and restarts all nodes, and waits until they have verified their files.
    async fn restart(&mut self) -> Result<(), String> {
        self.cluster.kill(&Vec::from_iter(1..=NODES));
        for node in 1..=NODES {
            self.cluster.spawn_with(node, Command::new(&self.server))?;
        }
        self.cluster.wait_healthy().await?;
        self.client = self.cluster.client(PATIENCE).await?;

        for node in 1..=NODES {
            let address = self.cluster.addresses(node).http;
            let is_verified = async || {
                sleep(IDLE_WINDOW).await;
                let left = sum(&scrape(&address).map_err(text)?, &["kv_replicas_unproven"]);
                if left == 0.0 { Ok(()) } else { Err(format!("node {node} has {left} unverified replicas")) }
            };
            until(3 * PATIENCE, is_verified).await?;
        }
        self.settle().await.map(drop)
    }

    /// Resumes from the token until all missed changes have arrived in catch-ups. Returns the open watch, and the
    /// number of keys that it delivered.
    async fn catch_up(&self, missed: &Missed) -> Result<(Watching, usize), String> {
        let watch = self.client.watch_prefix(PREFIX).after(missed.token.clone()).catch_up();
        let mut watching = watch.await.map_err(text)?;
        let mut received = Changes::new();
        let mut sent = 0;
        let mut is_catching_up = false;
        let read = async {
            while is_catching_up || received.len() < missed.changes.len() {
                let (key, value) = match next(&mut watching).await? {
                    Event::Put(entry) if is_catching_up => (entry.key, Some(entry.value)),
                    Event::Delete { key, .. } if is_catching_up => (key, None),
                    marker @ (Event::CatchingUp | Event::CaughtUp) => {
                        is_catching_up = marker == Event::CatchingUp;
                        continue;
                    }
                    other => return Err(format!("a watch got {other:?} instead of a catch-up")),
                };
                received.insert(key, value);
                sent += 1;
            }
            Ok(())
        };
        with_timeout("complete catch-up", read).await?;
        if received == missed.changes { Ok((watching, sent)) } else { Err("a catch-up had wrong changes".to_owned()) }
    }

    /// Returns the number of keys that a catch-up delivers, and its mean server CPU in milliseconds.
    async fn catch_up_cost(&self, missed: &Missed) -> Result<(usize, f64), String> {
        let (mut watching, sent) = self.catch_up(missed).await?;
        while let Ok(event) = timeout(LINGER, next(&mut watching)).await {
            let event = event?;
            if !matches!(event, Event::CatchingUp | Event::CaughtUp) {
                return Err(format!("a watch got {event:?} after all changes"));
            }
        }
        drop(watching);

        let before = self.cpu()?;
        for _ in 0..REPETITIONS {
            drop(self.catch_up(missed).await?);
        }
        Ok((sent, millis(self.cpu()?.saturating_sub(before) / REPETITIONS)))
    }

    /// Lists all watched keys, and checks that they are the `keys` original ones with `changes` applied. Returns the
    /// server CPU that the listing took.
    async fn list(&self, keys: u64, changes: &Changes) -> Result<Duration, String> {
        let before = self.cpu()?;
        let mut watching = self.client.watch_prefix(PREFIX).initial().await.map_err(text)?;
        let mut unlisted = vec![true; keys as usize];
        let mut left = unlisted.len() - changes.values().filter(|value| value.is_none()).count();
        let read = async {
            loop {
                let entry = match next(&mut watching).await? {
                    Event::Exists(entry) => entry,
                    Event::Synced if left == 0 => return Ok(()),
                    other => return Err(format!("a listing got {other:?} with {left} keys left")),
                };
                let number = str::from_utf8(&entry.key[PREFIX.len()..]).map_err(text)?.parse::<u64>().map_err(text)?;
                let expected = changes.get(&entry.key).cloned().unwrap_or_else(|| Some(value(number)));
                let is_new = unlisted.get_mut(number as usize).is_some_and(std::mem::take);
                if !is_new || expected.as_ref() != Some(&entry.value) {
                    return Err(format!("a listing got the wrong or repeated {entry:?}"));
                }
                left -= 1;
            }
        };
        with_timeout("complete listing", read).await?;
        Ok(self.cpu()?.saturating_sub(before))
    }

    /// Returns the server CPU of a delete and of an expiry under `prefix`, in microseconds. Holds `turn` while writing.
    async fn removal_costs(&self, prefix: &str, turn: &Mutex<()>) -> Result<[f64; 2], String> {
        let deleted = |number: u64| format!("{prefix}d{number:08}");
        let writing = turn.lock().await;
        concurrently(0..REMOVED_KEYS, |number| self.write(deleted(number), Some(value(number)))).await?;
        drop(writing);
        self.settle().await?;

        let writing = turn.lock().await;
        let delete = self.cost_per_key(async {
            concurrently(0..REMOVED_KEYS, |number| self.write(deleted(number), None)).await?;
            drop(writing);
            Ok(())
        });
        let delete = delete.await?;

        let writing = turn.lock().await;
        let first_deadline = Instant::now() + TTL;
        let put = |number: u64| {
            let put = self.client.put(format!("{prefix}e{number:08}"), value(number)).ttl(TTL);
            put.durability(Durability::Sync).into_future()
        };
        concurrently(0..REMOVED_KEYS, put).await?;
        let last_deadline = Instant::now() + TTL;
        drop(writing);
        // A shard with TTLs records its time every second, so the nodes don't become idle.
        sleep(2 * CHECKPOINT_DELAY).await;
        if Instant::now() > first_deadline {
            return Err("keys expired before their checkpoints were done; run it again on a quieter machine".to_owned());
        }

        sleep_until((first_deadline - LINGER).into()).await;
        let expiry = self.cost_per_key(async {
            sleep_until((last_deadline + LINGER).into()).await;
            Ok(())
        });
        let expiry = expiry.await?;
        match self.client.scan_prefix(prefix).keys_only().await.map_err(text)?.len() {
            0 => Ok([delete, expiry]),
            left => Err(format!("{left} keys were neither deleted nor expired")),
        }
    }

    /// Returns the server CPU per removed key in microseconds, during `work` and the checkpoints and compactions that
    /// follow it. The CPU that idle nodes would have used meanwhile is subtracted.
    async fn cost_per_key(&self, work: impl Future<Output = Result<(), String>>) -> Result<f64, String> {
        let (began, before) = (Instant::now(), self.cpu()?);
        work.await?;
        let idle_cores = self.settle().await?;
        let used = self.cpu()?.saturating_sub(before).saturating_sub(began.elapsed().mul_f64(idle_cores));
        Ok(1e6 * used.as_secs_f64() / REMOVED_KEYS as f64)
    }
}

/// Returns the watched key with the given number, which is 16 bytes long.
fn key(number: u64) -> String {
    format!("{PREFIX}{number:011}")
}

/// Chooses [`FEW_CHANGES`] of the first `keys` keys at random, to be overwritten and deleted in turn.
fn few_random_changes(keys: u64) -> Changes {
    let numbers = fastrand::Rng::with_seed(keys).choose_multiple(0..keys, FEW_CHANGES as usize);
    let change = |(at, number): (usize, u64)| (bytes(&key(number)), at.is_multiple_of(2).then(|| value(!number)));
    numbers.into_iter().enumerate().map(change).collect()
}

/// Runs `write` for each of `items`, up to [`WRITERS`] at a time.
async fn concurrently<I: IntoIterator, T, E: ToString, F: Future<Output = Result<T, E>>>(
    items: I,
    write: impl FnMut(I::Item) -> F,
) -> Result<(), String> {
    let writes = stream::iter(items).map(write).buffer_unordered(WRITERS);
    writes.map_ok(drop).try_collect::<()>().await.map_err(|error| error.to_string())
}

/// Returns the next event of a watch other than `Progress`.
async fn next(watching: &mut Watching) -> Result<Event, String> {
    loop {
        match watching.next().await.ok_or("a watch ended")?.map_err(text)? {
            Event::Progress(_) => {}
            event => return Ok(event),
        }
    }
}

/// Writes `puts` to etcd, in transactions of the maximum size.
async fn put_in_batches(store: &Store, puts: &[(String, Bytes)]) -> Result<(), String> {
    let batches = stream::iter(puts.chunks(ETCD_BATCH_PUTS)).map(|batch| store.put_all(batch.to_vec()));
    batches.buffer_unordered(8).try_collect().await
}

/// Resumes an etcd watch after `revision`, checks that it delivers `changes`, and returns how long that took.
async fn resume_etcd(etcd: &Cluster, revision: u64, changes: &Changes) -> Result<Duration, String> {
    let mut client = WatchClient::new(etcd.channel(0).await?).max_decoding_message_size(usize::MAX);
    let start_revision = revision as i64 + 1;
    let create = WatchCreateRequest { key: bytes(PREFIX), range_end: end_of(PREFIX), start_revision, watch_id: 1 };
    let requests = stream::iter([WatchRequest { create_request: Some(create) }]).chain(stream::pending());

    let began = Instant::now();
    let mut responses = client.watch(requests).await.map_err(text)?.into_inner();
    let mut received = Changes::new();
    while received.len() < changes.len() {
        let response = with_timeout("events from etcd", async { responses.message().await.map_err(text) }).await?;
        let response = response.filter(|response| !response.canceled).ok_or("etcd ended the watch")?;
        received.extend(response.events.into_iter().filter_map(|event| event.kv).map(|kv| (kv.key, Some(kv.value))));
    }
    if received == *changes { Ok(began.elapsed()) } else { Err("etcd delivered wrong changes".to_owned()) }
}
