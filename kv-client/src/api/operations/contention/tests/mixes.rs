//! Generates mixes of slow, nested, cancelled and read-only calls on a few keys. No call may deadlock or starve, every
//! commit must be counted exactly once, and no queue may be left behind.

use std::collections::BTreeMap;

use fastrand::Rng;
use tokio::time::timeout;

use super::*;

const KEYS: [&str; 4] = ["a", "b", "c", "d"];
/// The key that nested calls write. The transactions that enclose them don't read it, or they could never commit.
const NESTED_KEY: &str = "nested";

/// The deadline of every call. Each mix must finish in half of this time.
const DEADLINE: Duration = Duration::from_mins(1);

#[derive(Clone, Copy, Debug)]
enum Kind {
    Update,
    Write,
    ReadOnly,
    /// A write whose closure takes this long.
    Slow(Duration),
    /// A write whose closure updates [`NESTED_KEY`], optionally in a spawned task.
    Nested {
        is_spawned: bool,
    },
    /// A write that is dropped after this time.
    Cancelled(Duration),
    /// A write that the application stops polling after this time, and resumes two seconds later.
    Suspended(Duration),
}

#[derive(Clone, Debug)]
struct Call {
    kind: Kind,
    start: Duration,
    client: usize,
    /// The keys to which the call adds one, in the order in which it reads them.
    keys: Vec<&'static str>,
}

impl Call {
    fn generate(rng: &mut Rng, clients: usize, spread: u64) -> Self {
        let time = millis(rng.u64(1..300));
        let kind = match rng.u8(..10) {
            0 | 1 => Kind::Update,
            2 => Kind::ReadOnly,
            3 => Kind::Slow(time),
            4 => Kind::Nested { is_spawned: rng.bool() },
            5 => Kind::Cancelled(time),
            6 => Kind::Suspended(time),
            _ => Kind::Write,
        };

        let mut keys = KEYS.to_vec();
        rng.shuffle(&mut keys);
        keys.truncate(if matches!(kind, Kind::Update) { 1 } else { rng.usize(1..=3) });
        if rng.u8(..4) == 0 && matches!(kind, Kind::Write) {
            keys.push(NESTED_KEY);
        }
        Self { kind, start: millis(rng.u64(..spread)), client: rng.usize(..clients), keys }
    }

    async fn closure(&self, client: &Client, txn: Txn) -> Result<()> {
        for key in &self.keys {
            match self.kind {
                Kind::ReadOnly => drop(txn.get(key).await?),
                _ => add_one(&txn, key, Duration::ZERO).await?,
            }
        }

        // The nested update rewrites the same value, so that it conflicts with others without changing the total.
        let nested = client.update(NESTED_KEY, |old| number(old).to_string()).deadline(DEADLINE);
        match self.kind {
            Kind::Slow(work) => sleep(work).await,
            Kind::Nested { is_spawned: false } => drop(nested.await?),
            Kind::Nested { is_spawned: true } => drop(tokio::spawn(nested.into_future()).await.unwrap()?),
            _ => {}
        }
        Ok(())
    }

    /// Runs the call. Returns `None` if it was cancelled.
    async fn run(&self, client: &Client) -> Option<Result<()>> {
        sleep(self.start).await;
        let mut transaction = client.transaction(|txn| self.closure(client, txn)).deadline(DEADLINE).into_future();
        match self.kind {
            Kind::Update => {
                let update = client.update(self.keys[0], |old| (number(old) + 1).to_string());
                Some(update.deadline(DEADLINE).await.map(drop))
            }
            Kind::Cancelled(after) => timeout(after, transaction).await.ok(),
            Kind::Suspended(after) => match timeout(after, &mut transaction).await {
                Ok(result) => Some(result),
                Err(_elapsed) => {
                    sleep(millis(2_000)).await;
                    Some(transaction.await)
                }
            },
            _ => Some(transaction.await),
        }
    }
}

async fn check_mix(seed: u64) {
    let mut rng = Rng::with_seed(seed);
    let kv = DistantKv::new(millis(2 * rng.u64(1..=10)), seed);
    kv.state().aborts_left = rng.u32(..10);
    kv.state().jitter_millis = rng.u64(..5);
    let clients: Vec<_> = (0..rng.usize(1..=3)).map(|_| kv.client()).collect();
    let spread = rng.u64(1..2_000);
    let calls: Vec<_> = (0..rng.usize(2..80)).map(|_| Call::generate(&mut rng, clients.len(), spread)).collect();

    let results = join_all(calls.iter().map(|call| call.run(&clients[call.client])));
    let results = timeout(DEADLINE / 2, results).await.unwrap_or_else(|_| panic!("seed {seed}: a call is stuck"));

    // A cancelled call may or may not have committed.
    let mut expected = BTreeMap::new();
    for (call, result) in calls.iter().zip(results) {
        assert!(!matches!(result, Some(Err(_))), "seed {seed}: {call:?} failed: {result:?}");
        for key in call.keys.iter().filter(|_| !matches!(call.kind, Kind::ReadOnly)) {
            let (least, most) = expected.entry(*key).or_insert((0, 0));
            *least += i64::from(result.is_some());
            *most += 1;
        }
    }
    for (key, (least, most)) in expected {
        let total = kv.number(key).await;
        assert!((least..=most).contains(&total), "seed {seed}: {key} is {total}, not {least} to {most}");
    }
    for client in &clients {
        assert_eq!(queue_count(client), 0, "seed {seed}: a queue is left");
    }
}

#[tokio::test(start_paused = true)]
async fn no_mix_of_calls_deadlocks_starves_or_leaves_a_queue() {
    for seed in 0..30 {
        check_mix(seed).await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn no_mix_among_many_deadlocks_starves_or_leaves_a_queue() {
    for seed in 30..500 {
        check_mix(seed).await;
    }
}
