//! Prints consumed messages to standard output. They are processed in batches rather than as worker jobs, so that they
//! stay in order and one request can acknowledge many of them.

use std::{pin::pin, time::Duration};

use futures_util::StreamExt;
use kv_client::{
    Outcome,
    topics::{self, Consumer, Delivery, Group, Nack, Topic, Trouble, Verdict},
};
use rustix::fs::FileType;
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::Consume;
use crate::{
    commands::topics::{LAST_WRITE_MAX, Signals, add_message, signals, tolerate_transient},
    output::{
        Output,
        exit::Exit,
        pipe::{Pipe, is_output_a},
    },
};

/// How long `kv consume` waits for an in-flight fetch of messages when it exits. Any messages that the fetch returns
/// are released, so that other consumers in the group can receive them.
const LAST_CLAIM_MAX: Duration = Duration::from_millis(250);
/// The default for `--batch` if the output is a file.
const FILE_BATCH: u64 = 128;
/// Delay before retrying a failed request.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Consumes messages from `topic` and prints them. Returns the number of failures: messages that could not be printed,
/// and batches that were printed but not fully acknowledged, and so may be redelivered.
pub(super) async fn run(topic: &Topic, args: &Consume, output: &Output) -> Result<u64, Exit> {
    // The reader of a pipe may drop messages that it has read, as `head` does, so only a file gets batches by default.
    let batch = args.batch.unwrap_or(if is_output_a(FileType::RegularFile) { FILE_BATCH } else { 1 });
    let consume = topic.consume(&args.group).visibility(args.visibility).batch(batch as usize);
    let is_endless = args.limit.is_none() && args.wait.is_none();
    let mut claims = BatchSource { consume, is_endless, stream: None, wait: args.wait };
    let mut signals = signals()?;
    let printer = Printer { group: topic.group(&args.group), args, pipe: Pipe::of_output(), output };

    let mut left = args.limit.unwrap_or(u64::MAX);
    let mut failed = 0;
    while left > 0 {
        let mut claiming = pin!(claims.next(left.min(batch) as usize));
        let claimed = tokio::select! {
            biased;
            _ = signals.next() => Err(Ok(0)),
            () = printer.pipe.closed() => Err(Err(Exit::OutputClosed)),
            claimed = &mut claiming => Ok(claimed?),
        };
        let deliveries = match claimed {
            Ok(deliveries) if deliveries.is_empty() => break,
            Ok(deliveries) => deliveries,
            Err(end) => {
                let last = timeout(LAST_CLAIM_MAX, claiming).await.ok().and_then(Result::ok).unwrap_or_default();
                printer.settle_once(&last, Verdict::Release).await?;
                return end;
            }
        };

        left -= deliveries.len() as u64;

        // Acknowledging an escaped message would delete the only exact copy, so its attempt fails instead.
        let (escaped, printable): (Vec<_>, Vec<_>) =
            deliveries.into_iter().partition(|delivery| output.escapes(&delivery.value));
        if !escaped.is_empty() {
            printer.fail(&escaped, "the message has several lines; consume it with -o json or -o raw").await?;
            failed += escaped.len() as u64;
        }
        if !printable.is_empty() {
            let Some(is_done) = printer.print(&printable, &mut signals).await? else { return Ok(0) };
            failed += u64::from(!is_done);
        }
    }
    Ok(failed)
}

/// Fetches batches of messages for `kv consume`. Batches normally come from a continuous stream. With `--limit` or
/// `--wait`, each batch is requested separately instead. That costs a few extra reads, but avoids taking more messages
/// from the consumer group than needed.
struct BatchSource {
    consume: topics::Consume,
    is_endless: bool,
    stream: Option<Consumer>,
    wait: Option<Duration>,
}

impl BatchSource {
    /// Waits for the next batch of deliveries. Returns an empty batch once `--wait` expires.
    async fn next(&mut self, most: usize) -> kv_client::Result<Vec<Delivery>> {
        loop {
            let claimed = match &mut self.stream {
                Some(stream) => stream.next_batch().await.unwrap_or(Ok(Vec::new())),
                None if self.is_endless => match self.consume.clone().await {
                    Ok(stream) => self.stream.insert(stream).next_batch().await.unwrap_or(Ok(Vec::new())),
                    Err(error) => Err(error),
                },
                None => self.consume.clone().batch(most).claim(self.wait.unwrap_or(Duration::MAX)).await,
            };
            match claimed {
                Err(error) if self.wait.is_none() => tolerate_transient(error)?,
                Ok(none) if none.is_empty() && self.wait.is_none() && self.stream.is_none() => {}
                claimed => return claimed,
            }
            sleep(RETRY_DELAY).await;
        }
    }
}

