//! Wire conversions for topic commands, their results, and long polls for messages.

use bytes::Bytes;
use kv_core::{
    error::Error,
    topic::{
        Awaited, Claimed, Failure, KeyKind, Limits, Name, Partition, Publication, Publishing, Settlement, Slot,
        TopicAction, TopicCommand, TopicResult, Tuning, Verdict, Wait,
    },
    types::{Revision, Ttl, Value},
};
use prost::Message;

use crate::v1::{self, topic_command::Action};

/// Serializes a topic message into the value that is stored under the message's key. Fails if the result exceeds 1 MiB.
pub fn message_to_value(message: &v1::TopicMessage) -> Result<Value, Error> {
    Value::new(message.encode_to_vec()).map_err(|_| {
        let bytes = message.encoded_len();
        Error::invalid(format!(
            "the message has {bytes} bytes with its key and time, but the limit is 1 MiB; store \
             it as a blob, and publish its name"
        ))
    })
}

/// Deserializes a topic message from a stored value. If the value is not an encoded message, for example because a
/// plain put wrote it, the whole value becomes the message's payload.
pub fn message_from_value(value: &Bytes) -> v1::TopicMessage {
    let message = v1::TopicMessage::decode(value.clone()).ok().filter(|message| message.encoded_len() == value.len());
    message.unwrap_or_else(|| v1::TopicMessage { value: value.clone(), ..v1::TopicMessage::default() })
}

fn partition_to_wire(partition: &Partition, topic_id: u64) -> Option<v1::TopicPartition> {
    let (topic, partition) = partition.name();
    Some(v1::TopicPartition { topic: topic.into(), partition, topic_id })
}

/// Decodes a topic partition. Also returns the id that the request expects the topic to have, which is 0 if any id is
/// accepted.
pub fn partition_from_wire(partition: Option<v1::TopicPartition>) -> Result<(Partition, u64), Error> {
    let v1::TopicPartition { topic, partition, topic_id } = partition.unwrap_or_default();
    Ok((Partition::new(&Name::new(topic)?, partition)?, topic_id))
}

pub(super) fn command_to_wire(command: &TopicCommand) -> v1::TopicCommand {
    let action = match &command.action {
        TopicAction::Append(values) => Action::Append(v1::TopicMessages { messages: messages_to_wire(values) }),
        TopicAction::Publish(Publishing { messages, delay, id }) => Action::Publish(v1::TopicPublish {
            messages: messages_to_wire(messages),
            delay_ms: delay.map_or(0, Ttl::millis),
            id: id.clone().unwrap_or_default(),
        }),
        TopicAction::Claim { count, visibility, .. } => {
            Action::Claim(v1::TopicClaim { count: *count, visibility_ms: visibility.millis() })
        }
        TopicAction::Ack(_, settlements) => {
            Action::Ack(v1::TopicSettlements { settlements: settlements.iter().map(settlement_to_wire).collect() })
        }
        TopicAction::RetryDead(_, offsets) => Action::RetryDead(v1::TopicOffsets { offsets: offsets.clone() }),
        TopicAction::DiscardDead(_, offsets) => Action::DiscardDead(v1::TopicOffsets { offsets: offsets.clone() }),
        TopicAction::RemoveGroup(_) => Action::RemoveGroup(true),
        TopicAction::Configure(limits) => Action::Configure(v1::TopicLimits {
            messages_max: limits.messages_max,
            bytes_max: limits.bytes_max,
            age_ms_max: limits.age_max.map_or(0, Ttl::millis),
            attempts_max: limits.attempts_max,
            drop_oldest: limits.drops_oldest,
            queue: limits.is_queue,
        }),
        TopicAction::Fail(_, deliveries, failure) => Action::Fail(failure_to_wire(deliveries, failure)),
        TopicAction::Tune(tuning) => Action::Tune(v1::TopicTuning {
            backoff_ms_min: tuning.backoff_min.millis(),
            backoff_ms_max: tuning.backoff_max.millis(),
            dedup_window_ms: tuning.dedup_window.millis(),
        }),
        TopicAction::Rewind(_, offset) => Action::Rewind(*offset),
        TopicAction::Skip(_, offset) => Action::Skip(*offset),
        TopicAction::Purge(end) => Action::Purge(*end),
        TopicAction::Cancel { end, slots } => {
            let keys = slots.iter().map(|slot| command.partition.slot(*slot).as_bytes().clone());
            Action::Cancel(v1::TopicCancellation { keys: keys.collect(), end: *end })
        }
        TopicAction::Sweep => Action::Sweep(true),
        TopicAction::Close => Action::Close(true),
    };

    let group = command.action.group().cloned().map_or_default(Bytes::from);
    v1::TopicCommand { partition: partition_to_wire(&command.partition, command.topic_id), group, action: Some(action) }
}

