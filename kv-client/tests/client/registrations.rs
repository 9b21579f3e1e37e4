//! Tests registrations on the in-memory store with a paused clock, mostly with seeded sequences of faults.

use std::{
    fs,
    sync::{Arc, Mutex},
    time::Duration,
};

use fastrand::Rng;
use futures_util::FutureExt;
use kv_client::{
    Call, Client, Entry, ErrorKind, Event, Outcome, Registration, Result,
    testing::{Failure, Fault, MemoryKv},
};
use tokio::time::{sleep, timeout};
use tracing::{Dispatch, Level, subscriber::NoSubscriber};

const KEY: &str = "services/{api}/1";
const VALUE: &str = "holder";
const TTL: Duration = Duration::from_secs(9);
/// The renewal period, plus a margin for the resolution of timers.
const PERIOD: Duration = Duration::from_millis(3_005);
const SEEDS: u64 = 300;

/// Runs a call on the in-memory store, which responds without yielding.
fn now<T>(call: impl IntoFuture<IntoFuture = Call<Result<T>>>) -> T {
    call.into_future().now_or_never().unwrap().unwrap()
}

async fn register(client: &Client) -> Registration {
    client.register(KEY, VALUE).ttl(TTL).await.unwrap()
}

/// One seeded case: a store, and the other clients that write to the registered key.
#[derive(Clone)]
struct Case {
    seed: u64,
    kv: MemoryKv,
    client: Client,
    /// The entry that a successor wrote, unless the test has since replaced or deleted it. It has no time to live.
    successor: Arc<Mutex<Option<Entry>>>,
}

impl Case {
    fn new(seed: u64) -> Self {
        let kv = MemoryKv::new();
        Self { seed, client: kv.client(), kv, successor: Arc::default() }
    }

    /// Ends all faults, and checks that a successor's entry is untouched. Returns whether there is a successor.
    fn heal(&self) -> bool {
        self.kv.heal();
        let Some(written) = self.successor.lock().unwrap().clone() else { return false };
        assert_eq!(now(self.client.get(KEY)), Some(written), "seed {}: the successor was replaced", self.seed);
        assert_eq!(now(self.client.ttl(KEY)).unwrap().ttl, None, "seed {}: the successor was renewed", self.seed);
        true
    }

    fn supersede(&self) {
        self.heal();
        now(self.client.put(KEY, "successor"));
        *self.successor.lock().unwrap() = now(self.client.get(KEY));
    }

    fn delete(&self) {
        self.heal();
        now(self.client.delete(KEY));
        *self.successor.lock().unwrap() = None;
    }

    /// Writes the holder's value at a new revision, as a restore from a backup does.
    fn restore(&self) {
        self.delete();
        now(self.client.put(KEY, VALUE).ttl(TTL));
    }

    /// Takes a few random steps, and leaves their faults active.
    async fn disturb(&self, rng: &mut Rng) {
        for _ in 0..rng.usize(0..8) {
            match rng.u8(0..10) {
                0 | 1 => self.delete(),
                2 => self.supersede(),
                3 => self.restore(),
                // The holder's process was paused, while time passed for the store.
                4 => self.kv.advance(TTL.mul_f64(2.0 * rng.f64())),
                // The key is deleted, and a successor arrives between two of the holder's calls.
                5 => {
                    self.delete();
                    let case = self.clone();
                    self.kv.interrupt_after(rng.usize(0..4), move || case.supersede());
                }
                6 => {
                    let faults = [Fault::LoseRequest, Fault::LoseAnswer, Fault::Refuse(ErrorKind::Overloaded)];
                    (0..rng.usize(1..5)).for_each(|_| self.kv.fail_next(rng.choice(faults).unwrap()));
                }
                _ => self.kv.fail(random_failure(rng)),
            }
            let pause_max = rng.choice([Duration::ZERO, PERIOD, 2 * TTL]).unwrap();
            sleep(pause_max.mul_f64(rng.f64())).await;
        }
    }

    async fn check_listed_and_quiet(&self) {
        let seed = self.seed;
        self.heal();
        sleep(PERIOD).await;
        if !self.heal() {
            let value = now(self.client.get(KEY)).map(|entry| entry.value);
            assert_eq!(value, Some(VALUE.into()), "seed {seed}: a living holder is not listed");
        }

        let mut watching = self.client.watch(KEY).await.unwrap();
        let next_change = async {
            loop {
                match watching.next().await.unwrap().unwrap() {
                    Event::Progress(_) => {}
                    change => return change,
                }
            }
        };
        assert_eq!(timeout(2 * TTL, next_change).await.ok(), None, "seed {seed}: an event in a quiet period");
    }

    fn check_gone(&self, when: &str) {
        if !self.heal() {
            assert_eq!(now(self.client.get(KEY)), None, "seed {}: the key exists {when}", self.seed);
        }
    }
}

fn random_failure(rng: &mut Rng) -> Failure {
    let kinds = [ErrorKind::Unavailable, ErrorKind::DiskFull, ErrorKind::SessionExpired, ErrorKind::Denied];
    let failure = Failure::new(rng.choice(kinds).unwrap());
    let failure = match rng.u8(0..3) {
        0 => failure,
        1 => failure.outcome(Outcome::Unknown),
        _ => failure.after_the_fact(),
    };
    let failure = match rng.u8(0..6) {
        0 => failure.gets(),
        1 => failure.puts(),
        2 => failure.renewals(),
        3 => failure.writes(),
        _ => failure,
    };
    if rng.bool() { failure.always() } else { failure.times(rng.u32(1..10)) }
}

