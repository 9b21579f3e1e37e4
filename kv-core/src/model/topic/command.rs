//! The commands that operate on a topic partition, and their results.

use bytes::Bytes;

use super::{
    extra::Tuning,
    keys::{Name, Partition, Slot},
    records::Limits,
};
use crate::model::{
    error::Error,
    level::Level,
    types::{Revision, Ttl, VALUE_BYTES_MAX, Value},
};

/// Maximum number of message offsets that one topic command may refer to, and of messages that it may deliver. A
/// command that exceeds this is rejected. The same limit applies to the old messages that one command deletes.
pub const OFFSETS_MAX: usize = 128;
/// Maximum size of a deduplication id in bytes. A larger id is rejected.
pub const ID_BYTES_MAX: usize = 128;
/// Maximum size of a delivery's failure reason in bytes. `Failure::because` truncates the reason to this size, and a
/// command with a longer reason is rejected.
pub const REASON_BYTES_MAX: usize = 200;
/// Maximum size of a delayed message in bytes, so that it fits in its timer record. A larger message is rejected.
pub const DELAYED_BYTES_MAX: usize = VALUE_BYTES_MAX - 64;

/// A command that operates on one partition of a topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicCommand {
    /// The topic partition to operate on.
    pub partition: Partition,
    /// The expected id of the topic, or 0 to accept any id.
    pub topic_id: u64,
    /// The operation to perform on the partition.
    pub action: TopicAction,
}

/// The operation that a topic command performs on its partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TopicAction {
    /// Atomically appends the given messages at the partition's next offsets.
    Append(Vec<Value>),
    /// Atomically appends messages like `Append`, with an optional delay and deduplication id.
    Publish(Publishing),
    /// Delivers messages to a consumer, both those due for redelivery and new ones. Creates the consumer group if it
    /// doesn't exist.
    Claim {
        /// The consumer group for which to claim messages.
        group: Name,
        /// Maximum number of messages to claim. A count of 0 only creates the consumer group.
        count: u32,
        /// The visibility timeout: how long the claimed messages are hidden from other claims.
        visibility: Ttl,
    },
    /// Atomically acknowledges the given deliveries of a consumer group. Each message is marked as done, scheduled for
    /// a retry, released, or kept by its consumer for longer.
    Ack(Name, Vec<Settlement>),
    /// Atomically marks a consumer group's message deliveries as failed. Each delivery is given as the message's offset
    /// and the token of the claim that delivered it.
    Fail(Name, Vec<(u64, u64)>, Failure),
    /// Requeues a consumer group's dead-lettered messages at the given offsets, and resets their attempt counts. Stops
    /// once the group reaches its limit on pending messages. Offsets that are not dead-lettered are ignored.
    RetryDead(Name, Vec<u64>),
    /// Discards a consumer group's dead-lettered messages at the given offsets, so that the group is done with them.
    /// Offsets that are not dead-lettered are ignored.
    DiscardDead(Name, Vec<u64>),
    /// Removes a consumer group if it exists. A queue then deletes the messages that were only retained for this group.
    RemoveGroup(Name),
    /// Sets the partition's limits. Messages that are already stored keep their TTL.
    Configure(Limits),
    /// Sets the retry backoff and the deduplication window.
    Tune(Tuning),
    /// Rewinds a consumer group to an earlier offset. The group drops its pending and dead-letter records from that
    /// offset onwards.
    Rewind(Name, u64),
    /// Makes a consumer group skip its messages below the given offset, by marking them as done. Messages that are
    /// dead-lettered or held by a consumer are not affected. Retries that are already scheduled, whether or not they
    /// are due yet, must be removed separately with `Cancel`.
    Skip(Name, u64),
    /// Deletes the oldest stored messages below the given offset, up to [`OFFSETS_MAX`] per command.
    Purge(u64),
    /// Deletes delayed messages and pending retries.
    Cancel {
        /// Only the retries of messages below this offset are cancelled.
        end: u64,
        /// The delayed messages and scheduled retries to delete, each identified by its storage key.
        slots: Vec<Slot>,
    },
    /// Deletes more of the messages that all consumer groups are done with, and does nothing else. Every other topic
    /// command begins with the same cleanup.
    Sweep,
    /// Deletes the partition's main metadata record, after which the partition rejects every command. The client is
    /// responsible for deleting the partition's other keys.
    Close,
}