pub(super) fn command_from_wire(command: v1::TopicCommand) -> Result<TopicCommand, Error> {
    let (partition, topic_id) = partition_from_wire(command.partition)?;
    let group = || Name::new(command.group);

    let action = match command.action {
        Some(Action::Append(append)) => TopicAction::Append(messages_from_wire(&append.messages)?),
        Some(Action::Publish(publish)) => TopicAction::Publish(Publishing {
            messages: messages_from_wire(&publish.messages)?,
            delay: optional_time("delay_ms", publish.delay_ms)?,
            id: Some(publish.id).filter(|id| !id.is_empty()),
        }),
        Some(Action::Claim(claim)) => TopicAction::Claim {
            group: group()?,
            count: claim.count,
            visibility: time("visibility_ms", claim.visibility_ms)?,
        },
        Some(Action::Ack(ack)) => {
            TopicAction::Ack(group()?, ack.settlements.into_iter().map(settlement_from_wire).collect::<Result<_, _>>()?)
        }
        Some(Action::RetryDead(dead)) => TopicAction::RetryDead(group()?, dead.offsets),
        Some(Action::DiscardDead(dead)) => TopicAction::DiscardDead(group()?, dead.offsets),
        Some(Action::RemoveGroup(true)) => TopicAction::RemoveGroup(group()?),
        Some(Action::Configure(limits)) => TopicAction::Configure(Limits {
            messages_max: limits.messages_max,
            bytes_max: limits.bytes_max,
            age_max: optional_time("age_ms_max", limits.age_ms_max)?,
            attempts_max: limits.attempts_max,
            drops_oldest: limits.drop_oldest,
            is_queue: limits.queue,
        }),
        Some(Action::Fail(failed)) => {
            let pause = optional_time("retry_after_ms", failed.retry_after_ms)?;
            let failure = Failure { pause, is_final: failed.dead, ..Failure::default() }.because(&failed.reason);
            TopicAction::Fail(group()?, failed.deliveries.iter().map(|one| (one.offset, one.token)).collect(), failure)
        }
        Some(Action::Tune(tuning)) => TopicAction::Tune(Tuning {
            backoff_min: time("backoff_ms_min", tuning.backoff_ms_min)?,
            backoff_max: time("backoff_ms_max", tuning.backoff_ms_max)?,
            dedup_window: time("dedup_window_ms", tuning.dedup_window_ms)?,
        }),
        Some(Action::Rewind(offset)) => TopicAction::Rewind(group()?, offset),
        Some(Action::Skip(offset)) => TopicAction::Skip(group()?, offset),
        Some(Action::Purge(end)) => TopicAction::Purge(end),
        Some(Action::Cancel(cancel)) => {
            let slots = cancel.keys.iter().map(|key| slot_from_wire(&partition, key));
            TopicAction::Cancel { end: cancel.end, slots: slots.collect::<Result<_, _>>()? }
        }
        Some(Action::Sweep(true)) => TopicAction::Sweep,
        Some(Action::Close(true)) => TopicAction::Close,
        None | Some(Action::RemoveGroup(false) | Action::Close(false) | Action::Sweep(false)) => {
            return Err(Error::invalid("the command on a topic has no action that this version knows"));
        }
    };

    Ok(TopicCommand { partition, topic_id, action })
}

fn time(field: &str, millis: u64) -> Result<Ttl, Error> {
    Ttl::from_millis(millis).map_err(|_| Error::invalid(format!("{field} must be between 1 millisecond and 100 years")))
}

fn optional_time(field: &str, millis: u64) -> Result<Option<Ttl>, Error> {
    (millis > 0).then(|| time(field, millis)).transpose()
}

fn messages_to_wire(values: &[Value]) -> Vec<v1::TopicMessage> {
    values.iter().map(|value| message_from_value(value.as_bytes())).collect()
}

fn messages_from_wire(messages: &[v1::TopicMessage]) -> Result<Vec<Value>, Error> {
    messages.iter().map(message_to_value).collect()
}

fn failure_to_wire(deliveries: &[(u64, u64)], failure: &Failure) -> v1::TopicFailure {
    let delivery = |&(offset, token): &(u64, u64)| v1::TopicSettlement { offset, token, ..Default::default() };
    v1::TopicFailure {
        deliveries: deliveries.iter().map(delivery).collect(),
        retry_after_ms: failure.pause.map_or(0, Ttl::millis),
        dead: failure.is_final,
        reason: String::from_utf8_lossy(&failure.reason).into_owned(),
    }
}