#[tokio::test(start_paused = true)]
async fn the_key_follows_its_holder_through_seeded_faults() {
    for seed in 0..SEEDS {
        let rng = &mut Rng::with_seed(seed);
        let case = Case::new(seed);
        let registration = register(&case.client).await;
        for _ in 0..rng.usize(0..3) {
            case.disturb(rng).await;
            case.check_listed_and_quiet().await;
        }

        case.disturb(rng).await;
        let ended = if rng.bool() {
            registration.end().await
        } else {
            drop(registration);
            case.client.close().await
        };
        if ended.is_ok() {
            case.check_gone("after a successful end");
        }
        case.heal();
        sleep(TTL).await;
        case.check_gone("one time to live after the end");
    }
}

#[tokio::test(start_paused = true)]
async fn a_drop_at_any_step_of_the_recovery_leaves_no_key() {
    // After a delete, the holder's calls are a renewal, a get and a put.
    for calls in 0..4 {
        let kv = MemoryKv::new();
        let client = kv.client();
        let registration = register(&client).await;
        client.delete(KEY).await.unwrap();
        kv.interrupt_after(calls, move || drop(registration));

        sleep(2 * PERIOD).await;
        client.close().await.unwrap();
        assert_eq!(client.get(KEY).await.unwrap(), None, "dropped after {calls} calls");
    }
}

#[tokio::test]
async fn a_cancelled_register_or_end_leaves_no_key() {
    let client = MemoryKv::new().client();
    assert!(client.register(KEY, VALUE).into_future().now_or_never().is_none());
    client.close().await.unwrap();
    let read = client.get(KEY).read().await.unwrap();
    assert_eq!((read.entry, read.revision.0), (None, 2), "the key was put and deleted");

    assert!(register(&client).await.end().now_or_never().is_none());
    client.close().await.unwrap();
    assert_eq!(client.get(KEY).await.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn a_failed_register_returns_the_error_and_renews_nothing() {
    let kv = MemoryKv::new();
    let client = kv.client();
    assert_eq!(client.register(KEY, VALUE).ttl(Duration::ZERO).await.unwrap_err().kind(), ErrorKind::Invalid);

    kv.fail_next(Fault::LoseAnswer);
    assert_eq!(client.register(KEY, VALUE).ttl(TTL).await.unwrap_err().outcome(), Outcome::Unknown);
    sleep(TTL).await;
    assert_eq!(client.get(KEY).await.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn a_second_registration_replaces_the_value_without_a_gap() {
    let client = MemoryKv::new().client();
    let old = register(&client).await;
    let _new = client.register(KEY, "new").await.unwrap();
    old.end().await.unwrap();
    assert_eq!(client.get(KEY).await.unwrap().unwrap().value, "new");
}

#[tokio::test(start_paused = true)]
async fn ending_deletes_a_key_that_was_rewritten_with_the_same_value() {
    let client = MemoryKv::new().client();
    let registration = register(&client).await;
    client.put(KEY, VALUE).await.unwrap();
    registration.end().await.unwrap();
    assert_eq!(client.get(KEY).await.unwrap(), None);
}

#[test]
fn a_registration_can_end_after_its_runtime_has_shut_down() {
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    let client = MemoryKv::new().client();
    let registration = runtime().block_on(client.register(KEY, VALUE).ttl(1_000 * TTL).into_future()).unwrap();
    runtime().block_on(async {
        drop(registration);
        client.close().await.unwrap();
        assert_eq!(client.get(KEY).await.unwrap(), None);
    });
}

#[tokio::test(start_paused = true)]
async fn each_outage_and_each_successor_causes_one_warning_and_no_warning_names_a_key() {
    // Register a second subscriber. With only one, `tracing` lets another test's thread disable an event globally.
    let _second = Dispatch::new(NoSubscriber::new());
    let file = tempfile::NamedTempFile::new().unwrap();
    let log = tracing_subscriber::fmt().with_max_level(Level::WARN).with_writer(file.reopen().unwrap());
    let _default = tracing::subscriber::set_default(log.finish());

    let case = Case::new(0);
    let _registration = register(&case.client).await;
    let _guard = case.client.lock("secret").ttl(TTL).await.unwrap();
    for _ in 0..2 {
        case.kv.fail(Failure::new(ErrorKind::Unavailable).always());
        case.client.lock("secret").wait(TTL).await.unwrap_err();
        sleep(2 * TTL).await;
        case.supersede();
        sleep(2 * TTL).await;
        case.delete();
        sleep(PERIOD).await;
    }

    let log = fs::read_to_string(file.path()).unwrap();
    assert_eq!(log.matches("a registration could not be renewed").count(), 2, "{log}");
    assert_eq!(log.matches("has replaced").count(), 2, "{log}");
    for warning in ["a lock could not be renewed", "a lock is lost", "could not acquire a lock"] {
        assert!(log.contains(warning), "{log}");
    }
    for key in [KEY, "secret"] {
        assert!(!log.contains(key), "{log}");
    }
}
