//! Bounds the number of commands sent by calls that loop until a partition has nothing left to delete.
//!
//! The shard relies on the partition's records, and a forged record can list 2^62 messages or retries. So a
//! long-running call counts the keys that actually exist, and fails once it has sent far more commands than those keys
//! could require.

use futures_util::{TryStreamExt, future::ready};
use kv_core::topic::Partition;

use super::{BATCH_MAX, Topic, invalid};
use crate::model::error::{Outcome, Result};

/// Number of commands that a long-running call, such as a purge, sends to a topic partition before it checks for a
/// runaway loop. At that point, the call counts the partition's keys to derive a limit on its commands. That limit is
/// at least twice this number.
const UNCHECKED_COMMANDS: u64 = 256;
/// Scales the limit on commands for a long-running call, such as a purge: the call may send one extra command per this
/// many keys in the topic partition. A command actually handles many more keys, which leaves a margin for calls that
/// visit a key several times.
const KEYS_PER_COMMAND: u64 = BATCH_MAX as u64 / 8;

/// Limits the number of commands that a looping call, such as a purge, sends to one topic partition. Corrupt partition
/// metadata could otherwise cause a runaway loop.
#[derive(Default)]
pub(super) struct CommandLimiter {
    commands: u64,
    keys: u64,
}

impl CommandLimiter {
    /// Records that another command was sent to the partition. Fails if far more commands were sent than the
    /// partition's number of keys can justify, which suggests corrupt metadata.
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
