//! Model-based test of `kv undo`: runs seeded random histories on a real node and compares the result with a model.
//!
//! A single writer performs random puts, deletes, transactions and expirations, and records the state after each one.
//! Two backups run concurrently with it, so each could have captured any of several states. Each backup may be followed
//! by a shard split. `kv undo` is then started and killed once or twice while another writer overwrites some of the
//! keys, and finally runs to completion. The result must match the model's for some pair of those candidate states.
//!
//! Set `KV_SEEDS=100..200` to run the slow test with other seeds.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::{Range, RangeInclusive},
    sync::atomic::{AtomicBool, AtomicUsize, Ordering},
    thread,
    time::Duration,
};

use fastrand::Rng;
use futures_util::future::join_all;
use kv_client::{Client, Transaction};
use tokio::runtime::Runtime;

use super::{Cluster, block_until, json};

const KEYS: usize = 160;
const PREFIX: &str = "in/";
const HOUR: Duration = Duration::from_hours(1);

#[derive(Clone, Debug, PartialEq, Eq)]
struct Stored {
    value: String,
    has_ttl: bool,
    /// The sequence number of the test operation that wrote the value. It stands in for the key's revision in the
    /// test's reference model.
    step: usize,
}

type State = BTreeMap<String, Stored>;

/// The cluster's contents as reported by `kv export`: maps each key to its value and whether it has a TTL.
type Contents = BTreeMap<String, (String, bool)>;

/// Returns the test key with the given number. Every eighth key is outside the prefix that `kv undo` reverts.
fn key(number: usize) -> String {
    format!("{}{number}", if number.is_multiple_of(8) { "out/" } else { PREFIX })
}

/// A sequential writer that performs random operations, with one request in flight at a time.
struct Writer<'a> {
    client: &'a Client,
    rng: Rng,
    /// The expected contents of the store after each of the writer's operations, starting with the initial empty state.
    states: Vec<State>,
}

impl Writer<'_> {
    async fn step(&mut self) {
        let step = self.states.len();
        let mut state = self.states[step - 1].clone();
        let name = key(self.rng.usize(..KEYS));
        // Some values repeat, so a key can return to an earlier value with a new revision.
        let value = if self.rng.u32(..4) == 0 { "common".to_owned() } else { format!("value {step}") };
        let stored = |has_ttl| Stored { value: value.clone(), has_ttl, step };

        match self.rng.u32(..100) {
            0..2 => {
                self.client.put(&name, value.clone()).ttl(Duration::from_millis(1)).await.unwrap();
                state.insert(name.clone(), stored(true));
                self.states.push(state.clone());
                while self.client.get(&name).await.unwrap().is_some() {
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
                state.remove(&name);
            }
            2..10 => {
                self.client.put(&name, value.clone()).ttl(HOUR).await.unwrap();
                state.insert(name, stored(true));
            }

            10..20 => {
                let has_ttl = self.rng.bool();
                let call = if has_ttl { self.client.renew(&name, HOUR) } else { self.client.remove_ttl(&name) };
                if let Some(stored) = state.get_mut(&name) {
                    call.await.unwrap();
                    stored.has_ttl = has_ttl;
                }
            }

            20..30 => {
                self.client.delete(&name).await.unwrap();
                state.remove(&name);
            }
            30..45 => {
                self.client.put(&name, value.clone()).await.unwrap();
                state.insert(name, stored(false));
            }

            _ => {
                let mut transaction = Transaction::new();
                for name in (0..5).map(|_| key(self.rng.usize(..KEYS))).collect::<BTreeSet<_>>() {
                    if self.rng.u32(..4) == 0 {
                        transaction = transaction.delete(&name);
                        state.remove(&name);
                    } else {
                        transaction = transaction.put(&name, value.clone());
                        state.insert(name, stored(false));
                    }
                }
                self.client.transact(transaction).await.unwrap();
            }
        }
        self.states.push(state);
    }
}

/// The sequence of states that the writer produced, and the two backups taken while it ran.
struct History {
    states: Vec<State>,
    /// Each backup's id, and the range of indexes into `states` that it could have captured. Backups run concurrently
    /// with writes, so the exact state is unknown.
    backups: [(String, RangeInclusive<usize>); 2],
}

/// Runs random writes while concurrently taking two backups and sometimes splitting a shard. Returns the states that
/// the store went through, and the backups.
fn make_history(cluster: &Cluster, runtime: &Runtime, client: &Client, rng: &mut Rng) -> History {
    let steps = AtomicUsize::new(0);
    let stops = AtomicBool::new(false);
    let mut writer = Writer { client, rng: rng.fork(), states: vec![State::new()] };
    let done = || steps.load(Ordering::SeqCst);

    let backups = thread::scope(|scope| {
        let operating = scope.spawn(|| {
            let back_up_after = |more_steps| {
                let wanted = done() + more_steps;
                block_until(|| done() >= wanted);
                let first = done();
                let id = cluster.back_up(&cluster.path("store"));
                // Allow for one in-flight request, which counts as two steps if it is an expiration.
                (id, first..=done() + 2)
            };

            let earlier = back_up_after(60);
            if rng.bool() {
                block_until(|| cluster.kv("shard split 1").code == 0);
            }
            let later = back_up_after(30);
            stops.store(true, Ordering::SeqCst);
            if rng.bool() {
                block_until(|| cluster.kv("shard split 2").code == 0);
            }
            [earlier, later]
        });

        while !stops.load(Ordering::SeqCst) && !operating.is_finished() {
            runtime.block_on(writer.step());
            steps.store(writer.states.len() - 1, Ordering::SeqCst);
        }
        operating.join().unwrap()
    });

    for _ in 0..rng.usize(2..8) {
        runtime.block_on(writer.step());
    }
    History { states: writer.states, backups }
}

