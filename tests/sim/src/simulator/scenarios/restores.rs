//! Scenarios in which all of a cluster's disks are restored from copies while a client keeps running.
//!
//! Runs are deterministic, so two runs of the same seed produce two copies of the same disks. The first run continues
//! and serves a client, and that future is then lost. The second run is the restored cluster: its nodes use different
//! random numbers, and the client connects to it with all the state it acquired in the first run. Each run's checkers
//! see only one future, so they all stay enabled.
//!
//! The restored cluster must not reissue a session id that the client holds, and no replica may let the client's watch
//! resume. After a cluster recovery, every revision must also be greater than those of the lost future. A topic reuses
//! its offsets, so it must reject the client's acknowledgement, and the client's cursor must not match.
//!
//! *Not covered*: the clients' shard maps, which the router's tests cover; faults after the restore.

use fastrand::Rng;
use kv_core::{
    command::{Action, Condition, Lifetime, Mutation, Transacted, Transaction, Write},
    io::{Answer, Durability, Operation},
    level::Level,
    range::KeyRange,
    refusal::Refusal,
    ring,
    shard_map::Arc,
    topic::{Cursor, Head, Name, Partition, Settlement, TopicAction, TopicCommand, TopicResult, Verdict},
    types::{Entry, Key, Revision, SessionId, ShardId, Ttl, UserId, Value},
    watch::{Changes, ChangesRequest},
};

use super::recovery;
use crate::simulator::{report::trace::Trace, world::World};

/// Name of the property that the restore scenario checks, as shown in failure reports.
const NAME: &str = "a restore does no harm to clients that live on";
/// The key written by the test client that keeps running while the cluster is restored from disk copies. Its hash tag
/// places it in the same shard as that client's topic partition.
const KEY: &str = "{survivor/0}key";
/// The client's response timeout in microseconds, and its maximum number of attempts.
const TIMEOUT_AND_ATTEMPTS: (u64, u32) = (1_100_000, 20);

/// The way in which a cluster is restored from copies of its disks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Restore {
    /// All nodes were stopped while their disks were copied, and restart from the copies.
    OfStopped,
    /// The disks of the running nodes were copied at the same instant, and the nodes restart from the copies.
    OfRunning,
    /// The cluster is recovered from its surviving nodes' disks, and later recovered again from a copy of the same
    /// disks.
    Recovered,
}

/// The state that a client holds after using a cluster: its session, its first write's revision and its watch position.
#[derive(Debug)]
struct SurvivingClient {
    session: SessionId,
    first_write: Revision,
    /// The last response to the client's watch, which gives the position to resume from.
    place: Changes,
}

/// The state that a client holds after claiming and reading the first message of a topic.
#[derive(Debug)]
struct Consumer {
    token: u64,
    message: Entry,
}

/// Returns the name of the topic that the scenario's client uses, which is also the name of its consumer group.
fn name() -> Name {
    Name::new("survivor").expect("it is a name")
}

fn partition() -> Partition {
    Partition::new(&name(), 0).expect("each topic has it")
}

fn on_topic(action: TopicAction) -> Transaction {
    let command = TopicCommand { partition: partition(), topic_id: 0, action };
    Transaction { topic: Some(Box::new(command)), ..Transaction::default() }
}

/// Runs the restore scenario for a seed. Returns the kind of restore, or `None` if the run left nothing to restore.
///
/// # Errors
/// Returns a description of the violated property.
pub fn run(seed: u64, trace: impl Fn() -> Trace) -> Result<Option<Restore>, String> {
    let how = [Restore::OfStopped, Restore::OfRunning, Restore::Recovered][(seed % 3) as usize];
    let future = |number: u64| match how {
        Restore::Recovered => recovery::recovered(seed, number, trace()).map(|(world, _)| world),
        _ => Ok(copied(seed, trace()).map(|mut world| {
            if how == Restore::OfStopped || number > 0 {
                world.restart_all(number);
            }
            world
        })),
    };
    let (Some(mut lost), Some(mut restored)) = (future(0)?, future(1)?) else { return Ok(None) };

    if let Some((survivor, newcomer)) = lost.serve_a_consumer(0).zip(restored.serve_a_consumer(1)) {
        restored.check_consumer(&survivor, &newcomer);
    }
    let survivor = lost.serve_a_client(2);
    let newcomer = restored.serve_a_client(4);
    if let Some((survivor, newcomer)) = survivor.zip(newcomer) {
        restored.check_surviving_client(how, &survivor, &newcomer);
    }

    match lost.failure.or(restored.failure) {
        Some(violation) => Err(format!("{violation}; {how:?}")),
        None => Ok(Some(how)),
    }
}

