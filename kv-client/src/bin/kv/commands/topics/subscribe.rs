//! `subscribe`: prints a topic's messages as they arrive.
//!
//! Invariant: the resume position printed on exit covers only messages that were written out completely.

use std::pin::pin;

use futures_util::{FutureExt, StreamExt};
use kv_client::{
    Client,
    console::topics::{self, received_line},
    topics::{Position, Received, Subscriber},
};
use serde_json::json;
use tokio::time::timeout;

use super::{LAST_WRITE_MAX, add_message, signals, tolerate_transient};
use crate::output::{Format, Output, exit::Exit, json_line, pipe::Pipe};

/// Approximate maximum size of one write to standard output, in bytes. Messages that have already arrived are batched
/// up to this size.
const BATCH_BYTES: usize = 64 * 1024;

/// Arguments of `kv subscribe`.
#[derive(Debug, clap::Args)]
#[group(skip)]
pub(crate) struct Subscribe {
    #[command(flatten)]
    options: topics::Subscribe,
    /// Exit after this many messages
    #[arg(long, value_name = "N", value_parser = kv_common::text::number::<u64>)]
    limit: Option<u64>,
}

/// Runs `kv subscribe` until a signal arrives, the cluster rejects the subscription, `--limit` is reached or standard
/// output is closed. Keeps retrying through outages of any length.
pub(crate) async fn run(client: Client, wanted: Subscribe, output: &Output) -> Result<(), Exit> {
    let subscriber = client.topic(wanted.options.topic).subscribe().from(wanted.options.from).await?;
    let written = subscriber.position().clone();
    let left = wanted.limit.unwrap_or(u64::MAX);
    let mut follower = Follower { subscriber, written, left, text: Vec::new(), output };
    let ended = follower.follow().await;
    let resume = format!("To resume from here, subscribe with --from {}", follower.written);
    match ended {
        Err(Exit::Error(error)) if error.kind() == kv_client::ErrorKind::Denied => Err(Exit::stopped(error, resume)),
        Err(Exit::Failure(why)) => Err(Exit::Failure(format!("{why}\n    {resume}"))),
        ended => ended.inspect(|()| eprintln!("{resume}")),
    }?;
    // An endless subscription only ends by a signal, so its exit code says nothing about the messages.
    if wanted.limit.is_some() { output.check_exact() } else { Ok(()) }
}

struct Follower<'a> {
    subscriber: Subscriber,
    written: Position,
    /// Number of messages remaining until `--limit` is reached.
    left: u64,
    /// Formatted messages that were received but not yet written to standard output.
    text: Vec<u8>,
    output: &'a Output,
}

impl Follower<'_> {
    async fn follow(&mut self) -> Result<(), Exit> {
        let output = self.output;
        let mut signals = signals()?;
        let pipe = Pipe::of_output();
        match output.format {
            Format::Json => output.line(json!({ "event": "started", "position": self.written.to_string() }))?,
            Format::Table => eprintln!("subscribed; press Ctrl-C to stop"),
            Format::Raw => {}
        }

        while self.left > 0 {
            let first = tokio::select! {
                biased;
                _ = signals.next() => None,
                next = self.subscriber.next() => next,
                () = pipe.closed() => return Err(Exit::OutputClosed),
            };
            let Some(first) = first else { break };

            // Handle an error only after the messages received before it have been printed.
            let gathered = first.and_then(|first| self.gather(&first));
            let mut writing = pin!(output.write_chunk(std::mem::take(&mut self.text)));
            tokio::select! {
                result = &mut writing => result?,
                _ = signals.next() => match timeout(LAST_WRITE_MAX, writing).await {
                    Ok(Ok(())) => self.left = 0,
                    _ => break,
                },
            }

            self.written = self.subscriber.position().clone();
            gathered.or_else(tolerate_transient)?;
        }
        Ok(())
    }

    /// Appends the received item `first` to the output buffer, followed by other items that the subscription can return
    /// without waiting, until the batch is full or `--limit` is reached.
    fn gather(&mut self, first: &Received) -> kv_client::Result<()> {
        self.add(first);
        while self.left > 0
            && self.text.len() < BATCH_BYTES
            && let Some(next) = self.subscriber.next().now_or_never().flatten()
        {
            self.add(&next?);
        }
        Ok(())
    }

    fn add(&mut self, received: &Received) {
        let position = || self.subscriber.position().to_string();
        match (received, self.output.format) {
            (Received::Message(message), _) => {
                add_message(
                    &mut self.text,
                    message,
                    || json!({ "event": "message", "position": position() }),
                    self.output,
                );
                self.left -= 1;
            }
            (Received::Dropped { partition, count }, Format::Json) => {
                let event =
                    json!({ "event": "dropped", "partition": partition, "count": count, "position": position() });
                json_line(&mut self.text, &event);
            }
            (_, Format::Table) => self.text.extend((received_line(received) + "\n").bytes()),
            (_, Format::Raw) => eprintln!("kv: {}", received_line(received)),
        }
    }
}
