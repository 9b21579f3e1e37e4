//! Scenarios that check that topic timers neither harm their node nor delay the expiry of other keys.

use kv_core::{
    command::{Action, Lifetime, Mutation, Transaction},
    io::Operation,
    level::Level,
    ring,
    topic::{Head, Name, Partition, Publishing, Slot, TopicAction, TopicCommand},
    types::{Key, RequestId, ShardId, Ttl, Value},
};

use super::{
    deletes::one_small_disk,
    steps::{leader, until_answered, write},
    transactions::tags,
};
use crate::invariants::data::lateness::LATE_MICROS_MAX;
use crate::simulator::{
    plan::Plan,
    scenarios::changes::stage::{LARGE_VALUE_BYTES, SECOND, SHARD, ScenarioDriver, StepResult, large_value},
    world::{
        World,
        data::{
            forger::{forged_partition, timer_record},
            key,
        },
    },
};

const MIB: u64 = 1024 * 1024;

fn ttl(micros: u64) -> Ttl {
    Ttl::from_millis(micros / 1_000).expect("the times are short")
}

/// Creates a topic partition whose keys belong to the shard [`SHARD`].
pub(crate) fn create_partition(stage: &mut ScenarioDriver) -> Result<Partition, &'static str> {
    stage.until("the shard has level 5", |world| world.observer.level(SHARD) >= Some(Level::FAIR_EXPIRY))?;

    let arc = stage.world.observer.header(SHARD).and_then(|header| header.arc).ok_or("the shard has an arc")?;
    let topic = Name::new("t").expect("it is a name");
    let partition = (0..)
        .map_while(|number| Partition::new(&topic, number).ok())
        .find(|partition| arc.contains(ring::position(partition.head().as_bytes())))
        .ok_or("the shard has a partition")?;

    let head = Head { topic_id: 7, ..Head::default() };
    write(stage, partition.head().clone(), Action::Put(Value::new(head.encode()).expect("the head is short")))?;
    Ok(partition)
}

/// Sends a topic command directly to the shard's leader, without retries.
fn send(stage: &mut ScenarioDriver, partition: &Partition, action: TopicAction) -> Result<RequestId, &'static str> {
    let leader = leader(stage)?;
    let command = TopicCommand { partition: partition.clone(), topic_id: 0, action };
    stage.world.data.topic_checker.called(&command, stage.world.now);

    let transaction = Transaction { topic: Some(Box::new(command)), ..Transaction::default() };
    Ok(stage.world.ask_for_answer(leader, SHARD, Operation::Transact(Box::new(transaction))))
}

/// Publishes `messages` with a delivery delay, and returns whether the publish succeeded within 100 ms.
pub(crate) fn publish(
    stage: &mut ScenarioDriver,
    partition: &Partition,
    messages: Vec<Value>,
    delay_micros: u64,
) -> bool {
    let action = TopicAction::Publish(Publishing { messages, delay: Some(ttl(delay_micros)), id: None });
    let Ok(request) = send(stage, partition, action) else { return false };
    stage.run_for(SECOND / 10);
    matches!(stage.world.take_answer(request), Some(Ok(_)))
}

fn small_messages(world: &mut World) -> Vec<Value> {
    world.data.last += 1;
    (0..100).map(|number| world.data.value(number)).collect()
}

/// Configures two shards with slow WAL syncs, so that a few transactions are enough for their locks to overlap.
pub(crate) fn long_held_locks(plan: &mut Plan) {
    plan.shards = 2;
    plan.costs.sync_micros_min = 10_000;
    plan.costs.sync_micros_max = 15_000;
}

/// Read-only transactions continuously lock new keys in a topic partition. The partition's timers must still fire, a
/// key with a later deadline in the same shard must expire, and a publish must succeed.
pub(crate) fn readers_lock_a_partition(stage: &mut ScenarioDriver) -> StepResult {
    stage.world.closing = true;
    let partition = create_partition(stage)?;
    let mut rng = stage.world.plan.stream("readers");
    let [(_, own_tag), (other, other_tag)] = tags(stage.world)?;

    let due = stage.world.now + SECOND;
    for _ in 0..rng.usize(3..8) {
        let messages = small_messages(stage.world);
        publish(stage, &partition, messages, due - stage.world.now);
    }
    write(stage, key(own_tag, 0), Action::PutWithTtl(Value::default(), ttl(SECOND)))?;
    stage.world.check_expiry_lateness(LATE_MICROS_MAX, |_| true);

    let readers = rng.usize(10..16);
    read_for(stage.world, &partition, other, other_tag, readers, 3 * SECOND)?;
    stage.world.check_expiry_lateness(LATE_MICROS_MAX, |_| true);

    let messages = small_messages(stage.world);
    let request = send(stage, &partition, TopicAction::Append(messages))?;
    read_for(stage.world, &partition, other, other_tag, readers, SECOND)?;
    if !matches!(stage.world.take_answer(request), Some(Ok(_))) {
        stage.world.fail("readers give way to publishers", "a publish has waited for a second".to_owned());
    }
    Ok(())
}

