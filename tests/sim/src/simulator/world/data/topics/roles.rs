//! The calls that simulated publishers, consumers, subscribers and operators make. Consumers and subscribers follow the
//! same steps as those in kv-client.

use kv_core::{
    command::Transacted,
    io::{Answer, Consistency, Operation},
    topic::{Awaited, Cursor, Head, Name, Partition, TopicAction, TopicResult},
};

use super::draw::CallGenerator;
use crate::{
    invariants::data::topics::{CheckResult, Ledger},
    simulator::world::random,
};

/// A topic user's role, with the state that the user keeps between calls.
#[derive(Debug)]
pub(super) enum Role {
    Publisher,
    /// A member of a consumer group. `held` has the offset and token of each delivery that the consumer holds.
    Consumer {
        group: Name,
        may_have_more: bool,
        held: Vec<(u64, u64)>,
    },
    /// A subscriber that reads messages in offset order. `head` is a cached copy of the partition's metadata, which
    /// lists the stored offsets. The copy is kept until the subscriber has read all of those messages.
    Subscriber {
        next: u64,
        last_hash: u64,
        may_have_more: bool,
        head: Option<Box<Head>>,
    },
    Operator,
    /// A publisher that has sent its last message and makes no more calls.
    Ended,
}

impl Role {
    pub(super) fn consumer(group: Name) -> Self {
        Self::Consumer { group, may_have_more: false, held: Vec::new() }
    }

    pub(super) fn subscriber() -> Self {
        Self::Subscriber { next: 0, last_hash: 0, may_have_more: false, head: None }
    }

    /// Generates the simulated topic user's next request, or returns `None` if the user has nothing to do.
    pub(super) fn next(&mut self, draw: &mut CallGenerator<'_>) -> Option<Operation> {
        let transaction = match self {
            Self::Publisher if draw.ledger.is_none() => draw.create(),
            Self::Consumer { .. } | Self::Operator if draw.ledger.is_none() => draw.command(TopicAction::Sweep),
            Self::Publisher if draw.is_draining => {
                *self = Self::Ended;
                draw.publish()
            }
            Self::Publisher if draw.ledger?.next() < draw.pattern.published_max() => draw.publish(),
            Self::Operator if !draw.is_draining => draw.operate(),
            Self::Publisher | Self::Operator | Self::Ended => return None,
            Self::Consumer { group, held, .. } if !held.is_empty() => draw.settle(group, held),
            Self::Consumer { group, may_have_more: true, .. } => {
                let count = draw.count();
                let visibility = draw.time();
                draw.command(TopicAction::Claim { group: group.clone(), count, visibility })
            }
            Self::Consumer { group, .. } => return Some(draw.wait(Awaited::Claimable(group.clone()), None)),
            Self::Subscriber { next, last_hash, may_have_more: false, head: None } => {
                // Sometimes omit the hash, like older clients, which don't accept messages in the response.
                let last_hash = (!draw.number.is_multiple_of(3)).then_some(*last_hash);
                return Some(draw.wait(Awaited::Offset(*next), last_hash));
            }
            Self::Subscriber { next, head, .. } => {
                let offset = head.as_ref().and_then(|head| head.stored.from(*next).next());
                let key = offset.map_or_else(|| draw.partition.head().clone(), |offset| draw.partition.message(offset));
                return Some(Operation::GetTtl { key, consistency: Consistency::Linearizable });
            }
        };
        Some(Operation::Transact(Box::new(transaction)))
    }

    /// Updates the user's state from the response to its call, and checks any messages received. `answer` is `None` if
    /// the call failed.
    pub(super) fn answered(
        &mut self,
        operation: &Operation,
        answer: Option<&Answer>,
        draw: &CallGenerator<'_>,
    ) -> CheckResult {
        match (self, operation, answer) {
            (Self::Subscriber { next, last_hash, .. }, _, Some(Answer::Messages(messages))) => {
                let Some(ledger) = draw.ledger else { return Ok(()) };
                for message in messages {
                    ledger.received(*next, *next + 1, Some(&message.value))?;
                    *last_hash = Cursor::behind(*next, message).last_hash;
                    *next += 1;
                }
            }
            (
                Self::Consumer { may_have_more, .. } | Self::Subscriber { may_have_more, .. },
                Operation::AwaitMessages(_),
                _,
            ) => {
                *may_have_more = !matches!(answer, Some(Answer::Awaited(false)));
            }
            (Self::Consumer { may_have_more, held, .. }, _, Some(Answer::Transacted(told))) => {
                if let Transacted::Committed { topic: Some(TopicResult::Claimed(claimed)), .. } = &**told {
                    *held = claimed.deliveries.iter().map(|(offset, _)| (*offset, claimed.token)).collect();
                    *may_have_more = claimed.has_more;
                }
            }
            (
                Self::Subscriber { next, last_hash, may_have_more, head },
                Operation::GetTtl { key, .. },
                Some(Answer::GotTtl { entry, .. }),
            ) => {
                let Some(ledger) = draw.ledger else { return Ok(()) };
                if let Some((_, offset)) = Partition::of_message(key.as_bytes()) {
                    let from = std::mem::replace(next, offset + 1);
                    *last_hash = entry.as_ref().map_or(0, |entry| Cursor::behind(offset, entry).last_hash);
                    ledger.received(from, *next, entry.as_ref().map(|entry| &entry.value))?;
                } else {
                    *head = entry.clone().and_then(|entry| Head::decode(entry).ok()).map(Box::new);
                    *may_have_more = false;
                }

                if let Some(ended) = head.take_if(|head| head.stored.count_from(*next) == 0) {
                    if ended.next != *next {
                        *last_hash = 0;
                    }
                    ledger.received(std::mem::replace(next, ended.next), ended.next, None)?;
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Returns a random delay before the simulated topic user's next request, in microseconds. Consumers sometimes get
    /// a long delay, which often exceeds their visibility timeout.
    pub(super) fn pause_micros(&self, draw: &mut CallGenerator<'_>) -> u64 {
        let pauses = match self {
            _ if draw.ledger.is_none() => 1,
            _ if draw.is_draining => 0,
            Self::Publisher => u64::from(draw.rng.u32(..4) > 0),
            Self::Operator => 3,
            Self::Consumer { .. } if draw.rng.u32(..6) == 0 => 3,
            _ => 0,
        };
        random::draw_duration(draw.rng, 1_000 * draw.plan.publish_millis * pauses).min(5_000_000)
    }

    /// Returns the offset of a message that this consumer or subscriber has yet to process, if any.
    pub(super) fn unprocessed_offset(&self, ledger: &Ledger) -> Option<u64> {
        match self {
            Self::Consumer { .. } | Self::Subscriber { .. } if ledger.has_delayed() => Some(ledger.next()),
            Self::Consumer { group, .. } => ledger.unsettled_for(group),
            Self::Subscriber { next, .. } => Some(*next).filter(|next| *next < ledger.next()),
            Self::Publisher | Self::Operator | Self::Ended => None,
        }
    }
}
