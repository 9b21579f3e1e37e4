//! A seeded model that checks the rules of admission on a paused clock, without sockets.
//!
//! Each seed generates a mix of [clients](Behaviour), whose calls run against the real admission code. [`calls`] stands
//! in for the gateway and the shards, and [`link`] for HTTP/2 and the network.

mod calls;
mod link;

use std::{cell::RefCell, future::poll_fn, sync::Arc, time::Duration};

use fastrand::Rng;
use futures_util::future::{join, join_all};
use tokio::{
    runtime::Builder,
    time::{Instant, sleep, timeout},
};

use self::{
    calls::{Call, Node},
    link::{Link, Reader},
};

const KIB: usize = 1024;
const MIB: usize = 1024 * KIB;
const SEEDS: u64 = 60;
/// How long paused and flooding clients go without reading. Well-behaved and nested clients must finish in this time.
const PAUSE: Duration = Duration::from_secs(40);
/// Maximum duration of a well-behaved client's call while the node is overloaded. It is the default deadline.
const DEADLINE: Duration = Duration::from_secs(5);
/// Maximum duration of a well-behaved client's call while at most [`ORDINARY_PERCENT`] of the memory is in use.
const PROMPT: Duration = Duration::from_millis(100);
const ORDINARY_PERCENT: usize = 60;
/// Read rates, in bytes per millisecond.
const FAST: usize = 256 * KIB;
const SLOW: usize = 4 * KIB;
/// Time that one write to the socket takes, in milliseconds: usually, and for a client that reads in steps.
const WRITE_MILLIS: usize = 4;
const STEP_MILLIS: usize = 2_500;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Behaviour {
    /// Makes one call at a time, and reads its response immediately.
    WellBehaved,
    /// Makes many calls at once, and reads them all, perhaps slowly.
    Bursting,
    /// Like `Bursting`, but its flow-control window only reopens after each mebibyte, which takes seconds to read.
    Stepping,
    /// Pauses a long scan, and only resumes it after its other calls have finished.
    Nested,
    /// Pauses a long scan for [`PAUSE`].
    Paused,
    /// Pauses a long scan for [`PAUSE`], but keeps making small calls.
    Busy,
    /// Makes many calls at once, and cancels each at a random time.
    Cancelling,
    /// Makes many calls at once, and reads nothing.
    Flooding,
}

struct Model {
    node: Node,
    violations: RefCell<Vec<String>>,
    /// The last time at which more than [`ORDINARY_PERCENT`] of the memory was in use.
    last_pressure: RefCell<Option<Instant>>,
    links: RefCell<Vec<Arc<Link>>>,
}

fn random_call(random: &mut Rng) -> Call {
    let bytes = [100, 8 * KIB, 100 * KIB, MIB][random.usize(..4)];
    let scan = |is_snapshot| Call::Scan { entries: (2 * MIB / bytes).min(2_000), bytes, is_snapshot };
    [Call::Get(bytes), scan(false), scan(true), Call::Claim(bytes), Call::Watch(bytes), Call::Subscription(bytes)]
        [random.usize(..6)]
}

const LONG_SCAN: Call = Call::Scan { entries: 6_000, bytes: 1_000, is_snapshot: false };
const SHORT_SCAN: Call = Call::Scan { entries: 1, bytes: 10, is_snapshot: false };

impl Model {
    fn new(limit_bytes: usize) -> Self {
        let (violations, last_pressure, links) = Default::default();
        Self { node: Node::new(limit_bytes), violations, last_pressure, links }
    }

    fn report(&self, violation: String) {
        self.violations.borrow_mut().push(violation);
    }

    /// Makes a call that must succeed, and that only an overloaded node may delay.
    async fn expect_prompt(&self, link: &Link, call: Call, behaviour: Behaviour) {
        let began = Instant::now();
        let result = timeout(DEADLINE, self.node.run(link, call, &Reader::reading())).await;
        let was_ordinary = self.last_pressure.borrow().is_none_or(|last| last < began);
        if !matches!(result, Ok(Ok(()))) {
            self.report(format!("{behaviour:?}: {call:?} was not served: {result:?}; held: {:?}", self.node.held()));
        } else if was_ordinary && began.elapsed() > PROMPT {
            self.report(format!("{behaviour:?}: {call:?} was delayed by {:?}", began.elapsed()));
        }
    }

