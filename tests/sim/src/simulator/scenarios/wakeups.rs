//! Checks that on a healthy cluster, a caller waiting for a write is woken without needing a tick.
//!
//! In other runs a missed wakeup only adds latency, because the next heartbeat makes up for it. Here the clocks are
//! stopped from a write until its result. The seed chooses which disks and links are delayed, and what happened
//! beforehand: an idle period, a ReadIndex probe or a leader change.
//!
//! Lock waiters and the near cache wait by using watches, so the watch scenario covers them.
//!
//! *Not covered*: waits that depend on time itself, such as key expiry.

use fastrand::Rng;
use kv_core::{
    command::{Action, Condition, Transaction, Write},
    io::{Answer, Consistency, Operation},
    level::Level,
    range::KeyRange,
    settings::Settings,
    topic::{Awaited, Cursor, Head, Name, Partition, TopicAction, TopicCommand, Wait},
    types::{Durability, Key, NodeId, RequestId, Ttl, Value},
    watch::ChangesRequest,
};
use kv_judge::{consistency::Violation, history::Moment};

use super::changes::ScenarioOutcome;
use crate::{
    script::cluster::{Cluster, SHARD},
    simulator::report::trace::Trace,
};

const PROPERTY: &str = "nothing that a caller waits for needs a tick";

/// The result of one round of a wakeup scenario. An error describes the caller that was left waiting.
type RoundResult = Result<(), String>;

