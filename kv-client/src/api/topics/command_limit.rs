//! Bounds the calls that repeat a command until a partition has nothing left to delete.
//!
//! The shard goes by the partition's records, and a forged record can name 2^62 messages or retries. So a long call
//! counts the keys that really exist, and ends when it has sent far more commands than these can need.

use futures_util::{TryStreamExt, future::ready};
use kv_core::topic::Partition;

use super::{BATCH_MAX, Topic, invalid};
use crate::model::error::{Outcome, Result};

/// A call counts the keys after this many commands. It may always send as many again.
const UNCHECKED_COMMANDS: u64 = 256;
/// A command handles a whole batch of keys. The margin is for calls that pass a key several times.
const KEYS_PER_COMMAND: u64 = BATCH_MAX as u64 / 8;

/// The commands that one call has sent to one partition.
#[derive(Default)]
pub(super) struct CommandLimiter {
    commands: u64,
    keys: u64,
}

impl CommandLimiter {
    /// Counts a command, and fails if the call has to end.
    pub(super) async fn count(&mut self, topic: &Topic, partition: &Partition) -> Result<()> {
        self.commands += 1;
        if self.commands == UNCHECKED_COMMANDS {
            let keys = topic.client().keys_below(partition.prefix()).stream();
            let counted = keys.try_fold(0, |count, _| ready(Ok(count + 1))).await;
            self.keys = counted.map_err(|error| error.with_outcome(Outcome::Unknown))?;
        }
        if self.commands < 2 * UNCHECKED_COMMANDS + self.keys / KEYS_PER_COMMAND {
            return Ok(());
        }

        let (name, number) = partition.name();
        let message = format!(
            "partition {number} of the topic {name} lists far more messages or retries than it stores; if their keys were \
             deleted, repeat the call to go on, and otherwise delete or restore the damaged topic"
        );
        Err(invalid(message).with_outcome(Outcome::Unknown))
    }
}