    /// Makes `calls` on `link` in the manner of `behaviour`.
    async fn behave(&self, link: &Link, behaviour: Behaviour, calls: &[Call], random: &mut Rng) {
        let (node, reading, paused) = (&self.node, Reader::reading(), Reader::paused());
        let one_by_one = async || {
            for call in calls {
                self.expect_prompt(link, *call, behaviour).await;
                sleep(Duration::from_millis(200)).await;
            }
        };

        match behaviour {
            Behaviour::WellBehaved => one_by_one().await,
            Behaviour::Bursting | Behaviour::Stepping => {
                let results = join_all(calls.iter().map(|call| node.run(link, *call, &reading))).await;
                if let Some(error) = results.into_iter().find_map(Result::err) {
                    self.report(format!("{behaviour:?}: {:?} was refused: {error}", calls[0]));
                }
            }
            Behaviour::Nested | Behaviour::Paused | Behaviour::Busy => {
                let meanwhile = async {
                    let end = Instant::now() + if behaviour == Behaviour::Nested { 2 * DEADLINE } else { PAUSE };
                    while Instant::now() < end {
                        if behaviour == Behaviour::Busy {
                            self.expect_prompt(link, Call::Get(100), behaviour).await;
                        }
                        sleep(Duration::from_millis(500)).await;
                    }
                    one_by_one().await;
                    paused.resume();
                };
                if let (Err(error), ()) = join(node.run(link, LONG_SCAN, &paused), meanwhile).await {
                    self.report(format!("{behaviour:?}: the paused scan was refused: {error}"));
                }
            }
            Behaviour::Cancelling => {
                let limits: Vec<_> = calls.iter().map(|_| Duration::from_millis(random.u64(..300))).collect();
                let calls = calls.iter().zip(limits);
                join_all(calls.map(|(call, limit)| timeout(limit, node.run(link, *call, &reading)))).await;
            }
            Behaviour::Flooding => {
                join_all(calls.iter().map(|call| timeout(PAUSE, node.run(link, *call, &paused)))).await;
            }
        }
    }

    /// Runs one client on a connection of its own, after `delay`, until it finishes or is disconnected.
    async fn client(&self, delay: Duration, behaviour: Behaviour, calls: Vec<Call>, mut random: Rng) {
        sleep(delay).await;
        let link = Arc::new(match behaviour {
            Behaviour::Stepping => Link::new(self.node.connect(), MIB.div_ceil(STEP_MILLIS), STEP_MILLIS),
            Behaviour::Bursting if random.bool() => Link::new(self.node.connect(), SLOW, WRITE_MILLIS),
            _ => Link::new(self.node.connect(), FAST, WRITE_MILLIS),
        });
        self.links.borrow_mut().push(Arc::clone(&link));

        tokio::select! {
            biased;
            () = poll_fn(|context| link.connection.poll_aborted(context)) => {
                if !matches!(behaviour, Behaviour::Nested | Behaviour::Paused | Behaviour::Flooding) {
                    self.report(format!("{behaviour:?}: disconnected while it was reading"));
                }
            }
            () = self.behave(&link, behaviour, &calls, &mut random) => {}
        }
    }

    /// Samples the memory in use for as long as the clients run.
    async fn monitor(&self) {
        let memory = &self.node.memory;
        loop {
            sleep(Duration::from_millis(5)).await;
            let links = self.links.borrow();
            let closing = links.iter().filter(|link| link.connection.is_aborted() && Arc::strong_count(link) > 1);
            // The memory of a connection that has just been closed is freed when its client next runs.
            if closing.count() > 0 {
                continue;
            }
            let used = memory.bytes() + memory.request_bytes();
            if used > memory.bytes_max {
                return self.report(format!("{used} bytes are in use"));
            }
            if used > memory.bytes_max / 100 * ORDINARY_PERCENT {
                *self.last_pressure.borrow_mut() = Some(Instant::now());
            }
        }
    }
}

/// A client's start time in milliseconds, its behaviour and its calls.
type Client = (u64, Behaviour, Vec<Call>);

/// Runs `clients` against a node with `limit_bytes` of memory for clients. Returns the violations of the rules, and the
/// number of clients that were disconnected.
fn run(limit_bytes: usize, clients: Vec<Client>, random: &mut Rng) -> (Vec<String>, usize) {
    let runtime = Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    runtime.block_on(async {
        let model = Model::new(limit_bytes);
        let clients = clients.into_iter().map(|(start_ms, behaviour, calls)| {
            model.client(Duration::from_millis(start_ms), behaviour, calls, random.fork())
        });
        tokio::select! {
            biased;
            _ = join_all(clients) => {}
            () = model.monitor() => {}
            () = sleep(10 * PAUSE) => model.report("the clients never finished".to_owned()),
        }

        sleep(DEADLINE).await;
        if let Some(leak) = model.node.held() {
            model.report(format!("not returned: {leak}"));
        }
        let disconnected = model.links.take().iter().filter(|link| link.connection.is_aborted()).count();
        (model.violations.take(), disconnected)
    })
}

