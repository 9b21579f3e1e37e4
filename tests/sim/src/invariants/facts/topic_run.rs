//! Topic commands and expiries, as the model reports them to the checkers.

use kv_core::{
    refusal::Refusal,
    topic::{Moment, TopicCommand, TopicResult},
    types::{Key, Revision, Ttl},
};

/// One execution of a topic command on a shard. A client retry that is answered from its session's cached outcome
/// doesn't count as an execution.
#[derive(Clone, Debug)]
pub struct TopicRun {
    /// The command that was executed.
    pub command: TopicCommand,
    /// The command's result. The enclosing transaction commits unless this is an error.
    pub result: Result<TopicResult, Refusal>,
    /// The changes that the command made to its partition.
    pub step: TopicStep,
}

/// The changes that a command or an expiry made to a topic partition.
#[derive(Clone, Debug)]
pub struct TopicStep {
    /// The shard's time, next revision and feature level when the topic command or expiry ran.
    pub moment: Moment,
    /// The keys that the topic command or expiry changed, with the revision of each change.
    pub writes: Vec<(Key, Revision)>,
    /// The keys on which the topic command or expiry set a TTL, each with that TTL.
    pub ttls: Vec<(Key, Ttl)>,
}
