//! `consume`: takes messages for a group, and runs a command for each, or writes them out.
//!
//! Invariant: a message is acknowledged only after its command has succeeded, or its reader has taken it. On every other
//! way it is given back, or comes again after its visibility time.

use std::{
    ffi::{OsStr, OsString},
    pin::pin,
    time::Duration,
};

use futures_util::StreamExt;
use kv_client::{
    Client,
    admin::format::count,
    console, text,
    topics::{self, Consumer, Delivery, Group, Verdict},
};
use serde_json::json;
use tokio::{
    signal::unix::{SignalKind, signal},
    time::{sleep, timeout},
};

use super::{
    LAST_WRITE_MAX, Signals, add_message,
    handover::{self, Pipe},
    outlast, signals,
};
use crate::{
    commands::data::lock,
    output::{Output, exit::Exit},
};

/// At the end a claim that is under way may take so long, so that its messages can be given back.
const LAST_CLAIM_MAX: Duration = Duration::from_millis(250);
/// The pause after a failed claim.
const PAUSE: Duration = Duration::from_secs(1);

/// Takes messages for a group.
#[derive(Debug, clap::Args)]
#[command(after_help = ENDS)]
pub(crate) struct Consume {
    /// The topic
    topic: String,
    /// The consumers of a group share the messages; a new group begins at the oldest
    #[arg(long)]
    group: String,
    /// A message goes to another consumer this long after this one has died; a living one extends the time
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = console::ttl)]
    visibility: Duration,
    /// The pause before the next attempt at a message whose command has failed
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = text::duration)]
    retry_after: Duration,
    /// End a command that runs for longer, with its processes; the attempt has failed then
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = console::ttl)]
    command_timeout: Duration,
    /// Without a command: write up to so many messages at once, 1 to 128
    #[arg(long, value_name = "N", default_value = "1", conflicts_with = "command", value_parser = clap::value_parser!(u64).range(1..=128))]
    batch: u64,
    /// End after this many deliveries
    #[arg(long, value_name = "N")]
    limit: Option<u64>,
    /// End once no message has come for this long; 0 takes those that are there
    #[arg(long, value_name = "DURATION", value_parser = text::duration)]
    wait: Option<Duration>,
    /// The command and its arguments, behind --
    #[arg(last = true)]
    command: Vec<OsString>,
}

const ENDS: &str = "\
The command gets the message on standard input, and KV_MESSAGE_KEY, KV_MESSAGE_PARTITION, KV_MESSAGE_OFFSET and
KV_MESSAGE_ATTEMPTS. Its success acknowledges the message. Without a command, kv writes each message and acknowledges it.
On Ctrl-C or SIGTERM the command gets SIGTERM, and SIGKILL 2 s later; kv gives the message back, and exits with 0.
With --limit or --wait, kv exits with 1 if an attempt has failed.";

/// The end of the work on some deliveries.
enum Worked {
    Done,
    /// For this reason.
    Failed(String),
    /// Another consumer has one of them.
    Lost,
    /// `kv` ends with this result, and the messages are not at fault.
    Stopped(Result<(), Exit>),
}

/// Consumes until a signal, a refusal, a limit or the end of the reader. Without `--wait` it outlasts any outage.
pub(crate) async fn run(client: Client, wanted: Consume, output: &Output) -> Result<(), Exit> {
    let topic = client.topic(&wanted.topic);
    let consume = topic.consume(&wanted.group).visibility(wanted.visibility).batch(wanted.batch as usize);
    let stream = if wanted.limit.is_none() && wanted.wait.is_none() { Some(consume.clone().await?) } else { None };
    let (mut claims, mut signals) = (Claims { consume, stream, wait: wanted.wait }, signals()?);
    let (mut left, mut failed) = (wanted.limit.unwrap_or(u64::MAX), 0);
    let worker = Worker { group: topic.group(&wanted.group), wanted, pipe: Pipe::of_output(), output };
    while left > 0 {
        let mut claiming = pin!(claims.next(left.min(worker.wanted.batch) as usize));
        let claimed = tokio::select! {
            biased;
            _ = signals.next() => Err(Ok(())),
            () = worker.pipe.closed() => Err(Err(Exit::OutputClosed)),
            claimed = &mut claiming => Ok(claimed?),
        };
        let (worked, deliveries) = match claimed {
            Ok(deliveries) if deliveries.is_empty() => break,
            Ok(deliveries) => (worker.work(&deliveries, &mut signals).await, deliveries),
            Err(end) => (
                Worked::Stopped(end),
                timeout(LAST_CLAIM_MAX, claiming).await.ok().and_then(Result::ok).unwrap_or_default(),
            ),
        };
        let is_done = worker.settle(&deliveries, &worked).await?;
        if let Worked::Stopped(end) = worked {
            return end;
        }
        (left, failed) = (left - deliveries.len() as u64, failed + u64::from(!is_done));
    }
    match failed {
        0 => Ok(()),
        _ => Err(Exit::Failure(format!(
            "{} failed; `kv topic show` counts pending and dead messages",
            count(failed, "attempt")
        ))),
    }
}

/// A consumer that ends by itself makes single claims. Each costs some reads, but none takes a message too many.
struct Claims {
    consume: topics::Consume,
    stream: Option<Consumer>,
    wait: Option<Duration>,
}

