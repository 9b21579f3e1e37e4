//! Chooses which partition a consumer or subscriber reads next. Partitions with messages are served round-robin. For
//! each of the others, a task long-polls the partition's leader (a *wait*).

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use futures_util::{
    FutureExt, StreamExt,
    stream::{self, BoxStream},
};
use kv_core::{
    topic::{Awaited, Wait},
    types::Entry,
};
use tokio::{task::JoinSet, time::sleep};

use super::{Topic, lifecycle::Layout};
use crate::{
    api::backend::Backend,
    model::{
        error::{Error, ErrorKind, Result},
        operation::{Answer, Operation},
    },
};

/// Duration of one long poll, after which it is resent. An unresponsive leader delays messages by at most this long
/// plus one second.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(3);
/// Delay before retrying after a failure, so that an immediate failure doesn't cause a busy loop.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Backoff after a long poll is rejected as overloaded.
const OVERLOAD_BACKOFF: Duration = Duration::from_secs(1);

/// Decides which of a topic's partitions to read next. At any time, each partition is either ready, being long-polled,
/// or being read by the caller.
#[derive(Default)]
pub(super) struct PartitionScheduler {
    ready: VecDeque<usize>,
    /// Long polls to start on the next call to `next`. They are only started once they are needed, because the leader
    /// wakes just some of the waiting consumers. An unneeded poll could take the wakeup that another consumer is
    /// waiting for.
    planned: Vec<(usize, Backend, Wait)>,
    waits: JoinSet<(usize, Result<Option<Vec<Entry>>>)>,
    /// Messages that arrived in long poll responses and haven't been read yet, by partition number.
    prefetched: BTreeMap<usize, Vec<Entry>>,
}

impl PartitionScheduler {
    /// Waits for a partition that may have messages, and returns its number. After reading, the caller must return the
    /// partition to the scheduler with `requeue` or `wait`.
    ///
    /// Fails with `Overloaded` if a node rejected a partition's long poll. That partition is then marked as ready to
    /// read, so its messages are only delayed.
    pub(super) async fn next(&mut self) -> Result<usize> {
        for (number, backend, wait) in self.planned.drain(..) {
            self.waits.spawn(await_messages(backend, wait).map(move |waited| (number, waited)));
        }

        // Report a single error for all partitions, and only if none was ready, because the caller backs off after each
        // error.
        let first = if self.ready.is_empty() { self.waits.join_next().await } else { None };
        let was_idle = first.is_some();
        let mut refusal = None;
        for (number, waited) in first.into_iter().chain(std::iter::from_fn(|| self.waits.try_join_next())).flatten() {
            self.ready.push_back(number);
            match waited {
                Ok(messages) => self.prefetched.extend(messages.map(|messages| (number, messages))),
                Err(error) => refusal = Some(error),
            }
        }

        match refusal {
            Some(error) if was_idle => Err(error),
            _ => self.ready.pop_front().ok_or_else(runtime_stopped_error),
        }
    }

    /// Returns the next ready partition without waiting, or `None` if no partition is ready.
    pub(super) fn next_ready(&mut self) -> Option<usize> {
        self.ready.pop_front()
    }

    /// Returns whether a partition is ready, so that [`Self::next`] would return immediately.
    pub(super) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Takes the messages that arrived in the long poll response for partition `number`, if any.
    pub(super) fn take_prefetched(&mut self, number: usize) -> Option<Vec<Entry>> {
        self.prefetched.remove(&number)
    }

    /// Puts a partition that may have more messages at the back of the ready queue.
    pub(super) fn requeue(&mut self, number: usize) {
        self.ready.push_back(number);
    }

    /// Schedules a long poll for a partition that currently has no messages. `last_hash` is the hash of the last
    /// message that was read. If it is given, the response may include the new messages.
    pub(super) fn wait(
        &mut self,
        topic: &Topic,
        layout: &Layout,
        number: usize,
        awaited: Awaited,
        count: u32,
        last_hash: Option<u64>,
    ) {
        let backend = topic.client().backend.clone();
        let partition = layout.partitions[number].clone();
        let wait = Wait {
            partition,
            topic_id: layout.id,
            awaited,
            count,
            millis: LONG_POLL_TIMEOUT.as_millis() as u64,
            last_hash,
        };
        self.planned.push((number, backend, wait));
    }
}

/// Long-polls a partition until it has messages. Returns the messages if they were included in the response, or `None`
/// if the caller must read them.
///
/// Most failures also return `Ok(None)`, because the caller's next read will report the same error. `Overloaded` is the
/// exception: long polls have separate limits, so a read would not report it.
async fn await_messages(backend: Backend, wait: Wait) -> Result<Option<Vec<Entry>>> {
    loop {
        match backend.run(Operation::AwaitMessages(Box::new(wait.clone())), Some(4 * LONG_POLL_TIMEOUT)).await {
            Ok(Answer::Awaited(false)) => {}
            Ok(Answer::Messages(messages)) => return Ok(Some(messages)),
            Ok(_) => return Ok(None),
            Err(error) if error.kind() == ErrorKind::Overloaded => {
                sleep(OVERLOAD_BACKOFF).await;
                return Err(error);
            }
            Err(_) => {
                sleep(RETRY_DELAY).await;
                return Ok(None);
            }
        }
    }
}

pub(super) fn runtime_stopped_error() -> Error {
    Error::not_applied(ErrorKind::Internal, "the client's runtime has shut down")
}

/// A reader that fetches a topic's messages in batches.
pub(super) trait BatchReader: Send + Sized + 'static {
    type Batch: Send;

    /// Reads the next batch, which may be empty.
    fn read(&mut self) -> impl Future<Output = Result<Self::Batch>> + Send;

    /// Converts the reader into a stream of batches. The stream continues after a transient error, and terminates after
    /// any other error.
    fn into_stream(self) -> BoxStream<'static, Result<Self::Batch>> {
        let next = |state: Option<(Self, bool)>| async move {
            let (mut reader, has_failed) = state?;
            if has_failed {
                sleep(RETRY_DELAY).await;
            }
            let batch = reader.read().await;
            let state = batch.as_ref().err().is_none_or(Error::may_pass).then_some((reader, batch.is_err()));
            Some((batch, state))
        };
        stream::unfold(Some((self, false)), next).fuse().boxed()
    }
}
