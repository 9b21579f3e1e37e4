//! The commands on a partition, and their results.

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

/// Most offsets that a command names or hands out; more are refused. It also deletes at most so many old messages.
pub const OFFSETS_MAX: usize = 128;
/// Most bytes of a deduplication id; a longer one is refused.
pub const ID_BYTES_MAX: usize = 128;
/// Most bytes of the reason of a failure; a longer one is cut.
pub const REASON_BYTES_MAX: usize = 200;
/// Most bytes of a delayed message, which must fit into its timer; a longer one is refused.
pub const DELAYED_BYTES_MAX: usize = VALUE_BYTES_MAX - 64;

/// A command on one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicCommand {
    /// The partition.
    pub partition: Partition,
    /// The id that the topic must have; 0 for any.
    pub topic_id: u64,
    /// The action.
    pub action: TopicAction,
}

/// The action of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TopicAction {
    /// Stores all these messages at the next offsets, or none.
    Append(Vec<Value>),
    /// The same with a delay, or a deduplication id.
    Publish(Publishing),
    /// Hands out messages that are due again, and new ones. It adds the group if that is new.
    Claim {
        /// The group.
        group: Name,
        /// Most messages; 0 only adds the group.
        count: u32,
        /// No other claim gets them for so long.
        visibility: Ttl,
    },
    /// Ends or extends all these deliveries of a group, or none.
    Ack(Name, Vec<Settlement>),
    /// Ends all these deliveries of a group as failed, or none. Each has its offset, and the token of its claim.
    Fail(Name, Vec<(u64, u64)>, Failure),
    /// Gives those of these offsets that are dead for a group new attempts, as far as it has room for pending ones.
    RetryDead(Name, Vec<u64>),
    /// Settles those of these offsets that are dead for a group.
    DiscardDead(Name, Vec<u64>),
    /// Removes a group, if it is there. A queue then deletes the messages that only this group has kept.
    RemoveGroup(Name),
    /// Sets the limits. Stored messages keep their time to live.
    Configure(Limits),
    /// Sets the backoff and the window of deduplication.
    Tune(Tuning),
    /// Lets a group begin again at an earlier offset. From there on it forgets its pending and its dead messages.
    Rewind(Name, u64),
    /// Settles a group's messages below this offset, except dead ones and those that a consumer has. Its retries in timers
    /// and in its return queue need a `Cancel`.
    Skip(Name, u64),
    /// Deletes the oldest stored messages below this offset, at most [`OFFSETS_MAX`].
    Purge(u64),
    /// Deletes delayed messages and retries.
    Cancel {
        /// Retries of messages from this offset on stay.
        end: u64,
        /// The places in which they wait.
        slots: Vec<Slot>,
    },
    /// Only goes on deleting settled messages, as every command does first.
    Sweep,
    /// Deletes the head, after which every command is refused. The client deletes the other keys.
    Close,
}

/// A publish with options.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Publishing {
    /// The messages.
    pub messages: Vec<Value>,
    /// They get their offsets only after this time.
    pub delay: Option<Ttl>,
    /// Within the topic's window, a further publish with this id stores nothing.
    pub id: Option<Bytes>,
}

/// The failure of an attempt.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Failure {
    /// The time before the next attempt. Without it, the topic's backoff applies.
    pub pause: Option<Ttl>,
    /// Whether the message is dead at once, whatever attempts it has left.
    pub is_final: bool,
    /// The group keeps this text if the message dies.
    pub reason: Bytes,
}

/// A consumer's word on one delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Settlement {
    /// The message.
    pub offset: u64,
    /// The token of the claim that delivered it.
    pub token: u64,
    /// The fate of the delivery.
    pub verdict: Verdict,
}

/// The fate of a delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The group has settled the message.
    Done,
    /// The delivery has failed. The next one may begin after this time.
    RetryAfter(Ttl),
    /// The consumer keeps it for this time from now.
    Extend(Ttl),
    /// The consumer has not tried. The message is due at once, and the delivery counts as no attempt.
    Release,
}

/// The result of a command that was done.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TopicResult {
    /// The offset of the first message.
    Appended(u64),
    /// Of a publish with options.
    Published(Publication),
    /// The deliveries, perhaps none.
    Claimed(Box<Claimed>),
    /// Of all other actions.
    Done {
        /// The number of deliveries, messages or groups that it has changed.
        count: u32,
        /// Whether the queue has more settled messages to delete. Any further command goes on with that.
        needs_sweep: bool,
    },
}

/// The result of a publish with options.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Publication {
    /// The offset of the first message. A delayed one will get this offset, or a higher one.
    pub offset: u64,
    /// Whether the messages wait in timers.
    pub is_delayed: bool,
    /// Whether an earlier publish had the same id. This is its result then, and nothing new is stored.
    pub is_duplicate: bool,
}

/// The deliveries of one claim.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claimed {
    /// Names them in an `Ack`. It is never 0.
    pub token: u64,
    /// The messages were written before this revision. A later one is of another topic with the same name.
    pub revision: Revision,
    /// Each offset, with the number of its deliveries including this one.
    pub deliveries: Vec<(u64, u32)>,
    /// Whether another claim would get something.
    pub has_more: bool,
}

impl TopicAction {
    /// The group that it is about.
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

    /// The messages that it brings, if it publishes.
    #[must_use]
    pub fn messages(&self) -> Option<&[Value]> {
        match self {
            Self::Append(messages) | Self::Publish(Publishing { messages, .. }) => Some(messages),
            _ => None,
        }
    }

    /// The number of messages that it brings, names or asks for.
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

    /// Bytes of the messages that it brings.
    #[must_use]
    pub fn message_bytes(&self) -> usize {
        self.messages().unwrap_or_default().iter().map(|message| message.as_bytes().len()).sum()
    }

    /// The level that it needs.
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
    /// An estimate of its encoded bytes beside the key of the head. It is never too low.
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

    /// Checks everything that does not depend on the state.
    pub(crate) fn check(&self) -> Result<(), Error> {
        if self.action.count() > OFFSETS_MAX {
            return Err(Error::invalid(format!("a command on a topic has at most {OFFSETS_MAX} messages; divide it")));
        }
        match &self.action {
            TopicAction::Publish(publishing) => publishing.check(),
            TopicAction::Tune(tuning) => tuning.check(),
            TopicAction::Fail(_, _, failure) if failure.reason.len() > REASON_BYTES_MAX => {
                Err(Error::invalid(format!("the reason of a failure has at most {REASON_BYTES_MAX} bytes")))
            }
            _ => Ok(()),
        }
    }
}

impl Publishing {
    fn check(&self) -> Result<(), Error> {
        if self.id.as_ref().is_some_and(|id| !(1..=ID_BYTES_MAX).contains(&id.len())) {
            return Err(Error::invalid(format!("a deduplication id has 1 to {ID_BYTES_MAX} bytes")));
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
    /// Sets the reason, cut to [`REASON_BYTES_MAX`] between two characters.
    #[must_use]
    pub fn because(self, reason: &str) -> Self {
        let end = (0..=REASON_BYTES_MAX).rfind(|end| reason.is_char_boundary(*end)).unwrap_or(0);
        Self { reason: Bytes::copy_from_slice(&reason.as_bytes()[..end]), ..self }
    }
}
