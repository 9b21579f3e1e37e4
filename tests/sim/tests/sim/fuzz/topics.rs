//! Fuzzes the topic decoders. Anyone with write permission on a topic can store arbitrary bytes in its head and group
//! records, so the topic logic also runs on every record that decodes.

use std::collections::BTreeMap;

use bytes::Bytes;
use kv_core::{
    codec::CodecError,
    command::{
        Command, Increment, Transaction, decode_batch, encode_batch,
        two_phase::{AbortReason, Decision, StepAnswer, decode_step_result, encode_step_result},
    },
    counter::Bounds,
    level::Level,
    topic::{
        Awaited, DeadLetterReasons, ExpiredKey, Extra, Failure, Group, Head, Index, KeyKind, Limits, Moment, Name,
        OFFSETS_MAX, Page, Partition, Pin, Plan, PlannedWrite, Publishing, Settlement, Slot, Timer, TopicAction,
        TopicCommand, TopicResult, Tuning, Verdict, after_expiry,
    },
    types::{Entry, Key, LogTime, Revision, Ttl, Value},
};
use kv_judge::fuzz::Target;

use crate::fuzz::{bounded, codecs::COMMAND_MEMORY_FACTOR, mode, sized, with_mode};

/// The time, revision and feature level at which all of the test's topic commands run. All records get this same
/// revision, because a consumer group would interpret a revision mismatch as a restore from a backup.
const MOMENT: Moment = Moment { time: LogTime(5), revision: Revision(9), level: Level::NEWEST };
/// Memory limit for decoding a topic record, as a multiple of the input size. The smallest offset range is encoded in 2
/// bytes and takes 16 in memory.
const RECORD_MEMORY_FACTOR: u64 = 8;

type Entries = BTreeMap<Key, Entry>;

fn name(text: &'static str) -> Name {
    Name::new(text).unwrap()
}

fn partition() -> Partition {
    Partition::new(&name("jobs"), 12).unwrap()
}

fn entry(bytes: &[u8]) -> Entry {
    Entry { revision: MOMENT.revision, value: Value::new(bytes.to_vec()).unwrap() }
}

/// Returns one topic command of each kind. After the first three are applied, the queue has a message in each of these
/// states: settled, dead-lettered, pending and undelivered.
pub(super) fn commands(token: u64) -> [TopicCommand; 17] {
    let time = Ttl::from_millis(300).unwrap();
    let verdicts = (0..).zip([Verdict::Release, Verdict::Done, Verdict::RetryAfter(time), Verdict::Extend(time)]);
    let limits = Limits { messages_max: 2, bytes_max: 900, age_max: Some(time), is_queue: true, ..Limits::default() };

    let actions = [
        TopicAction::Append(vec![Value::new("message").unwrap(); 6]),
        TopicAction::Claim { group: name("g"), count: 4, visibility: time },
        TopicAction::Ack(name("g"), verdicts.map(|(offset, verdict)| Settlement { offset, token, verdict }).collect()),
        TopicAction::RetryDead(name("g"), vec![2, 300]),
        TopicAction::DiscardDead(name("g"), vec![2]),
        TopicAction::RemoveGroup(name("g")),
        TopicAction::Configure(limits),
        TopicAction::Sweep,
        TopicAction::Close,
        TopicAction::Publish(Publishing { messages: vec![Value::new("later").unwrap()], delay: Some(time), id: None }),
        TopicAction::Publish(Publishing {
            messages: vec![Value::new("once").unwrap()],
            delay: None,
            id: Some("id".into()),
        }),
        TopicAction::Fail(name("g"), vec![(3, token)], Failure::default().because("no luck")),
        TopicAction::Tune(Tuning::default()),
        TopicAction::Rewind(name("g"), 1),
        TopicAction::Skip(name("g"), 200),
        TopicAction::Purge(4),
        TopicAction::Cancel {
            end: 300,
            slots: vec![Slot::Timer { number: 1, bytes: 0 }, Slot::Return { group_id: 0, position: 0 }],
        },
    ];

    actions.map(|action| TopicCommand { partition: partition(), topic_id: 0, action })
}

