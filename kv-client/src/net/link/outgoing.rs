//! The sending side of a batch stream. It is pull-based: whenever the transport can accept a message and pacing allows
//! one, it takes all operations that were queued since the previous message. Batches therefore grow under load, while
//! on an idle link operations are sent immediately.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use futures_util::Stream;
use kv_proto::v1::{self, batch_request_message::Message};
use tokio::time::{Instant, Sleep, sleep_until};

use super::shared::{Next, Shared};

/// The outgoing messages of one stream: a `Hello`, followed by batches. It terminates when the link starts a newer
/// stream or is closed.
pub(super) struct Outgoing {
    hello: Option<v1::Hello>,
    stream: u64,
    shared: Arc<Shared>,
    /// Timer that fires when a message held back for batching is due to be sent.
    alarm: Pin<Box<Sleep>>,
}

impl Outgoing {
    /// Creates the sending side of the link's stream number `stream`. Must be called within a Tokio runtime.
    pub(super) fn new(hello: v1::Hello, stream: u64, shared: Arc<Shared>) -> Self {
        Self { hello: Some(hello), stream, shared, alarm: Box::pin(sleep_until(Instant::now())) }
    }
}

impl Stream for Outgoing {
    type Item = v1::BatchRequestMessage;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if let Some(hello) = self.hello.take() {
            return Poll::Ready(Some(v1::BatchRequestMessage { message: Some(Message::Hello(hello)) }));
        }
        let this = &mut *self;
        loop {
            match this.shared.next(this.stream, Instant::now(), context) {
                Next::Batch(batch) => {
                    return Poll::Ready(Some(v1::BatchRequestMessage { message: Some(Message::Batch(batch)) }));
                }
                Next::At(until) => {
                    if this.alarm.deadline() != until {
                        this.alarm.as_mut().reset(until);
                    }
                    ready!(this.alarm.as_mut().poll(context));
                }
                Next::Wait => return Poll::Pending,
                Next::End => return Poll::Ready(None),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::{
        sync::atomic::{AtomicBool, Ordering},
        task::Wake,
        time::Duration,
    };

    use futures_util::{FutureExt, StreamExt};
    use kv_core::types::{Epoch, ShardId};
    use slotmap::{DefaultKey, Key};
    use tokio::{runtime::RuntimeFlavor, sync::oneshot};

    use super::{
        super::{LinkResult, PendingOp, Reply, ResponseTimeout, StreamOrdinal, pacing::OUTSTANDING_HELD_MIN},
        *,
    };

    /// Creates a stream that has completed its handshake, with the `Hello` message already consumed.
    async fn open_stream() -> (Arc<Shared>, Outgoing) {
        let shared = Arc::new(Shared::new(String::new(), RuntimeFlavor::CurrentThread));
        shared.begin(1);
        let mut outgoing = Outgoing::new(v1::Hello::default(), 1, Arc::clone(&shared));
        assert_matches!(outgoing.next().await.unwrap().message, Some(Message::Hello(_)));
        shared.opened(StreamOrdinal::allocate(), 100);
        (shared, outgoing)
    }

    type Caller = oneshot::Receiver<LinkResult>;

    /// Sends enough operations, without answering them, that later operations are delayed for batching.
    async fn fill_pipeline(shared: &Shared, outgoing: &mut Outgoing) -> (Vec<Caller>, Vec<v1::Op>) {
        let callers = (0..=OUTSTANDING_HELD_MIN as u64).map(|shard| ask(shared, shard)).collect();
        (callers, ops(outgoing.next().await))
    }

    fn ask(shared: &Shared, shard: u64) -> Caller {
        put(shared, shard, false).1
    }

    fn put(shared: &Shared, shard: u64, is_urgent: bool) -> (DefaultKey, Caller) {
        let (reply, caller) = oneshot::channel();
        let durability = if is_urgent { v1::Durability::Async } else { v1::Durability::Sync }.into();
        let operation = v1::op::Operation::Put(v1::PutRequest { durability, ..Default::default() });
        let deadline = Instant::now() + Duration::from_mins(1);
        let pending = PendingOp::new(Default::default(), ShardId(shard), Epoch(1), operation, deadline);
        let timeout = ResponseTimeout::new(Instant::now(), deadline, false);
        (shared.push(pending, timeout, Reply::Channel(reply)).unwrap(), caller)
    }

    fn ops(message: Option<v1::BatchRequestMessage>) -> Vec<v1::Op> {
        let Some(Message::Batch(batch)) = message.unwrap().message else { panic!("only Hello is no batch") };
        batch.ops
    }

    fn shards(ops: &[v1::Op]) -> Vec<u64> {
        ops.iter().map(|op| op.shard).collect()
    }

    #[tokio::test]
    async fn held_operations_are_sent_together_when_a_response_arrives() {
        let (shared, mut outgoing) = open_stream().await;
        let (mut callers, first) = fill_pipeline(&shared, &mut outgoing).await;
        assert_eq!(first.len(), callers.len(), "nothing was outstanding: nothing waited");
        callers.push(ask(&shared, 13));
        assert!(outgoing.next().now_or_never().is_none());
        callers.push(ask(&shared, 14));
        shared.complete(vec![v1::Result { id: first[0].id, result: None, denied: false }]);
        assert_eq!(callers[0].try_recv().unwrap(), Ok(None));
        callers.push(ask(&shared, 15));
        assert_eq!(shards(&ops(outgoing.next().await)), [13, 14, 15]);
    }

    #[tokio::test]
    async fn a_duplicate_response_completes_no_later_caller() {
        let (shared, mut outgoing) = open_stream().await;
        let mut first = ask(&shared, 1);
        let answer = v1::Result { id: ops(outgoing.next().await)[0].id, result: None, denied: false };
        shared.complete(vec![answer.clone()]);
        assert_eq!(first.try_recv().unwrap(), Ok(None));
        let mut second = ask(&shared, 2);
        let id = ops(outgoing.next().await)[0].id;
        shared.complete(vec![answer]);
        assert!(second.try_recv().is_err(), "its own answer has not come yet");
        shared.complete(vec![v1::Result { id, result: None, denied: false }]);
        assert_eq!(second.try_recv().unwrap(), Ok(None));
    }

    #[tokio::test]
    async fn an_answer_completes_no_operation_that_is_still_queued() {
        let (shared, mut outgoing) = open_stream().await;
        let (key, mut caller) = put(&shared, 1, false);
        shared.complete(vec![v1::Result { id: key.data().as_ffi(), result: None, denied: false }]);
        assert!(caller.try_recv().is_err());
        assert_eq!(shards(&ops(outgoing.next().await)), [1]);
    }

    #[tokio::test]
    async fn only_withdrawn_operations_are_left_out_also_after_the_queue_was_compacted() {
        let (shared, mut outgoing) = open_stream().await;
        let callers: Vec<_> = (0..8).map(|shard| put(&shared, shard, false)).collect();
        for at in [7, 0, 2, 6, 4] {
            shared.withdraw(callers[at].0);
        }
        let _last = ask(&shared, 8);
        shared.withdraw(callers[3].0);
        assert_eq!(shards(&ops(outgoing.next().await)), [1, 5, 8]);
    }

    #[tokio::test]
    async fn operations_of_a_few_callers_are_not_held() {
        let (shared, mut outgoing) = open_stream().await;
        for shard in 0..OUTSTANDING_HELD_MIN as u64 {
            let _caller = ask(&shared, shard);
            assert_eq!(shards(&ops(outgoing.next().now_or_never().unwrap())), [shard]);
        }
        let _caller = ask(&shared, 9);
        assert!(outgoing.next().now_or_never().is_none());
    }

    #[tokio::test]
    async fn held_operations_are_sent_after_a_short_time_without_a_response() {
        let (shared, mut outgoing) = open_stream().await;
        let _asked = fill_pipeline(&shared, &mut outgoing).await;
        for shard in 2..5 {
            let _caller = ask(&shared, shard);
            assert_eq!(shards(&ops(outgoing.next().await)), [shard]);
        }
    }

    #[tokio::test]
    async fn an_urgent_operation_flushes_held_operations() {
        let (shared, mut outgoing) = open_stream().await;
        let _asked = fill_pipeline(&shared, &mut outgoing).await;
        let _held = ask(&shared, 13);
        assert!(outgoing.next().now_or_never().is_none());
        let _urgent = put(&shared, 14, true);
        assert_eq!(shards(&ops(outgoing.next().now_or_never().unwrap())), [13, 14]);
    }

    #[derive(Default)]
    struct Woken(AtomicBool);

    impl Wake for Woken {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Ordering::SeqCst);
        }
    }

    #[tokio::test]
    async fn held_operations_of_callers_that_gave_up_do_not_delay_others() {
        let (shared, mut outgoing) = open_stream().await;
        let _asked = fill_pipeline(&shared, &mut outgoing).await;
        let woken = Arc::new(Woken::default());
        let waker = Arc::clone(&woken).into();
        let context = Context::from_waker(&waker);
        let (second, _) = put(&shared, 2, false);
        let Next::At(until) = shared.next(1, Instant::now(), &context) else { panic!("it is held") };
        shared.withdraw(second);
        shared.withdraw(put(&shared, 3, false).0);
        assert!(!woken.0.load(Ordering::SeqCst), "the alarm is set already");
        assert_matches!(shared.next(1, until, &context), Next::Wait, "there was nothing to send");
        let _fourth = ask(&shared, 4);
        assert!(woken.0.load(Ordering::SeqCst));
        assert_eq!(shards(&ops(outgoing.next().await)), [4]);
    }
}
