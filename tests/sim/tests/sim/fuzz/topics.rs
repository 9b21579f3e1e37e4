//! The decoders of topics. Anybody who may write a topic can put any bytes into its head and its groups, so the rules
//! also run on all records that decode.

use std::collections::BTreeMap;

use bytes::Bytes;
use kv_core::{
    codec::CodecError,
    command::{
        Command, Transaction, decode_batch, encode_batch,
        two_phase::{Decision, NotDone, StepAnswer, decode_step_result, encode_step_result},
    },
    topic::{
        Awaited, Group, Head, Limits, Moment, Name, OFFSETS_MAX, Partition, Plan, PlannedWrite, Settlement,
        TopicAction, TopicCommand, TopicResult, Verdict, after_expiry,
    },
    types::{Entry, Key, LogTime, Revision, Ttl, Value},
};
use kv_judge::fuzz::Target;

use crate::fuzz::{bounded, codecs::COMMAND_TIMES, mode, with_mode};

/// All records have this revision, so that no group counts as restored.
const MOMENT: Moment = Moment { time: LogTime(5), revision: Revision(9) };
/// The smallest range of offsets takes 2 bytes, and 16 in memory.
const RECORD_TIMES: u64 = 8;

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

/// One command of each kind. The first three leave messages that are settled, dead, pending and new.
fn commands(token: u64) -> [TopicCommand; 9] {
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
    ];
    actions.map(|action| TopicCommand { partition: partition(), topic_id: 0, action })
}

/// Plans a command. Its writes must be few, and its records readable.
fn plan(command: &TopicCommand, entries: &Entries) -> Plan {
    let plan = command.plan(MOMENT, &mut |key| entries.get(key).cloned());
    assert!(plan.writes.len() <= 2 * OFFSETS_MAX + 2, "{} writes", plan.writes.len());
    for write in &plan.writes {
        match write {
            PlannedWrite::PutGroup(_, record) => drop(Group::decode(entry(record.as_bytes())).unwrap()),
            PlannedWrite::Put(key, record, _) if key == command.partition.head() => {
                drop(Head::decode(entry(record.as_bytes())).unwrap())
            }
            _ => {}
        }
    }
    plan
}

/// A queue after each of the first three commands, and the token of its deliveries.
fn queues() -> (Vec<Entries>, u64) {
    let limits = Limits { messages_max: 8, attempts_max: 1, drops_oldest: true, is_queue: true, ..Limits::default() };
    let mut entries =
        Entries::from([(partition().head().clone(), entry(&Head { limits, ..Head::default() }.encode()))]);
    let (mut queues, mut token) = (Vec::new(), 0);
    for step in 0..3 {
        let Plan { writes, result } = plan(&commands(token)[step], &entries);
        if let TopicResult::Claimed(claimed) = result.unwrap() {
            token = claimed.token;
        }
        for write in writes {
            match write {
                PlannedWrite::Put(key, value, _) | PlannedWrite::PutGroup(key, value) => {
                    entries.insert(key, entry(value.as_bytes()))
                }
                PlannedWrite::Delete(key) => entries.remove(&key),
            };
        }
        queues.push(entries.clone());
    }
    (queues, token)
}

fn outcome(command: &TopicCommand, entries: &Entries) -> String {
    format!("{:?} ", plan(command, entries).result.err())
}

/// A head or a group, by the first byte.
#[test]
fn topic_records() {
    let ((queues, token), partition) = (queues(), partition());
    let (keys, commands) = ([partition.head().clone(), partition.group(&name("g"))], commands(token));
    let records =
        |entries: &Entries| [0, 1].map(|mode| with_mode(mode, entries[&keys[usize::from(mode)]].value.as_bytes()));
    let seeds = queues[1..].iter().flat_map(records).collect();
    Target { name: "topic_records", runs: 40_000, bytes_max: 4 * 1024, seeds }.run(|input| {
        let (mode, rest) = mode(input);
        let (kind, record) = (usize::from(mode % 2), entry(rest));
        let decoded = bounded(RECORD_TIMES, input.len(), || match kind {
            0 => Head::decode(record.clone()).map(|head| assert_eq!(head.encode(), rest, "one head has two encodings")),
            _ => Group::decode(record.clone()).map(drop),
        });
        let mut entries = queues[2].clone();
        entries.insert(keys[kind].clone(), record);
        if let Err(error) = decoded {
            let claim = plan(&commands[1], &entries);
            assert!(claim.result.is_err() && claim.writes.is_empty(), "a damaged record gives {claim:?}");
            return error.to_string();
        }
        after_expiry(&partition, &[(3, 7)], &mut |key| entries.get(key).cloned());
        Awaited::Claimable(name("g")).outlook(&partition, 0, MOMENT.time, &mut |key| entries.get(key).cloned());
        commands.iter().map(|command| outcome(command, &entries)).collect()
    });
}

/// A batch of commands, the decision on one, or the key of a message, by the first byte.
#[test]
fn topic_commands() {
    let (queues, token) = queues();
    let mut seeds = vec![with_mode(2, partition().message(300).as_bytes())];
    for command in commands(token) {
        let decision = match plan(&command, &queues[2]).result {
            Ok(result) => Decision::Committed { revisions: vec![Revision(3)], reads: None, topic: Some(result) },
            Err(refusal) => Decision::NotDone(NotDone::Refused(refusal)),
        };
        seeds.push(with_mode(1, &encode_step_result(&Ok(StepAnswer::Decided(decision, Vec::new())))));
        let increments = vec![(Key::new("total").unwrap(), -2)];
        let transaction = Transaction { increments, topic: Some(Box::new(command)), ..Transaction::default() };
        seeds.push(with_mode(0, &encode_batch(&[Command::Transact(Box::new(transaction))])));
    }
    Target { name: "topic_commands", runs: 60_000, bytes_max: 4 * 1024, seeds }.run(|input| {
        let (mode, rest) = mode(input);
        let bytes = Bytes::copy_from_slice(rest);
        let said = match mode % 3 {
            0 => bounded(COMMAND_TIMES, input.len(), || decode_batch(&bytes)).map(|batch| {
                assert!(rest.is_empty() || encode_batch(&batch) == bytes, "one batch has two encodings");
                batch.iter().filter_map(Command::on_topic).map(|command| outcome(command, &queues[1])).collect()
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
        said.unwrap_or_else(|error| error.to_string())
    });
}