/// Plans a topic command, and asserts that it produces a bounded number of writes whose records all decode.
fn plan(command: &TopicCommand, entries: &Entries) -> Plan {
    let plan = command.plan(MOMENT, &mut |key| entries.get(key).cloned());
    check_writes(&plan.writes);
    plan
}

/// Asserts that a topic command plans a bounded number of writes, and that every written record decodes.
///
/// A command handles up to 128 offsets, and so does the cleanup of old messages that accompanies it. Each offset can
/// need three records: the message, its reference count, and its timer or retry entry. The bound is somewhat above that
/// total.
fn check_writes(writes: &[PlannedWrite]) {
    assert!(writes.len() <= 8 * OFFSETS_MAX + 6, "{} writes", writes.len());
    for write in writes {
        match write {
            PlannedWrite::PutGroup(_, record) => drop(Group::decode(entry(record.as_bytes())).unwrap()),
            PlannedWrite::Put(key, record, _) => decode(key, entry(record.as_bytes())).unwrap(),
            PlannedWrite::Delete(_) => {}
        }
    }
}

fn decode(key: &Key, record: Entry) -> Result<(), CodecError> {
    match Partition::of_key(key.as_bytes()).unwrap().1 {
        KeyKind::Head => Head::decode(record).map(drop),
        KeyKind::Group => Group::decode(record).map(drop),
        KeyKind::Extra => Extra::decode(record).map(drop),
        KeyKind::Slot(_) => Timer::decode(record).map(drop),
        KeyKind::Pin(_) => Pin::decode(record).map(drop),
        KeyKind::Index => Index::of_topic(0, Some(record)).map(drop),
        KeyKind::Page(_) => Page::of_topic(0, Some(record)).map(drop),
        KeyKind::Reasons => DeadLetterReasons::decode(record).map(drop),
        KeyKind::Message(_) | KeyKind::Id | KeyKind::Clock => Ok(()),
    }
}

/// Applies planned writes to `entries`. Every record gets the fixed revision at which the test runs its commands. With
/// any other revision, a consumer group would appear to have been restored from a backup.
fn write(entries: &mut Entries, writes: Vec<PlannedWrite>) {
    for write in writes {
        match write {
            PlannedWrite::Put(key, value, _) | PlannedWrite::PutGroup(key, value) => {
                entries.insert(key, entry(value.as_bytes()))
            }
            PlannedWrite::Delete(key) => entries.remove(&key),
        };
    }
}

/// Returns the follow-up writes that the expiry of `keys` causes, after validating them.
fn expire(entries: &Entries, keys: &[Key]) -> Vec<PlannedWrite> {
    let expired = |key: &Key| Some(ExpiredKey::of(ExpiredKey::classify(key, MOMENT.level)?.1, entries[key].clone()));
    let expired: Vec<_> = keys.iter().filter_map(expired).collect();
    let writes = after_expiry(&partition(), &expired, MOMENT, &mut |key| {
        entries.get(key).filter(|_| !keys.contains(key)).cloned()
    });
    check_writes(&writes);
    writes
}

/// Applies the first three sample commands to a queue. Returns the queue's records after each command, and the token
/// that identifies the claimed deliveries.
fn queues() -> (Vec<Entries>, u64) {
    let limits = Limits { messages_max: 8, attempts_max: 1, drops_oldest: true, is_queue: true, ..Limits::default() };
    let mut entries =
        Entries::from([(partition().head().clone(), entry(&Head { limits, ..Head::default() }.encode()))]);
    let mut queues = Vec::new();
    let mut token = 0;
    for step in 0..3 {
        let Plan { writes, result } = plan(&commands(token)[step], &entries);
        if let TopicResult::Claimed(claimed) = result.unwrap() {
            token = claimed.token;
        }
        write(&mut entries, writes);
        queues.push(entries.clone());
    }
    (queues, token)
}

fn outcome(command: &TopicCommand, entries: &Entries) -> String {
    format!("{:?} ", plan(command, entries).result.err())
}