/// A batch of messages to publish, with an optional delay and deduplication id.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Publishing {
    /// The messages to publish.
    pub messages: Vec<Value>,
    /// An optional delay. The messages are only assigned their offsets once it has elapsed.
    pub delay: Option<Ttl>,
    /// An optional deduplication id. Within the topic's deduplication window, publishing again with the same id has no
    /// effect.
    pub id: Option<Bytes>,
}

/// Describes a failed attempt to process a message.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Failure {
    /// The delay before the next attempt. If `None`, the topic's backoff applies.
    pub pause: Option<Ttl>,
    /// Whether to dead-letter the message immediately, even if it has attempts left.
    pub is_final: bool,
    /// A description of the failure, which the consumer group stores if the message is dead-lettered.
    pub reason: Bytes,
}

/// A consumer's acknowledgement of one delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Settlement {
    /// The offset of the delivered message.
    pub offset: u64,
    /// The token of the claim that delivered the message.
    pub token: u64,
    /// What should happen to the delivered message.
    pub verdict: Verdict,
}

/// A consumer's decision on what should happen to a delivered message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The message was processed successfully, so the consumer group is done with it.
    Done,
    /// Processing failed. The message may be redelivered after the given delay.
    RetryAfter(Ttl),
    /// The consumer is still processing the message, and keeps it for the given duration from now.
    Extend(Ttl),
    /// The consumer did not try to process the message. It is available again immediately, and the delivery doesn't
    /// count as an attempt.
    Release,
}

/// The result of a successful topic command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TopicResult {
    /// The result of `Append`: the offset assigned to the first message.
    Appended(u64),
    /// The result of a `Publish` action.
    Published(Publication),
    /// The messages that a `Claim` delivered to the consumer, if any.
    Claimed(Box<Claimed>),
    /// The result of any action other than `Append`, `Publish` or `Claim`.
    Done {
        /// Number of items that the topic command changed. Depending on the action, these are deliveries, messages or
        /// consumer groups.
        count: u32,
        /// Whether the queue still stores messages that all consumer groups are done with. Any subsequent command
        /// continues deleting them.
        needs_sweep: bool,
    },
}

/// The result of publishing messages with a delay or deduplication id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Publication {
    /// The offset of the first published message. If the messages are delayed, this is a lower bound on the offset that
    /// the first will get.
    pub offset: u64,
    /// Whether the messages were published with a delay, and are stored separately until it elapses.
    pub is_delayed: bool,
    /// Whether an earlier publish had the same deduplication id. If so, nothing new was stored, and this is the earlier
    /// publish's result.
    pub is_duplicate: bool,
}

/// The messages delivered to a consumer by one claim.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claimed {
    /// The claim token, which identifies these deliveries in an `Ack`. Never 0.
    pub token: u64,
    /// A revision higher than that of every claimed message. If the message read from a claimed offset is not below
    /// this revision, it belongs to a different topic with the same name.
    pub revision: Revision,
    /// The offset of each claimed message, with its delivery count including this delivery.
    pub deliveries: Vec<(u64, u32)>,
    /// Whether more messages are available for another claim.
    pub has_more: bool,
}

impl TopicAction {
    /// Returns the consumer group that the action applies to, if any.
    #[must_use]
    pub fn group(&self) -> Option<&Name> {
        match self {
            Self::Claim { group, .. }
            | Self::Ack(group, _)
            | Self::Fail(group, ..)
            | Self::RetryDead(group, _)
            | Self::DiscardDead(group, _)
            | Self::Rewind(group, _)
            | Self::Skip(group, _)
            | Self::RemoveGroup(group) => Some(group),
            _ => None,
        }
    }