/// Computes the expected contents of the store after `kv undo`, from its states at the two backups (`earlier` and
/// `later`) and just before the undo (`present`).
///
/// Each key under `PREFIX` that differs between the backups reverts to its state in `earlier`. A key is skipped if it
/// changed again after `later`, if it has a TTL in `earlier`, or if it was created with a TTL between the backups.
fn expected_after_undo(earlier: &State, later: &State, present: &State) -> Contents {
    let seen = |stored: &Stored| (stored.value.clone(), stored.has_ttl);
    let result = (0..KEYS).map(key).filter_map(|name| {
        let [earlier, later, present] = [earlier, later, present].map(|state| state.get(&name));
        let differs = earlier.map(seen) != later.map(seen);
        let expires = earlier.or(later).is_some_and(|first| first.has_ttl);
        let is_undone = name.starts_with(PREFIX) && differs && !expires && present == later;
        Some((name, seen(if is_undone { earlier } else { present }?)))
    });
    result.collect()
}

/// Runs `kv undo` and kills it after a random number of writes. As soon as the undo starts writing, about a sixth of
/// the keys are overwritten concurrently. Returns the overwritten keys.
async fn undo_with_concurrent_writer(cluster: &Cluster, client: &Client, undo: &str, rng: &mut Rng) -> Vec<String> {
    let mut changes = client.watch_prefix(PREFIX).await.unwrap();
    let mut running = cluster.spawn(undo, None);
    let mut overwritten = Vec::new();

    let mut events_left = rng.usize(2..60);
    while events_left > 0 && running.child.try_wait().unwrap().is_none() {
        let Ok(event) = tokio::time::timeout(Duration::from_millis(20), changes.next()).await else { continue };
        event.unwrap().unwrap();
        events_left -= 1;
        if overwritten.is_empty() {
            overwritten.extend((0..KEYS).filter(|_| rng.u32(..6) == 0).map(key));
            let puts = overwritten.iter().map(|name| client.put(name, "later").into_future());
            join_all(puts).await.into_iter().for_each(|put| drop(put.unwrap()));
        }
    }
    overwritten
}

fn run_seed(seed: u64) {
    let mut rng = Rng::with_seed(seed);
    let cluster = Cluster::start();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let client = Client::builder().url(&cluster.nodes.url()).unwrap().deadline(Duration::from_mins(1));
    let client = runtime.block_on(client.connect()).unwrap();

    let History { states, backups: [(from, earlier), (to, later)] } =
        make_history(&cluster, &runtime, &client, &mut rng);
    let url = cluster.path("store");
    let undo = format!("undo {url} --prefix {PREFIX} --from {from} --to {to} --skip-changed --yes -o json");
    let mut overwritten = Vec::new();
    for _ in 0..rng.usize(1..3) {
        overwritten.extend(runtime.block_on(undo_with_concurrent_writer(&cluster, &client, &undo, &mut rng)));
    }
    cluster.ok(&undo);
    assert_eq!(json(&cluster.ok(&undo))["written"], 0, "seed {seed}: a finished undo writes again");

    let entry = |line: &str| {
        let text = |field| json(line)[field].as_str().unwrap().to_owned();
        (text("key"), (text("value"), line.contains("\"ttl")))
    };
    let seen: Contents = cluster.ok("export").lines().map(entry).collect();

    let mut present = states[states.len() - 1].clone();
    let later_write = Stored { value: "later".to_owned(), has_ttl: false, step: states.len() };
    present.extend(overwritten.into_iter().map(|name| (name, later_write.clone())));
    let wrong_keys = |right: Contents| -> Vec<_> {
        let wrong = (0..KEYS).map(key).filter(|name| seen.get(name) != right.get(name));
        wrong.map(|name| format!("{name} is {:?}, not {:?}", seen.get(&name), right.get(&name))).collect()
    };

    let candidates = states[earlier].iter().flat_map(|one| states[later.clone()].iter().map(move |other| (one, other)));
    let mut nearest = vec![String::new(); KEYS + 1];
    for (earlier, later) in candidates {
        nearest = std::cmp::min_by_key(nearest, wrong_keys(expected_after_undo(earlier, later, &present)), Vec::len);
        if nearest.is_empty() {
            return;
        }
    }
    panic!("seed {seed}: no two states explain the result; in the nearest, {nearest:#?}");
}

#[test]
fn an_undo_gives_the_models_result() {
    run_seed(1);
}

#[test]
#[ignore = "slow"]
fn an_undo_gives_the_models_result_for_more_seeds() {
    let range = |text: String| -> Range<u64> {
        let (first, end) = text.split_once("..").expect("KV_SEEDS is like 100..200");
        first.parse().unwrap()..end.parse().unwrap()
    };
    std::env::var("KV_SEEDS").map_or(2..8, range).for_each(run_seed);
}
