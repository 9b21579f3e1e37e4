//! The run of a command on a topic, as the model tells it to the judges.

use kv_core::{
    refusal::Refusal,
    topic::{TopicCommand, TopicResult},
    types::{Key, LogTime, Revision},
};

/// A command that a shard has run. One that a session answers is not run.
#[derive(Clone, Debug)]
pub struct TopicRun {
    /// The command.
    pub command: TopicCommand,
    /// Its result. Its transaction commits unless this is a refusal.
    pub result: Result<TopicResult, Refusal>,
    /// The shard's time.
    pub time: LogTime,
    /// The keys that it has changed.
    pub writes: Vec<(Key, Revision)>,
}