/// Keeps `readers` read-only transactions in flight for `micros` microseconds. Each transaction reads one key in the
/// topic partition, and one in `primary`, the shard that decides whether the transaction commits.
fn read_for(
    world: &mut World,
    partition: &Partition,
    primary: ShardId,
    tag: usize,
    readers: usize,
    micros: u64,
) -> StepResult {
    let end = world.now + micros;
    let mut open: Vec<Option<(RequestId, Transaction)>> = vec![None; readers];
    while world.now < end && world.failure.is_none() {
        for call in &mut open {
            if let Some((request, transaction)) = call
                && let Some(result) = world.take_answer(*request)
            {
                world.take_effects();
                world.cross_shard_answered(transaction, &result);
                *call = None;
            }

            if call.is_none() {
                let mut transaction = world.unique_transaction(partition);
                transaction.reads.insert(0, key(tag, 0));
                assert!(world.data.cross_shard.called(&transaction, world.observer.own_moment()), "no two are alike");
                world.data.calls_open += 1;

                let node = world.leader_of(primary).ok_or("the shards keep their leaders")?;
                let request = world.ask_for_answer(node, primary, Operation::Transact(Box::new(transaction.clone())));
                *call = Some((request, transaction));
            }

            // Stagger the readers. In lockstep, they would all release their locks at the same time.
            world.run_until(world.now + SECOND / 250);
        }
    }
    Ok(())
}

/// Configures a single node with a small disk. In half of the seeds, the node keeps no extra space free for
/// compactions, as happens when the operator sets the disk reserve explicitly.
pub(crate) fn small_disk(plan: &mut Plan) {
    one_small_disk(plan);
    if plan.stream("reserve").bool() {
        plan.storage.merge_room_percent = 0;
    }
}

/// Fills the disk with delayed topic messages that all come due together. The node must keep enough free space for
/// deletes, and an unrelated key that is due after the messages must still expire. Once the disk is enlarged, all
/// messages must be delivered.
pub(crate) fn due_messages_fill_the_disk(stage: &mut ScenarioDriver) -> StepResult {
    stage.world.closing = true;
    let partition = create_partition(stage)?;
    let mut rng = stage.world.plan.stream("large values");
    stage.world.machines[0].disk.set_bytes_max(Some(rng.u64(14..20) * MIB));

    // Put more timers between the large messages and the key than one expiry batch can process.
    let due = stage.world.now + 40 * SECOND;
    for _ in 0..6 {
        let messages = small_messages(stage.world);
        publish(stage, &partition, messages, due + SECOND - stage.world.now);
    }
    let lease = key(0, 0);
    write(stage, lease.clone(), Action::PutWithTtl(Value::default(), ttl(due + 2 * SECOND - stage.world.now)))?;
    stage.world.check_expiry_lateness(LATE_MICROS_MAX, |key| *key == lease);

    let mut refusals = 0;
    while refusals < 20 {
        let left_micros = due.saturating_sub(stage.world.now);
        (left_micros > SECOND && stage.world.failure.is_none()).ok_or("the disk is full in time")?;
        let message = large_value(&mut rng, LARGE_VALUE_BYTES);
        refusals = if publish(stage, &partition, vec![message], left_micros) { 0 } else { refusals + 1 };
    }

    // With a reserve set by the operator, a compaction may briefly fill the disk before it aborts.
    stage.world.run_until(due);
    let is_spent =
        |world: &World| world.machines[0].disk.bytes_free() < Some(world.plan.settings.disk_reserve_bytes / 2);
    let reserves_headroom = stage.world.plan.storage.merge_room_percent > 0;
    if stage.within(5 * SECOND, |world| reserves_headroom && is_spent(world))
        || !stage.within(SECOND, |world| !is_spent(world))
    {
        stage.world.fail("due messages leave room for deletes", "half of the reserve is gone".to_owned());
    }
    stage.world.check_expiry_lateness(LATE_MICROS_MAX, |key| *key == lease);

    stage.world.machines[0].disk.set_bytes_max(None);
    stage.world.check_expiry_lateness(LATE_MICROS_MAX, |_| true);
    stage.run_for(5 * SECOND);
    stage.world.check_expiry_lateness(LATE_MICROS_MAX, |_| true);
    Ok(())
}

/// Checks that forged timers of a topic expire like ordinary keys. The test writes large values directly to keys that
/// normally hold delayed messages, but whose names declare a message size of zero.
pub(crate) fn forged_timers(stage: &mut ScenarioDriver) -> StepResult {
    stage.world.closing = true;
    create_partition(stage)?;
    let record = Value::new(timer_record(&[0; 1_000])).expect("the record is short");
    let keys: Vec<Key> = (0..32).map(|number| forged_partition().slot(Slot::Timer { number, bytes: 0 })).collect();

    let put = Some((record, Lifetime::For(ttl(SECOND))));
    let mutations = keys.into_iter().map(|key| Mutation { key, put: put.clone() }).collect();
    stage.world.call(0, Operation::Transact(Box::new(Transaction { mutations, ..Transaction::default() })));
    until_answered(stage)?;

    stage.run_for(3 * SECOND);
    if let Some(key) = stage.world.observer.key_with_deadline(|_| true) {
        stage.world.fail("an expiry writes no more than its keys say", format!("{key:?} was written again"));
    }
    Ok(())
}