/// Fuzzes a topic partition's head record or a consumer group record, selected by the first input byte.
#[test]
fn topic_records() {
    let (queues, token) = queues();
    let partition = partition();
    let keys = [partition.head().clone(), partition.group(&name("g"))];
    let commands = commands(token);
    let records =
        |entries: &Entries| [0, 1].map(|mode| with_mode(mode, entries[&keys[usize::from(mode)]].value.as_bytes()));
    let seeds = queues[1..].iter().flat_map(records).collect();

    Target { name: "topic_records", runs: sized(40_000), bytes_max: 4 * 1024, seeds }.run(|input| {
        let (mode, rest) = mode(input);
        let kind = usize::from(mode % 2);
        let record = entry(rest);
        let decoded = bounded(RECORD_MEMORY_FACTOR, input.len(), || match kind {
            0 => Head::decode(record.clone()).map(|head| assert_eq!(head.encode(), rest, "one head has two encodings")),
            _ => Group::decode(record.clone()).map(drop),
        });

        let mut entries = queues[2].clone();
        entries.insert(keys[kind].clone(), record);
        if let Err(error) = decoded {
            let claim = plan(&commands[1], &entries);
            assert!(claim.result.is_err(), "a damaged record gives {claim:?}");
            assert!(claim.writes.is_empty(), "a damaged record gives {claim:?}");
            return error.to_string();
        }

        expire(&entries, &[partition.message(3)]);
        Awaited::Claimable(name("g")).availability(&partition, 0, MOMENT, &mut |key| entries.get(key).cloned());
        commands.iter().map(|command| outcome(command, &entries)).collect()
    });
}

/// Returns the records of a queue that uses every kind of record added in cluster feature levels 4 and 5, and the token
/// of one of its deliveries.
fn queue_with_timers() -> (Entries, u64) {
    let head = Head { limits: Limits { is_queue: true, ..Limits::default() }, ..Head::default() };
    let mut entries = Entries::from([(partition().head().clone(), entry(&head.encode()))]);
    let run = |entries: &mut Entries, action| {
        let Plan { writes, result } = plan(&TopicCommand { partition: partition(), topic_id: 0, action }, entries);
        write(entries, writes);
        if let TopicResult::Claimed(claimed) = result.unwrap() { claimed.token } else { 0 }
    };

    // Make 128 deliveries due, so that there is no capacity left when a retry timer fires.
    let mut token = 0;
    for count in [128, 4] {
        run(&mut entries, TopicAction::Append(vec![Value::new("m").unwrap(); count]));
        token = run(&mut entries, TopicAction::Claim { group: name("g"), count: 128, visibility: Ttl::clamped(300) });
    }
    let release = |offset| Settlement { offset, token, verdict: Verdict::Release };
    run(&mut entries, TopicAction::Ack(name("g"), (0..128).map(release).collect()));
    run(&mut entries, TopicAction::Fail(name("g"), vec![(128, token), (129, token)], Failure::default()));
    run(
        &mut entries,
        TopicAction::Fail(
            name("g"),
            vec![(130, token)],
            Failure { is_final: true, ..Failure::default() }.because("no"),
        ),
    );
    let messages = vec![Value::new("later").unwrap()];
    run(
        &mut entries,
        TopicAction::Publish(Publishing { messages, delay: Some(Ttl::clamped(300)), id: Some("id".into()) }),
    );

    let timer = partition().slot(Slot::Timer { number: 2, bytes: 0 });
    let writes = expire(&entries, std::slice::from_ref(&timer));
    entries.remove(&timer);
    write(&mut entries, writes);

    // Add an overflow page that lists offset 128. The head lists that offset too, which is only possible with forged
    // records.
    let mut extra = Extra::decode(entries[&partition().extra()].clone()).unwrap();
    extra.parked.count = 1;
    entries.insert(partition().extra(), entry(&extra.encode()));
    entries.insert(partition().index(), entry(&[&b"\xffTN1"[..], &[0; 8], &[0, 0, 1, 0, 1]].concat()));
    entries.insert(partition().page(0), entry(&[&b"\xffTS1"[..], &[0; 8], &[1, 128, 1, 0]].concat()));
    (entries, token)
}