/// Runs a simulated cluster through its fault phase until it is healthy again, and returns it.
///
/// Returns `None` if an initial member never came back, which keeps the cluster's feature level from rising. At the
/// lower level, a restored cluster can't detect stale sessions and watch tokens.
fn copied(seed: u64, trace: Trace) -> Option<World> {
    let mut plan = recovery::draw_plan(seed);
    plan.faults_micros = plan.faults_micros.min(8_000_000);
    let mut world = World::new(plan, trace);
    world.run_until(world.plan.faults_micros);
    world.begin_quiet_phase();
    world.settle();
    let has_generations = world.observer.map().is_some_and(|map| map.members.level >= Level::GENERATIONS);
    (has_generations || world.failure.is_some()).then_some(world)
}

impl World {
    /// Restarts all running nodes. `future` is mixed into their random seeds, so that different values lead to
    /// different continuations of the run.
    fn restart_all(&mut self, future: u64) {
        for node in (0..self.machines.len()).filter(|node| self.machines[*node].runs()).collect::<Vec<_>>() {
            self.stop(node, true, "stops with all others");
            self.machines[node].rng = Rng::with_seed(self.machines[node].rng.u64(..).wrapping_add(future));
            self.schedule_start(node, 0);
        }
        self.run_until(self.now + 5_000_000);
    }

    /// Simulates a client that opens a session, performs `writes` writes and gets a watch position.
    fn serve_a_client(&mut self, writes: u32) -> Option<SurvivingClient> {
        let key = Key::new(KEY).expect("the key is short");
        let Answer::SessionOpened(session) = self.ask_leader(|_| Operation::OpenSession(UserId::NOBODY, None))? else {
            return None;
        };

        let mut first_write = None;
        for _ in 0..writes {
            // The checkers require each value to be written only once.
            let put = |now: u64| {
                let action = Action::Put(Value::new(format!("{KEY}-{now}")).expect("the value is short"));
                let write = Write {
                    key: key.clone(),
                    action,
                    condition: Condition::Always,
                    return_previous: false,
                    session: None,
                };
                Operation::Write { write, durability: Some(Durability::Sync) }
            };
            let Answer::Written { revision, .. } = self.ask_leader(put)? else { return None };
            first_write.get_or_insert(revision);
        }

        let Answer::Changes(Some(place)) = self.ask_leader(|_| changes_after(None))? else { return None };
        Some(SurvivingClient { session, first_write: first_write?, place: *place })
    }

    /// Simulates a client that creates a topic, publishes a message and claims it. The restore scenario calls this on
    /// both the original and the restored cluster, which may assign the same revisions. Each call passes a different
    /// `future`, which varies the message and the timing.
    fn serve_a_consumer(&mut self, future: u64) -> Option<Consumer> {
        self.observer.map().filter(|map| map.members.level >= Level::TOPICS)?;
        let put = Some((Value::new(Head::default().encode()).ok()?, Lifetime::Forever));
        let mutations = vec![Mutation { key: partition().head().clone(), put }];
        self.transact_at_leader(|_| Transaction { mutations: mutations.clone(), ..Transaction::default() })?;
        let message = |now| Value::new(format!("{future}-{now}")).expect("the value is short");
        self.transact_at_leader(|now| on_topic(TopicAction::Append(vec![message(now)])))?;
        self.run_until(self.now + future * 1_234);
        let claim = TopicAction::Claim { group: name(), count: 1, visibility: Ttl::from_millis(600_000).ok()? };
        let claimed = self.transact_at_leader(|_| on_topic(claim.clone()))?;
        let read =
            self.transact_at_leader(|_| Transaction { reads: vec![partition().message(0)], ..Transaction::default() })?;
        if let Transacted::Committed { topic: Some(TopicResult::Claimed(claimed)), .. } = &claimed
            && let Transacted::Committed { reads: Some(reads), .. } = &read
            && let [Some(message)] = &reads[..]
        {
            return Some(Consumer { token: claimed.token, message: message.clone() });
        }
        self.fail(NAME, format!("a claim gets {claimed:?}, and the read of its message {read:?}"));
        None
    }