/// A scenario's name, and a function that runs one round of the scenario.
type Scenario = (&'static str, fn(&mut Run) -> RoundResult);

const SCENARIOS: &[Scenario] = &[
    ("watches wait for events", events),
    ("a caller waits until its write is durable", durability),
    ("a subscriber and a consumer wait for a message", messages),
    ("a bounded read waits for its replica to catch up", bounded_read),
];

/// Number of scenarios. Any range of this many consecutive seeds runs each scenario once.
pub const SCENARIO_COUNT: u64 = SCENARIOS.len() as u64;

const NODES: u64 = 3;
const ROUNDS: u64 = 40;
/// Number of idle ticks after which a new cluster has raised its feature level, and replicas no longer treat earlier
/// watch requests as active.
const IDLE_TICKS: u64 = 90;
const DEADLINE_MILLIS: u64 = 10_000;
/// The keys that the watch scenario writes and watches. Some are prefixes of others.
const KEYS: [&str; 5] = ["a", "a/1", "a/2", "ab", "c"];

/// Runs the scenario that `seed` selects and checks the result.
#[must_use]
pub fn run(seed: u64, mut trace: Trace) -> ScenarioOutcome {
    let (name, play) = SCENARIOS[(seed.wrapping_sub(1) % SCENARIO_COUNT) as usize];
    let mut run = Run::start(seed);

    let failure = (0..ROUNDS).find_map(|round| {
        let verdict = play(&mut run);
        let micros = run.cluster.host(NodeId(1)).now().0;
        for line in run.cluster.trace.drain(..) {
            trace.log(micros, || line);
        }
        verdict.err().map(|what| Violation { property: PROPERTY, what, at: Moment { event: round, micros } })
    });
    ScenarioOutcome { name, failure, missed: None }
}

/// Puts and then deletes each key, checking that every change wakes exactly the watches whose range contains the key.
fn events(run: &mut Run) -> RoundResult {
    let node = run.simulate_earlier_activity();
    let mut keys = KEYS.map(key);

    for action in [Action::Put(Value::default()), Action::Delete] {
        let mut watches: Vec<_> = keys.iter().map(|key| run.watch_around(node, key)).collect();
        run.simulate_activity_while_waiting();

        run.rng.shuffle(&mut keys);
        for key in &keys {
            run.call_with_delays(write(key, action.clone(), Durability::Sync))?;

            for (watch, range) in watches.extract_if(.., |(_, range)| range.contains(key.as_bytes())) {
                let caller = format!("the watch of {range:?} at node {node}");
                match run.answer(watch, &caller)? {
                    Answer::Changes(Some(told)) if told.changes.iter().map(|event| &event.key).eq([key]) => {}
                    other => return Err(format!("{caller} got {other:?} for {key:?}")),
                }
            }
        }
    }
    Ok(())
}

fn durability(run: &mut Run) -> RoundResult {
    let node = run.simulate_earlier_activity();

    run.hold_some();
    let put = run.ask(run.leader(), write(&key("a"), Action::Put(Value::default()), Durability::Async));
    let Answer::Accepted { token } = run.answer(put, "an async put")? else {
        return Err("an async put was not acknowledged early".to_owned());
    };
    let wait = run.ask(node, Operation::WaitDurable { token });
    run.release_in_turn();

    run.expect(wait, &Answer::Durable, &format!("the wait for durability at node {node}"))
}

fn bounded_read(run: &mut Run) -> RoundResult {
    let node = run.simulate_earlier_activity();
    run.release_in_turn();
    // After this tick, every earlier leadership confirmation is too old for the read.
    run.tick(1);

    run.hold_some();
    run.ask(run.leader(), write(&key("a"), Action::Put(Value::default()), Durability::Sync));
    let consistency = Consistency::Bounded { age_micros_max: 1_000 };
    let read = run.ask(node, Operation::Get { key: key("a"), consistency });
    run.release_in_turn();
    run.answer(read, &format!("the bounded read at node {node}")).map(drop)
}

fn messages(run: &mut Run) -> RoundResult {
    let group = Name::new("g").expect("it is a name");
    let topic = Name::new(format!("t{}", run.rng.u64(..))).expect("it is a name");
    let partition = Partition::new(&topic, 0).expect("a topic has a first partition");
    let head = Head { groups: vec![group.clone()], ..Head::default() };
    let head = Value::new(head.encode()).expect("the head is short");
    run.call_with_delays(write(partition.head(), Action::Put(head), Durability::Sync))?;
    run.simulate_earlier_activity();

    let wait = |awaited, last_hash| {
        let wait =
            Wait { partition: partition.clone(), topic_id: 0, awaited, count: 1, millis: DEADLINE_MILLIS, last_hash };
        Operation::AwaitMessages(Box::new(wait))
    };
    let command = |action| {
        let command = TopicCommand { partition: partition.clone(), topic_id: 0, action };
        Operation::Transact(Box::new(Transaction { topic: Some(Box::new(command)), ..Transaction::default() }))
    };
    let visibility = Ttl::from_millis(DEADLINE_MILLIS).expect("the time is short");

    // The second consumer is woken only after the first has claimed a message.
    let consumers = [(); 2].map(|()| run.ask(run.leader(), wait(Awaited::Claimable(group.clone()), None)));
    let mut cursor = Cursor::default();
    for (offset, consumer) in (0..).zip(consumers) {
        let subscriber = run.ask(run.leader(), wait(Awaited::Offset(offset), None));
        let taker = run.ask(run.leader(), wait(Awaited::Offset(offset), Some(cursor.last_hash)));
        let stranger =
            (offset > 0).then(|| run.ask(run.leader(), wait(Awaited::Offset(offset), Some(!cursor.last_hash))));
        run.call_with_delays(command(TopicAction::Append(vec![Value::default()])))?;
        run.expect(subscriber, &Answer::Awaited(true), "the subscriber")?;
        run.expect(consumer, &Answer::Awaited(true), "the consumer")?;

        cursor = match run.answer(taker, "the subscriber that takes messages")? {
            Answer::Messages(messages) if messages.len() == 1 => Cursor::behind(offset, &messages[0]),
            other => return Err(format!("the subscriber that takes messages got {other:?}")),
        };
        if let Some(stranger) = stranger {
            run.expect(stranger, &Answer::Awaited(true), "the subscriber of another history")?;
        }

        run.call_with_delays(command(TopicAction::Claim { group: group.clone(), count: 1, visibility }))?;
    }
    Ok(())
}

/// A simulated cluster whose clocks advance only when the scenario ticks them.
struct Run {
    cluster: Cluster,
    rng: Rng,
}

impl Run {
    fn start(seed: u64) -> Self {
        let mut cluster =
            Cluster::new(NODES, 1, Level::NEWEST, &Settings { shards_per_node: 0, ..Settings::default() });
        for node in cluster.nodes() {
            cluster.start(node).expect("a node starts on an empty disk");
        }
        cluster.connect_all();

        let mut run = Self { cluster, rng: Rng::with_seed(seed) };
        run.tick(IDLE_TICKS);
        run
    }

    /// Varies the cluster's state before a test request is sent: lets a random number of idle ticks pass, and sometimes
    /// issues a bounded-staleness read. Returns the node to send the test request to.
    fn simulate_earlier_activity(&mut self) -> NodeId {
        let node = self.draw_node();
        let ticks = if self.rng.bool() { IDLE_TICKS } else { self.rng.u64(..IDLE_TICKS) };
        self.tick(ticks);

        // After this read a follower has a recent leadership confirmation, although the leader doesn't know that the
        // follower has watches.
        if self.rng.bool() {
            let consistency = Consistency::Bounded { age_micros_max: 1_000 };
            self.cluster.submit(node, SHARD, None, DEADLINE_MILLIS, Operation::Get { key: key("a"), consistency });
            // If a link is held, the ReadIndex probe is still in flight when the caller arrives.
            self.hold_some();
            self.cluster.settle();
        }
        node
    }

    /// Simulates cluster activity while watches are waiting for changes. Resumes any suspended disks and network links,
    /// then sometimes lets ticks pass, and sometimes transfers leadership.
    fn simulate_activity_while_waiting(&mut self) {
        self.release_in_turn();
        if self.rng.u32(..3) == 0 {
            let ticks = self.rng.u64(..IDLE_TICKS);
            self.tick(ticks);
        }
        if self.rng.u32(..3) == 0 {
            let to = self.draw_node();
            self.ask(self.leader(), Operation::TransferLeader { to });
        }
    }

    /// Starts a watch on a random range that contains `key`, from the leader's current revision.
    fn watch_around(&mut self, node: NodeId, key: &Key) -> (RequestId, KeyRange) {
        let bytes = key.as_bytes();
        let range = match self.rng.u32(..4) {
            0 => KeyRange::key(key),
            1 => KeyRange::prefix(&bytes[..self.rng.usize(..=bytes.len())]),
            2 => KeyRange { to: None, ..KeyRange::key(key) },
            _ => KeyRange { from: KEYS[0].into(), ..KeyRange::key(key) },
        };

        let request = ChangesRequest {
            range: range.clone(),
            arc: range.arc(),
            after: self.cluster.status(self.leader()).map(|status| status.revision),
            generation: None,
            unlisted: None,
            keys_only: false,
            catch_up: false,
            since: None,
        };
        (self.ask(node, Operation::Changes(Box::new(request))), range)
    }

    /// Commits a write through the leader while a random set of disks and network links is temporarily suspended.
    fn call_with_delays(&mut self, operation: Operation) -> RoundResult {
        self.hold_some();
        let request = self.ask(self.leader(), operation);
        self.release_in_turn();
        self.answer(request, "a write").map(drop)
    }

    fn hold_some(&mut self) {
        for _ in 0..self.rng.u32(..4) {
            let from = self.draw_node();
            let to = self.draw_node();
            if from == to {
                self.cluster.held_disks.insert(from);
            } else {
                self.cluster.held.insert((from, to));
            }
        }
    }

    /// Resumes the suspended disks and network links one at a time, running the cluster until it is idle after each.
    fn release_in_turn(&mut self) {
        while !(self.cluster.held.is_empty() && self.cluster.held_disks.is_empty()) {
            let from = self.draw_node();
            let to = self.draw_node();
            if from == to {
                self.cluster.held_disks.remove(&from);
            } else {
                self.cluster.held.remove(&(from, to));
            }
            self.cluster.settle();
        }
    }

    fn ask(&mut self, node: NodeId, operation: Operation) -> RequestId {
        let request = self.cluster.submit(node, SHARD, None, DEADLINE_MILLIS, operation);
        self.cluster.settle();
        request
    }

    fn answer(&mut self, request: RequestId, caller: &str) -> Result<Answer, String> {
        let result = self.cluster.answers.remove(&request).flatten();
        let result = result.ok_or_else(|| format!("{caller} still waits, and no node has anything to do"))?;
        result.map_err(|error| format!("{caller} failed: {error}"))
    }

    fn expect(&mut self, request: RequestId, expected: &Answer, caller: &str) -> RoundResult {
        let answer = self.answer(request, caller)?;
        if answer == *expected { Ok(()) } else { Err(format!("{caller} got {answer:?}")) }
    }

    fn tick(&mut self, ticks: u64) {
        let nodes = self.cluster.nodes();
        for _ in 0..ticks {
            self.cluster.tick(&nodes);
        }
    }

    fn leader(&self) -> NodeId {
        self.cluster.status(NodeId(1)).and_then(|status| status.leader).expect("a healthy shard has a leader")
    }

    fn draw_node(&mut self) -> NodeId {
        NodeId(self.rng.u64(1..=NODES))
    }
}

fn key(text: &str) -> Key {
    Key::new(text.to_owned()).expect("it is a key")
}

fn write(key: &Key, action: Action, durability: Durability) -> Operation {
    let write = Write { key: key.clone(), action, condition: Condition::Always, return_previous: false, session: None };
    Operation::Write { write, durability: Some(durability) }
}