/// Fuzzes the topic records added in cluster feature levels 4 and 5. The first input byte selects the record's key.
#[test]
fn topic_timers() {
    let (queue, token) = queue_with_timers();
    let commands = commands(token);
    let kind_of = |key: &Key| Partition::of_key(key.as_bytes()).unwrap().1;
    let keys: Vec<_> =
        queue.keys().filter(|key| !matches!(kind_of(key), KeyKind::Message(_) | KeyKind::Group)).cloned().collect();
    assert_eq!(keys.len(), 12, "{keys:?}");

    let seeds = (0..).zip(&keys).map(|(mode, key)| with_mode(mode, queue[key].value.as_bytes())).collect();
    Target { name: "topic_timers", runs: sized(4_000), bytes_max: 4 * 1024, seeds }.run(|input| {
        let (mode, rest) = mode(input);
        let key = &keys[usize::from(mode) % keys.len()];
        let decoded = bounded(4 * RECORD_MEMORY_FACTOR, input.len(), || decode(key, entry(rest)));

        let mut entries = queue.clone();
        entries.insert(key.clone(), entry(rest));
        expire(
            &entries,
            &keys.iter().filter(|key| ExpiredKey::classify(key, MOMENT.level).is_some()).cloned().collect::<Vec<_>>(),
        );
        format!("{decoded:?} {}", commands.iter().map(|command| outcome(command, &entries)).collect::<String>())
    });
}

/// Fuzzes three decoders: for a batch of topic commands, for the transaction result of a topic command, and for a
/// message key. The first input byte selects the decoder.
#[test]
fn topic_commands() {
    let (queues, token) = queues();
    let mut seeds = vec![with_mode(2, partition().message(300).as_bytes())];
    for command in commands(token) {
        let decision = match plan(&command, &queues[2]).result {
            Ok(result) => Decision::Committed { revisions: vec![Revision(3)], reads: None, topic: Some(result) },
            Err(refusal) => Decision::NotDone(AbortReason::Refused(refusal)),
        };
        seeds.push(with_mode(1, &encode_step_result(&Ok(StepAnswer::Decided(decision, Vec::new())))));
        let increments = vec![Increment { key: Key::new("total").unwrap(), by: -2, bounds: Bounds::NONE, ttl: None }];
        let transaction = Transaction { increments, topic: Some(Box::new(command)), ..Transaction::default() };
        seeds.push(with_mode(0, &encode_batch(&[Command::Transact(Box::new(transaction))])));
    }

    Target { name: "topic_commands", runs: sized(60_000), bytes_max: 4 * 1024, seeds }.run(|input| {
        let (mode, rest) = mode(input);
        let bytes = Bytes::copy_from_slice(rest);
        let summary = match mode % 3 {
            0 => bounded(COMMAND_MEMORY_FACTOR, input.len(), || decode_batch(&bytes)).map(|batch| {
                assert!(rest.is_empty() || encode_batch(&batch) == bytes, "one batch has two encodings");
                batch.iter().filter_map(Command::topic_command).map(|command| outcome(command, &queues[1])).collect()
            }),
            1 => bounded(2, input.len(), || decode_step_result(bytes.clone())).map(|result| {
                if let Ok(StepAnswer::Decided(..)) = result {
                    assert_eq!(encode_step_result(&result), bytes, "one decision has two encodings");
                }
                "the result of a step".to_owned()
            }),
            _ => Partition::of_message(rest).ok_or(CodecError("the key of a message")).map(|(partition, offset)| {
                let (topic, number) = partition.name();
                let again = Partition::new(&topic, number).unwrap().message(offset);
                assert_eq!(*again.as_bytes(), bytes, "one message has two keys");
                "a key".to_owned()
            }),
        };
        summary.unwrap_or_else(|error| error.to_string())
    });
}