    fn check_consumer(&mut self, survivor: &Consumer, newcomer: &Consumer) {
        if Cursor::behind(0, &survivor.message).fits(&Head { next: 1, ..Head::default() }, Some(&newcomer.message)) {
            self.fail(NAME, format!("a subscriber behind {survivor:?} goes on behind {newcomer:?}"));
        }
        let settlement = Settlement { offset: 0, token: survivor.token, verdict: Verdict::Done };
        let transacted = self.transact_at_leader(|_| on_topic(TopicAction::Ack(name(), vec![settlement])));
        if transacted != Some(Transacted::Refused(Refusal::Late)) {
            self.fail(
                NAME,
                format!("{survivor:?} acknowledges the message of {newcomer:?}, and is told {transacted:?}"),
            );
        }
    }

    fn transact_at_leader(&mut self, transaction: impl Fn(u64) -> Transaction) -> Option<Transacted> {
        let answer = self.ask_leader(|now| Operation::Transact(Box::new(transaction(now))))?;
        if let Answer::Transacted(transacted) = answer { Some(*transacted) } else { None }
    }

    fn check_surviving_client(&mut self, how: Restore, survivor: &SurvivingClient, newcomer: &SurvivingClient) {
        if survivor.session == newcomer.session {
            return self.fail(NAME, format!("session {} is given again", survivor.session));
        }
        if how == Restore::Recovered && newcomer.first_write <= survivor.place.revision {
            let (new, old) = (newcomer.first_write, survivor.place.revision);
            return self.fail(NAME, format!("the second recovery gives revision {new}, and the first one gave {old}"));
        }

        let shard = newcomer.place.shard;
        // Clients from earlier releases don't send a generation. Their watches are rejected only while their position
        // is ahead of the shard's revision.
        let ahead = Changes { generation: None, revision: Revision(u64::MAX / 2), ..survivor.place.clone() };
        for node in 0..self.machines.len() {
            if !self.machines[node].shard_status(shard).is_some_and(|status| status.live) {
                continue;
            }
            // The shard may split between attempts.
            let replica =
                |world: &Self| Some((node, world.shards().into_iter().find(|shard| world.has_key(node, *shard))?));
            for place in [&survivor.place, &ahead] {
                let answer = self.ask_with_retries(replica, |_| changes_after(Some(place)));
                if let Some(Answer::Changes(Some(changes))) = answer {
                    self.fail(NAME, format!("node {} lets a watch at {place:?} go on with {changes:?}", node + 1));
                }
            }
        }
    }

    /// Checks whether the hash range of the node's replica of `shard` contains the client's key.
    fn has_key(&self, node: usize, shard: ShardId) -> bool {
        let arc = self.machines[node].shard_status(shard).and_then(|status| status.arc);
        arc.is_some_and(|arc| arc.contains(ring::position(KEY.as_bytes())))
    }

    fn ask_leader(&mut self, operation: impl Fn(u64) -> Operation) -> Option<Answer> {
        let leader = |world: &Self| {
            let owns = |shard: &ShardId| world.leader_of(*shard).is_some_and(|leader| world.has_key(leader, *shard));
            let shard = world.shards().into_iter().find(owns)?;
            Some((world.leader_of(shard)?, shard))
        };
        self.ask_with_retries(leader, operation)
    }

    /// Retries a request until a replica responds successfully, and fails the run if none does. Each attempt calls
    /// `operation` with the current time to build the request.
    fn ask_with_retries(
        &mut self,
        whom: impl Fn(&Self) -> Option<(usize, ShardId)>,
        operation: impl Fn(u64) -> Operation,
    ) -> Option<Answer> {
        let mut last = None;
        for _ in 0..TIMEOUT_AND_ATTEMPTS.1 {
            let asked = whom(self).map(|(node, shard)| self.ask_for_answer(node, shard, operation(self.now)));
            self.run_until(self.now + TIMEOUT_AND_ATTEMPTS.0);
            match asked.and_then(|id| self.take_answer(id)) {
                Some(Ok(answer)) => return Some(answer),
                failed => last = failed,
            }
        }
        self.fail(NAME, format!("{:?} gets no answer; the last was {last:?}", operation(self.now)));
        None
    }
}

/// Builds a watch request for the changes to the scenario's key since the earlier response `place`. If `place` is
/// `None`, the request only fetches the current watch position.
fn changes_after(place: Option<&Changes>) -> Operation {
    let position = ring::position(KEY.as_bytes());
    Operation::Changes(Box::new(ChangesRequest {
        range: KeyRange::default(),
        arc: Arc { first: position, last: position },
        after: place.map(|place| place.revision),
        generation: place.and_then(|place| place.generation),
        unlisted: None,
        keys_only: false,
        catch_up: true,
        since: None,
    }))
}
