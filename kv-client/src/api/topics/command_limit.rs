//! Bounds the number of commands sent by calls that loop until a partition has nothing left to delete.
//!
//! The shard relies on the partition's records, and a forged record can list 2^62 messages or retries. So a
//! long-running call counts the keys that actually exist, and fails once it has sent far more commands than those keys
//! could require.

use futures_util::{TryStreamExt, future::ready};
use kv_core::topic::Partition;

use super::{BATCH_MAX, Topic, invalid};
use crate::model::error::{Outcome, Result};

/// Number of commands that a looping call, such as a purge, sends to a topic partition before it counts the partition's
/// keys to bound the loop. The bound is never less than twice this number.
const UNCHECKED_COMMANDS: u64 = 256;
/// Number of keys in a topic partition for which a looping call, such as a purge, is allowed one additional command. A
/// command handles a much larger batch of keys, which leaves a margin for calls that visit a key several times.
const KEYS_PER_COMMAND: u64 = BATCH_MAX as u64 / 8;

/// Limits the number of commands that a looping call, such as a purge, sends to one topic partition. Corrupt partition
/// metadata could otherwise cause a runaway loop.
#[derive(Default)]
pub(super) struct CommandLimiter {
    commands: u64,
    keys: u64,
}

impl CommandLimiter {
    /// Counts one more command sent to the partition. Fails if the total is far more than the partition's keys could
    /// require, which suggests corrupt metadata.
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
            "partition {number} of the topic {name} lists far more messages or retries than it stores; if their keys \
             were deleted, repeat the call to continue; otherwise delete or restore the corrupt topic"
        );
        Err(invalid(message).with_outcome(Outcome::Unknown))
    }
}