struct Printer<'a> {
    args: &'a Consume,
    group: Group,
    pipe: Pipe,
    output: &'a Output,
}

impl Printer<'_> {
    /// Prints a batch of messages and acknowledges it. Returns whether every message was acknowledged, or `None` if a
    /// signal arrived.
    async fn print(&self, deliveries: &[Delivery], signals: &mut Signals) -> Result<Option<bool>, Exit> {
        let mut text = Vec::new();
        for delivery in deliveries {
            add_message(&mut text, delivery, || json!({ "attempts": delivery.attempts }), self.output);
        }
        let mut writing = pin!(async {
            self.output.write_chunk(text).await?;
            self.pipe.drained().await
        });

        // A write can't be undone, so it continues even if the claim on a delivery is lost.
        let written = tokio::select! {
            written = &mut writing => written,
            Err(exit) = self.keep_alive(deliveries) => Err(exit),
            _ = signals.next() => {
                let is_written = matches!(timeout(LAST_WRITE_MAX, writing).await, Ok(Ok(())));
                self.settle_once(deliveries, if is_written { Verdict::Done } else { Verdict::Release }).await?;
                return Ok(None);
            }
        };
        if let Err(exit) = written {
            self.settle_once(deliveries, Verdict::Release).await?;
            return Err(exit);
        }

        let mut acknowledging = pin!(self.acknowledge(deliveries));
        tokio::select! {
            biased;
            is_done = &mut acknowledging => is_done.map(Some),
            _ = signals.next() => {
                if timeout(LAST_WRITE_MAX, acknowledging).await.is_err() {
                    report(deliveries, Trouble::Unsettled);
                }
                Ok(None)
            }
        }
    }

    /// Periodically extends the visibility timeout of `deliveries`. Returns once any of them can no longer be extended.
    async fn keep_alive(&self, deliveries: &[Delivery]) -> Result<(), Exit> {
        loop {
            sleep(self.args.visibility / 3).await;
            match self.group.settle(deliveries.iter().map(Delivery::id), Verdict::Extend(self.args.visibility)).await {
                Ok(late) if late.is_empty() => {}
                Ok(_) => return Ok(()),
                Err(error) => tolerate_transient(error)?,
            }
        }
    }

    /// Acknowledges `deliveries`, and returns whether all of them were acknowledged. Without `--wait`, keeps retrying
    /// through an outage, so that the messages are not printed again.
    async fn acknowledge(&self, deliveries: &[Delivery]) -> Result<bool, Exit> {
        let mut may_be_done = false;
        loop {
            match self.group.settle(deliveries.iter().map(Delivery::id), Verdict::Done).await {
                Ok(late) if late.is_empty() || may_be_done => return Ok(true),
                Ok(late) => {
                    report(deliveries.iter().filter(|delivery| late.contains(&delivery.id())), Trouble::Lost);
                    return Ok(false);
                }
                Err(error) => {
                    may_be_done |= error.outcome() == Outcome::Unknown;
                    tolerate_transient(error)?;
                }
            }

            if self.args.wait.is_some() {
                report(deliveries, Trouble::Unsettled);
                return Ok(false);
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Reports a failed attempt for each of `deliveries`. After a transient failure, their visibility timeout ends the
    /// attempt instead.
    async fn fail(&self, deliveries: &[Delivery], reason: &str) -> Result<(), Exit> {
        deliveries.iter().for_each(|delivery| eprintln!("kv: {}", Trouble::Failed(delivery, reason)));
        let nack = self.args.retry_after.into_iter().fold(Nack::new(reason), Nack::retry_after);
        self.group.fail(deliveries.iter().map(Delivery::id), nack).await.map(drop).or_else(tolerate_transient)?;
        Ok(())
    }

    /// Makes a single attempt to acknowledge or release `deliveries` before `kv` exits. A transient failure only causes
    /// a warning.
    async fn settle_once(&self, deliveries: &[Delivery], verdict: Verdict) -> Result<(), Exit> {
        if let Err(error) = self.group.settle(deliveries.iter().map(Delivery::id), verdict).await {
            tolerate_transient(error)?;
            report(deliveries, Trouble::Unsettled);
        }
        Ok(())
    }
}

fn report<'a>(deliveries: impl IntoIterator<Item = &'a Delivery>, trouble: fn(&'a Delivery) -> Trouble<'a>) {
    deliveries.into_iter().for_each(|delivery| eprintln!("kv: {}", trouble(delivery)));
}