fn slot_from_wire(partition: &Partition, key: &[u8]) -> Result<Slot, Error> {
    match Partition::of_key(key) {
        Some((home, KeyKind::Slot(slot))) if home == *partition => Ok(slot),
        _ => Err(Error::invalid(
            "a key to cancel is neither a timer of this partition nor an entry of its return queues",
        )),
    }
}

fn settlement_to_wire(&Settlement { offset, token, verdict }: &Settlement) -> v1::TopicSettlement {
    let (retry_after_ms, extend_ms) = match verdict {
        Verdict::Done | Verdict::Release => (0, 0),
        Verdict::RetryAfter(time) => (time.millis(), 0),
        Verdict::Extend(time) => (0, time.millis()),
    };
    v1::TopicSettlement { offset, token, retry_after_ms, extend_ms, release: verdict == Verdict::Release }
}

fn settlement_from_wire(settlement: v1::TopicSettlement) -> Result<Settlement, Error> {
    let verdict = match (settlement.retry_after_ms, settlement.extend_ms, settlement.release) {
        (0, 0, false) => Verdict::Done,
        (0, 0, true) => Verdict::Release,
        (millis, 0, false) => Verdict::RetryAfter(time("retry_after_ms", millis)?),
        (0, millis, false) => Verdict::Extend(time("extend_ms", millis)?),
        _ => return Err(Error::invalid("a settlement has at most one of retry_after_ms, extend_ms and release")),
    };
    Ok(Settlement { offset: settlement.offset, token: settlement.token, verdict })
}

pub(super) fn result_to_wire(result: TopicResult) -> v1::TopicResult {
    let rest = v1::TopicResult::default();
    match result {
        TopicResult::Appended(first) => v1::TopicResult { offsets: vec![first], ..rest },
        TopicResult::Published(Publication { offset, is_delayed, is_duplicate }) => {
            v1::TopicResult { offsets: vec![offset], delayed: is_delayed, duplicate: is_duplicate, ..rest }
        }
        TopicResult::Claimed(claimed) => {
            let Claimed { token, revision, deliveries, has_more } = *claimed;
            let (offsets, attempts) = deliveries.into_iter().unzip();
            v1::TopicResult { offsets, attempts, token, revision: revision.0, has_more, ..rest }
        }
        TopicResult::Done { count, needs_sweep } => v1::TopicResult { count, has_more: needs_sweep, ..rest },
    }
}

/// Decodes the result of a topic command. Returns `None` if the result is not valid for the requested action, `asked`.
pub(super) fn result_from_wire(result: v1::TopicResult, asked: &TopicAction) -> Option<TopicResult> {
    let v1::TopicResult { offsets, attempts, token, revision, count, has_more, delayed, duplicate } = result;
    match asked {
        TopicAction::Append(_) => offsets.first().copied().map(TopicResult::Appended),
        TopicAction::Publish(_) => {
            let offset = *offsets.first()?;
            Some(TopicResult::Published(Publication { offset, is_delayed: delayed, is_duplicate: duplicate }))
        }
        TopicAction::Claim { .. } => (token != 0 && offsets.len() == attempts.len()).then(|| {
            let deliveries = offsets.into_iter().zip(attempts).collect();
            TopicResult::Claimed(Box::new(Claimed { token, revision: Revision(revision), deliveries, has_more }))
        }),
        _ => Some(TopicResult::Done { count, needs_sweep: has_more }),
    }
}

/// Encodes a long-poll request that waits for messages in a topic partition.
pub fn wait_to_wire(wait: &Wait) -> v1::AwaitMessagesRequest {
    let (group, offset) = match &wait.awaited {
        Awaited::Claimable(group) => (group.clone().into(), 0),
        Awaited::Offset(offset) => (Bytes::new(), *offset),
    };
    let partition = partition_to_wire(&wait.partition, wait.topic_id);
    v1::AwaitMessagesRequest {
        partition,
        group,
        offset,
        count: wait.count,
        wait_ms: wait.millis,
        last_hash: wait.last_hash,
    }
}

/// Decodes a long-poll request that waits for messages in a topic partition.
pub fn wait_from_wire(wait: v1::AwaitMessagesRequest) -> Result<Wait, Error> {
    let (partition, topic_id) = partition_from_wire(wait.partition)?;
    let awaited =
        if wait.group.is_empty() { Awaited::Offset(wait.offset) } else { Awaited::Claimable(Name::new(wait.group)?) };
    Ok(Wait { partition, topic_id, awaited, count: wait.count, millis: wait.wait_ms, last_hash: wait.last_hash })
}
