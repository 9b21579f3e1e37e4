//! Chooses the partition that a consumer or a subscriber reads next. Those with messages take turns, and a task waits
//! at the leader of each other one.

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

/// A wait is renewed after this time. A leader that falls silent delays messages by up to a second more than this.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause after a failure, so that one which comes at once is not repeated in a busy loop.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(200);
/// The pause after a wait that was refused as overloaded.
const OVERLOAD_BACKOFF: Duration = Duration::from_secs(1);

/// Each partition is either ready, waited for, or being read.
#[derive(Default)]
pub(super) struct PartitionScheduler {
    ready: VecDeque<usize>,
    /// Waits that begin with the next choice. One that nobody needs would take the place of another consumer.
    planned: Vec<(usize, Backend, Wait)>,
    waits: JoinSet<(usize, Result<Option<Vec<Entry>>>)>,
    /// The messages that the waits of ready partitions have brought.
    prefetched: BTreeMap<usize, Vec<Entry>>,
}

impl PartitionScheduler {
    /// The next partition that may have messages. The caller gives it back.
    ///
    /// Fails with `Overloaded` if a wait was refused. That partition is then ready, so its messages still come, but late.
    pub(super) async fn next(&mut self) -> Result<usize> {
        for (number, backend, wait) in self.planned.drain(..) {
            self.waits.spawn(await_messages(backend, wait).map(move |waited| (number, waited)));
        }

        // One error stands for all partitions, and only if none is ready: the caller pauses after each.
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
            _ => self.ready.pop_front().ok_or_else(ended),
        }
    }

    /// The same without any wait.
    pub(super) fn next_ready(&mut self) -> Option<usize> {
        self.ready.pop_front()
    }

    /// Whether [`Self::next`] would not wait.
    pub(super) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// The messages with which the wait of a partition has ended, if any.
    pub(super) fn take_prefetched(&mut self, number: usize) -> Option<Vec<Entry>> {
        self.prefetched.remove(&number)
    }

    /// Takes a partition back that may have more.
    pub(super) fn requeue(&mut self, number: usize) {
        self.ready.push_back(number);
    }

    /// Takes a partition back that has nothing now. With `last_hash`, the wait may bring messages.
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

/// It also ends after a failure. The next read will tell the cause, except for an overload: waits have their own limits.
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

pub(super) fn ended() -> Error {
    Error::not_applied(ErrorKind::Internal, "the runtime of the client has ended")
}

/// Reads a topic batch by batch.
pub(super) trait BatchReader: Send + Sized + 'static {
    type Batch: Send;

    /// The next batch, which may be empty.
    fn read(&mut self) -> impl Future<Output = Result<Self::Batch>> + Send;

    /// All batches. The stream goes on after an error that may pass, and ends after any other.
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
