//! The commands and expiries in a topic, as the model tells them to the judges.

use kv_core::{
    refusal::Refusal,
    topic::{Moment, TopicCommand, TopicResult},
    types::{Key, Revision, Ttl},
};

/// A command that a shard has run. One that a session answers is not run.
#[derive(Clone, Debug)]
pub struct TopicRun {
    /// The command.
    pub command: TopicCommand,
    /// Its result. Its transaction commits unless this is a refusal.
    pub result: Result<TopicResult, Refusal>,
    /// Its effect.
    pub step: TopicStep,
}

/// The effect of a command on a partition, or of an expiry there.
#[derive(Clone, Debug)]
pub struct TopicStep {
    /// The shard's time and level.
    pub moment: Moment,
    /// The keys that it has changed.
    pub writes: Vec<(Key, Revision)>,
    /// The keys that it has given a time to live.
    pub ttls: Vec<(Key, Ttl)>,
}