impl Claims {
    /// The next deliveries; none once the wait is over.
    async fn next(&mut self, most: usize) -> kv_client::Result<Vec<Delivery>> {
        loop {
            let claimed = match &mut self.stream {
                Some(stream) => stream.next_batch().await.unwrap_or(Ok(Vec::new())),
                None => self.consume.clone().batch(most).claim(self.wait.unwrap_or(Duration::MAX)).await,
            };
            match claimed {
                Err(error) if self.wait.is_none() => outlast(error)?,
                Ok(none) if none.is_empty() && self.wait.is_none() && self.stream.is_none() => {}
                claimed => return claimed,
            }
            sleep(PAUSE).await;
        }
    }
}

struct Worker<'a> {
    wanted: Consume,
    group: Group,
    pipe: Pipe,
    output: &'a Output,
}

impl Worker<'_> {
    async fn work(&self, deliveries: &[Delivery], signals: &mut Signals) -> Worked {
        let worked = match self.wanted.command.split_first() {
            Some((program, arguments)) => self.supervise(program, arguments, &deliveries[0], signals).await,
            None => self.write(deliveries, signals).await,
        };
        worked.unwrap_or_else(|exit| Worked::Stopped(Err(exit)))
    }

    async fn write(&self, deliveries: &[Delivery], signals: &mut Signals) -> Result<Worked, Exit> {
        let mut text = Vec::new();
        for delivery in deliveries {
            add_message(&mut text, delivery, || json!({ "attempts": delivery.attempts() }), self.output);
        }
        let mut writing = pin!(async {
            self.output.part(text).await?;
            self.pipe.drained().await
        });
        // A write can't be called back, so it goes on if a delivery is lost.
        tokio::select! {
            written = &mut writing => written.map(|()| Worked::Done),
            Err(exit) = self.keep(deliveries) => Err(exit),
            _ = signals.next() => {
                if let Ok(Ok(())) = timeout(LAST_WRITE_MAX, writing).await {
                    self.settle(deliveries, &Worked::Done).await?;
                }
                Ok(Worked::Stopped(Ok(())))
            }
        }
    }

    async fn supervise(
        &self,
        program: &OsStr,
        arguments: &[OsString],
        delivery: &Delivery,
        signals: &mut Signals,
    ) -> Result<Worked, Exit> {
        let failure = |error| Exit::Failure(format!("the command can't be watched: {error}"));
        let mut children = signal(SignalKind::child()).map_err(failure)?;
        let mut family = handover::start(program, arguments, delivery)?;
        let status = async {
            loop {
                // Ctrl-C reaches the command too. Waiting first lets `kv` hear of its own signal before that end.
                children.recv().await;
                if let Some(fate) = family.fate() {
                    return fate.code();
                }
            }
        };
        let worked = tokio::select! {
            biased;
            _ = signals.next() => Ok(Worked::Stopped(Ok(()))),
            status = status => match status {
                0 => return Ok(Worked::Done),
                _ if timeout(Duration::ZERO, self.pipe.closed()).await.is_ok() => Err(Exit::OutputClosed),
                _ => Ok(Worked::Failed(format!("the command ended with status {status}"))),
            },
            kept = self.keep(std::slice::from_ref(delivery)) => kept.map(|()| Worked::Lost),
            () = sleep(self.wanted.command_timeout) => Ok(Worked::Failed("the command was ended at its --command-timeout".to_owned())),
        };
        // No process of this attempt may work beside the next one.
        lock::end(&mut family).await;
        worked
    }

    /// Extends the visibility time until a delivery is lost.
    async fn keep(&self, deliveries: &[Delivery]) -> Result<(), Exit> {
        loop {
            sleep(self.wanted.visibility / 3).await;
            match self.group.settle(deliveries.iter().map(Delivery::id), Verdict::Extend(self.wanted.visibility)).await
            {
                Ok(late) if late.is_empty() => {}
                Ok(_) => return Ok(()),
                Err(error) => outlast(error)?,
            }
        }
    }

    /// Gives the verdict, and reports trouble. Returns whether the messages are acknowledged.
    async fn settle(&self, deliveries: &[Delivery], worked: &Worked) -> Result<bool, Exit> {
        let verdict = match worked {
            Worked::Done => Verdict::Done,
            Worked::Failed(_) => Verdict::RetryAfter(self.wanted.retry_after),
            Worked::Lost | Worked::Stopped(_) => Verdict::Release,
        };
        let trouble = match (self.group.settle(deliveries.iter().map(Delivery::id), verdict).await, worked) {
            (Err(error), _) => outlast(error).map(|()| "it may come again after its visibility time")?,
            (_, Worked::Failed(why)) => why.as_str(),
            (_, Worked::Stopped(_)) => return Ok(false),
            (Ok(late), Worked::Done) if late.is_empty() => return Ok(true),
            _ => "its visibility time has passed, and the group has taken it back",
        };
        for delivery in deliveries {
            let (partition, offset) = (delivery.partition, delivery.offset);
            eprintln!("kv: partition {partition}, offset {offset}, attempt {}: {trouble}", delivery.attempts());
        }
        Ok(false)
    }
}