    /// Returns the messages that the action publishes, or `None` if it is not `Append` or `Publish`.
    #[must_use]
    pub fn messages(&self) -> Option<&[Value]> {
        match self {
            Self::Append(messages) | Self::Publish(Publishing { messages, .. }) => Some(messages),
            _ => None,
        }
    }

    /// Returns the number of messages that the action publishes, refers to or requests.
    #[must_use]
    pub fn count(&self) -> usize {
        match self {
            Self::Append(messages) | Self::Publish(Publishing { messages, .. }) => messages.len(),
            Self::Claim { count, .. } => *count as usize,
            Self::Ack(_, settlements) => settlements.len(),
            Self::Fail(_, deliveries, _) => deliveries.len(),
            Self::RetryDead(_, offsets) | Self::DiscardDead(_, offsets) => offsets.len(),
            Self::Cancel { slots, .. } => slots.len(),
            Self::Purge(_) => OFFSETS_MAX,
            Self::RemoveGroup(_)
            | Self::Rewind(..)
            | Self::Skip(..)
            | Self::Configure(_)
            | Self::Tune(_)
            | Self::Sweep
            | Self::Close => 0,
        }
    }

    /// Returns the total size in bytes of the messages that the action publishes.
    #[must_use]
    pub fn message_bytes(&self) -> usize {
        self.messages().unwrap_or_default().iter().map(|message| message.as_bytes().len()).sum()
    }

    /// Returns the feature level that this action requires.
    #[must_use]
    pub fn level(&self) -> Level {
        match self {
            Self::Publish(_)
            | Self::Fail(..)
            | Self::Tune(_)
            | Self::Rewind(..)
            | Self::Purge(_)
            | Self::Cancel { .. } => Level::TOPIC_TIMERS,
            Self::Skip(..) => Level::LISTED_RETRIES,
            _ => Level::TOPICS,
        }
    }
}

impl TopicCommand {
    /// Returns an upper bound on the command's encoded size in bytes, excluding the key that identifies the partition.
    #[must_use]
    pub fn bytes_about(&self) -> usize {
        let group = self.action.group().map_or(0, |group| group.as_str().len());
        let text = match &self.action {
            TopicAction::Publish(_) => ID_BYTES_MAX,
            TopicAction::Fail(..) => REASON_BYTES_MAX,
            _ => 0,
        };
        64 + group + text + 32 * self.action.count() + self.action.message_bytes()
    }

    /// Validates everything about the command that doesn't depend on the partition's state.
    pub(crate) fn check(&self) -> Result<(), Error> {
        if self.action.count() > OFFSETS_MAX {
            return Err(Error::invalid(format!("a topic command can have at most {OFFSETS_MAX} messages; split it")));
        }
        match &self.action {
            TopicAction::Publish(publishing) => publishing.check(),
            TopicAction::Tune(tuning) => tuning.check(),
            TopicAction::Fail(_, _, failure) if failure.reason.len() > REASON_BYTES_MAX => {
                Err(Error::invalid(format!("a failure reason is limited to {REASON_BYTES_MAX} bytes")))
            }
            _ => Ok(()),
        }
    }
}

impl Publishing {
    fn check(&self) -> Result<(), Error> {
        if self.id.as_ref().is_some_and(|id| !(1..=ID_BYTES_MAX).contains(&id.len())) {
            return Err(Error::invalid(format!("a deduplication id must have 1 to {ID_BYTES_MAX} bytes")));
        }
        if self.delay.is_some() && self.messages.iter().any(|message| message.as_bytes().len() > DELAYED_BYTES_MAX) {
            return Err(Error::invalid(
                "a delayed message has at most 1 MiB less 64 bytes with its key and time; store it as a blob, and publish its name",
            ));
        }
        Ok(())
    }
}

impl Failure {
    /// Sets the failure reason, truncated to [`REASON_BYTES_MAX`] bytes at a character boundary.
    #[must_use]
    pub fn because(self, reason: &str) -> Self {
        let end = (0..=REASON_BYTES_MAX).rfind(|end| reason.is_char_boundary(*end)).unwrap_or(0);
        Self { reason: Bytes::copy_from_slice(&reason.as_bytes()[..end]), ..self }
    }
}
