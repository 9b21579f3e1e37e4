//! Converts commands on topics, their results, and waits for messages.

use bytes::Bytes;
use kv_core::{
    error::Error,
    topic::{
        Awaited, Claimed, Limits, Name, Partition, Settlement, TopicAction, TopicCommand, TopicResult, Verdict, Wait,
    },
    types::{Revision, Ttl, Value},
};
use prost::Message;

use crate::v1::{self, topic_command::Action};

/// The value that stores a message.
pub fn message_to_value(message: &v1::TopicMessage) -> Result<Value, Error> {
    Value::new(message.encode_to_vec()).map_err(|_| {
        let bytes = message.encoded_len();
        Error::invalid(format!("the message has {bytes} bytes with its key and time, and 1 MiB is the most; store it as a blob, and publish its name"))
    })
}

/// The message in a value. Other bytes, which a plain put has left there, are its content.
pub fn message_from_value(value: &Bytes) -> v1::TopicMessage {
    let message = v1::TopicMessage::decode(value.clone()).ok().filter(|message| message.encoded_len() == value.len());
    message.unwrap_or_else(|| v1::TopicMessage { value: value.clone(), ..v1::TopicMessage::default() })
}

fn partition_to_wire(partition: &Partition, topic_id: u64) -> Option<v1::TopicPartition> {
    let (topic, partition) = partition.name();
    Some(v1::TopicPartition { topic: topic.into(), partition, topic_id })
}

/// Decodes a partition, and the id that its topic must have.
pub fn partition_from_wire(partition: Option<v1::TopicPartition>) -> Result<(Partition, u64), Error> {
    let v1::TopicPartition { topic, partition, topic_id } = partition.unwrap_or_default();
    Ok((Partition::new(&Name::new(topic)?, partition)?, topic_id))
}

pub(super) fn command_to_wire(command: &TopicCommand) -> v1::TopicCommand {
    let action = match &command.action {
        TopicAction::Append(values) => Action::Append(v1::TopicMessages {
            messages: values.iter().map(|value| message_from_value(value.as_bytes())).collect(),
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
        TopicAction::Sweep => Action::Sweep(true),
        TopicAction::Close => Action::Close(true),
    };
    let group = command.action.group().cloned().map(Bytes::from).unwrap_or_default();
    v1::TopicCommand { partition: partition_to_wire(&command.partition, command.topic_id), group, action: Some(action) }
}

pub(super) fn command_from_wire(command: v1::TopicCommand) -> Result<TopicCommand, Error> {
    let ((partition, topic_id), group) = (partition_from_wire(command.partition)?, || Name::new(command.group));
    let action = match command.action {
        Some(Action::Append(append)) => {
            TopicAction::Append(append.messages.iter().map(message_to_value).collect::<Result<_, _>>()?)
        }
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
            age_max: (limits.age_ms_max > 0).then(|| time("age_ms_max", limits.age_ms_max)).transpose()?,
            attempts_max: limits.attempts_max,
            drops_oldest: limits.drop_oldest,
            is_queue: limits.queue,
        }),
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
        TopicResult::Claimed(claimed) => {
            let Claimed { token, revision, deliveries, has_more } = *claimed;
            let (offsets, attempts) = deliveries.into_iter().unzip();
            v1::TopicResult { offsets, attempts, token, revision: revision.0, has_more, ..rest }
        }
        TopicResult::Done { count, needs_sweep } => v1::TopicResult { count, has_more: needs_sweep, ..rest },
    }
}

/// `None` if it can't be the result of this action.
pub(super) fn result_from_wire(result: v1::TopicResult, asked: &TopicAction) -> Option<TopicResult> {
    let v1::TopicResult { offsets, attempts, token, revision, count, has_more } = result;
    match asked {
        TopicAction::Append(_) => offsets.first().copied().map(TopicResult::Appended),
        TopicAction::Claim { .. } => (token != 0 && offsets.len() == attempts.len()).then(|| {
            let deliveries = offsets.into_iter().zip(attempts).collect();
            TopicResult::Claimed(Box::new(Claimed { token, revision: Revision(revision), deliveries, has_more }))
        }),
        _ => Some(TopicResult::Done { count, needs_sweep: has_more }),
    }
}

/// Encodes a wait for messages.
pub fn wait_to_wire(wait: &Wait) -> v1::AwaitMessagesRequest {
    let (group, offset) = match &wait.awaited {
        Awaited::Claimable(group) => (group.clone().into(), 0),
        Awaited::Offset(offset) => (Bytes::new(), *offset),
    };
    let partition = partition_to_wire(&wait.partition, wait.topic_id);
    v1::AwaitMessagesRequest { partition, group, offset, count: wait.count, wait_ms: wait.millis }
}

/// Decodes a wait for messages.
pub fn wait_from_wire(wait: v1::AwaitMessagesRequest) -> Result<Wait, Error> {
    let (partition, topic_id) = partition_from_wire(wait.partition)?;
    let awaited =
        if wait.group.is_empty() { Awaited::Offset(wait.offset) } else { Awaited::Claimable(Name::new(wait.group)?) };
    Ok(Wait { partition, topic_id, awaited, count: wait.count, millis: wait.wait_ms })
}