fn random_clients(random: &mut Rng) -> Vec<Client> {
    let mut clients = Vec::new();
    for (behaviour, clients_max, calls) in [
        (Behaviour::Paused, 16, 0..=0),
        (Behaviour::Busy, 4, 0..=0),
        (Behaviour::Nested, 8, 1..=3),
        (Behaviour::Flooding, 2, 10..=100),
        (Behaviour::Bursting, 2, 10..=40),
        (Behaviour::Cancelling, 2, 10..=100),
        (Behaviour::WellBehaved, 4, 10..=20),
    ] {
        for _ in 0..random.usize(..=clients_max) {
            let count = random.usize(calls.clone());
            let mut calls: Vec<_> = (0..count).map(|_| random_call(random)).collect();
            if count > 0 && random.bool() {
                calls = vec![calls[0]; count];
            }
            clients.push((random.u64(..8_000), behaviour, calls));
        }
    }
    clients
}

#[test]
fn random_clients_are_admitted_by_the_rules() {
    let mut violations = Vec::new();
    for seed in 0..SEEDS {
        let mut random = Rng::with_seed(seed);
        let limit_bytes = [32 * MIB, 64 * MIB][random.usize(..2)];
        let (found, _) = run(limit_bytes, random_clients(&mut random), &mut random);
        violations.extend(found.first().map(|first| format!("seed {seed}: {first}")));
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

/// Returns 15 clients whose paused scans take more than four fifths of 32 MiB.
fn pausing_clients(behaviour: Behaviour, calls: &[Call]) -> Vec<Client> {
    (0..15).map(|number| (number * 300, behaviour, calls.to_vec())).collect()
}

#[test]
fn paused_scans_do_not_stop_other_clients() {
    let mut clients = pausing_clients(Behaviour::Paused, &[]);
    let calls = [8 * KIB, MIB].map(|bytes| [Call::Claim, Call::Get, Call::Watch].map(|call| call(bytes)));
    clients.push((10_000, Behaviour::WellBehaved, [calls.as_flattened(), &[SHORT_SCAN, LONG_SCAN]].concat()));
    assert_eq!(run(32 * MIB, clients, &mut Rng::with_seed(0)), (Vec::new(), 0));
}

#[test]
fn scans_of_clients_that_keep_reading_leave_memory_for_single_responses() {
    let mut clients = pausing_clients(Behaviour::Busy, &[]);
    clients.extend(pausing_clients(Behaviour::Busy, &[]));
    let scan = |entries, bytes| Call::Scan { entries, bytes, is_snapshot: false };
    let feeds = [Call::Claim, Call::Watch, Call::Subscription].map(|call| call(100 * KIB));
    let others = [SHORT_SCAN, scan(200, 200), scan(1, 100 * KIB), Call::Get(MIB)];
    clients.push((10_000, Behaviour::WellBehaved, [&feeds[..], &others].concat()));
    assert_eq!(run(32 * MIB, clients, &mut Rng::with_seed(0)), (Vec::new(), 0));
}

#[test]
fn nested_scans_do_not_wait_for_each_other() {
    let clients = pausing_clients(Behaviour::Nested, &[SHORT_SCAN, LONG_SCAN]);
    assert_eq!(run(32 * MIB, clients, &mut Rng::with_seed(0)), (Vec::new(), 0));
}

#[test]
fn gets_within_scans_take_turns_in_what_is_left() {
    let clients = vec![(0, Behaviour::Nested, vec![Call::Get(MIB); 2]); 68];
    assert_eq!(run(128 * MIB, clients, &mut Rng::with_seed(0)), (Vec::new(), 0));
}

#[test]
fn readers_that_want_several_times_the_memory_take_turns() {
    for call in [Call::Get(MIB), LONG_SCAN, Call::Claim(MIB), Call::Watch(MIB), Call::Subscription(MIB)] {
        let clients = vec![(0, Behaviour::Bursting, vec![call; 2]); 50];
        assert_eq!(run(32 * MIB, clients, &mut Rng::with_seed(0)), (Vec::new(), 0), "{call:?}");
    }
}

#[test]
fn readers_that_accept_bytes_in_large_steps_are_not_disconnected() {
    for call in [Call::Get(MIB), LONG_SCAN, Call::Watch(MIB), Call::Subscription(MIB)] {
        let clients = vec![(0, Behaviour::Stepping, vec![call]); 40];
        assert_eq!(run(32 * MIB, clients, &mut Rng::with_seed(0)), (Vec::new(), 0), "{call:?}");
    }
}
