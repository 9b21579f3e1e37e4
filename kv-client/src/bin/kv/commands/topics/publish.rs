//! `publish`: publishes a single message, or one message per line of standard input.
//!
//! Invariant: only one batch is in flight at a time. So on failure, all lines before the reported line are stored, and
//! no line after the failed batch is.

use std::{
    ffi::OsString,
    io::{BufRead, BufReader, IsTerminal, Read},
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use bytes::Bytes;
use futures_util::StreamExt;
use kv_client::{
    Client, ErrorKind, Outcome, VALUE_BYTES_MAX,
    console::topics::published_line,
    topics::{self, BATCH_MAX, Published, Topic},
};
use kv_common::text;
use serde_json::json;
use tokio::sync::mpsc;

use super::{report, signals};
use crate::{
    input,
    output::{Format, Output, exit::Exit},
};

/// Size of the input buffer of `kv publish`, in bytes. Each published batch contains the next line and any other
/// complete lines already in this buffer, so publishing never waits for a batch to fill up.
const BUFFER_BYTES: usize = 512 * 1024;
/// The UTF-8 byte order mark. It can appear at the start of any line if several files were concatenated.
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();
/// Maximum size of an input line, in bytes: the largest message, with a byte order mark and a line ending.
const LINE_BYTES_MAX: u64 = (BYTE_ORDER_MARK.len() + VALUE_BYTES_MAX + "\r\n".len()) as u64;

/// Arguments of `kv publish`.
#[derive(Debug, clap::Args)]
pub(crate) struct Publish {
    /// The topic to publish to
    topic: String,
    /// The message, or - to read all of standard input as one message. If omitted, each line of standard input is a
    /// message
    ///
    /// Lines may end with LF or CR LF, and may be UTF-16 with a byte-order mark
    value: Option<OsString>,
    /// Read the message from this file, or - for standard input
    #[arg(long, conflicts_with = "value")]
    file: Option<PathBuf>,
    /// The message key; messages with the same key go to the same partition, which keeps them in order
    #[arg(long)]
    key: Option<OsString>,
    /// Deliver the messages only after this delay
    #[arg(long, value_name = "DURATION", value_parser = text::duration)]
    delay: Option<Duration>,
    /// A deduplication id for a single message; publishing the same id again within the topic's --dedup-window stores
    /// nothing
    #[arg(long, conflicts_with = "from_line")]
    id: Option<OsString>,
    /// Skip the input lines before this one, to resume after a failure
    #[arg(long, value_name = "N", conflicts_with_all = ["value", "file"], value_parser = kv_common::text::positive)]
    from_line: Option<u64>,
}

/// Runs `kv publish`, which publishes either a single message or each line of standard input.
pub(crate) async fn run(client: Client, wanted: Publish, output: &Output) -> Result<(), Exit> {
    let key = wanted.key.unwrap_or_default().into_encoded_bytes();
    let target = Target { topic: client.topic(wanted.topic), key, delay: wanted.delay };
    if wanted.value.is_none() && wanted.file.is_none() {
        if wanted.id.is_some() {
            return Err(Exit::Usage("--id is for one message; give its value, - or --file".to_owned()));
        }
        let mut lines = Lines { target, next: wanted.from_line.unwrap_or(1) };
        return report(lines.publish_all().await?, "message", "published", output);
    }

    let value = input::value(wanted.value.as_deref(), wanted.file.as_deref())?;
    let mut publish = target.publish(vec![value.into()]);
    let mut advice = "The message is stored once or not at all; another run may add it again.";
    if let Some(id) = wanted.id {
        publish = publish.id(id.as_encoded_bytes());
        advice = "Run the command again soon: with its --id the message is stored once.";
    }
    let published = publish.await.map_err(|error| match error.outcome() {
        Outcome::Unknown => Exit::stopped(error, advice),
        Outcome::NotApplied => error.into(),
    })?;

    let Published { partition, offset, .. } = published;
    match output.format {
        Format::Json => {
            let mut object = json!({ "partition": partition, "offset": offset });
            let flags = [("delayed", published.is_delayed), ("duplicate", published.is_duplicate)];
            flags.into_iter().filter(|(_, is_so)| *is_so).for_each(|(name, _)| object[name] = json!(true));
            output.line(object)
        }
        Format::Raw => output.line(format!("{partition}\t{offset}")),
        Format::Table => output.line(format!("OK  {}", published_line(&published))),
    }
}

/// The topic to publish to, with the key and delay that apply to every message.
struct Target {
    topic: Topic,
    key: Vec<u8>,
    delay: Option<Duration>,
}

impl Target {
    fn publish(&self, values: Vec<Bytes>) -> topics::Publish {
        self.delay.into_iter().fold(self.topic.publish_batch(values).key(&self.key), topics::Publish::delay)
    }
}

struct Lines {
    target: Target,
    /// The number of the first input line that has not been published yet.
    next: u64,
}

impl Lines {
    /// Publishes each line of standard input, and returns the number of messages published.
    async fn publish_all(&mut self) -> Result<u64, Exit> {
        // Check that the topic exists before consuming any input.
        self.target.topic.describe().await?;
        let (file, _) = input::open(Path::new("-"))?;
        let first = self.next;
        let mut signals = signals()?;
        if file.is_terminal() {
            eprintln!("Each line is a message. Press Ctrl-D to finish.");
        }
        let (sender, mut batches) = mpsc::channel(1);
        thread::spawn(move || read_batches(file, first, &sender).map_err(|why| sender.blocking_send(Err(why))));
        loop {
            tokio::select! {
                biased;
                _ = signals.next() => return Err(Exit::Failure(format!("interrupted\n    {}", self.resume()))),
                batch = batches.recv() => match batch {
                    Some(Ok(batch)) => self.publish(&batch).await?,
                    Some(Err(why)) => return Err(Exit::Usage(format!("{why}\n    {}", self.resume()))),
                    None => return Ok(self.next - first),
                },
            }
        }
    }

    /// Publishes a batch of lines. If a batch is rejected because it is invalid or the topic is full, halves the batch
    /// size and retries. This publishes as many lines as possible, and identifies the first line that fails.
    async fn publish(&mut self, mut lines: &[Bytes]) -> Result<(), Exit> {
        let mut batch_size = lines.len();
        while !lines.is_empty() {
            let (batch, rest) = lines.split_at(batch_size.min(lines.len()));
            let behind = self.next + batch.len() as u64;
            match self.target.publish(batch.to_vec()).await {
                Ok(_) => {
                    lines = rest;
                    self.next = behind;
                }
                Err(error) if error.outcome() == Outcome::Unknown => {
                    let duplicate_warning = format!("That may store lines {} to {} twice.", self.next, behind - 1);
                    return Err(Exit::stopped(error, format!("{} {duplicate_warning}", self.resume())));
                }
                Err(error) if batch.len() > 1 && matches!(error.kind(), ErrorKind::Full | ErrorKind::Invalid) => {
                    batch_size = batch.len() / 2;
                }
                Err(error) => return Err(Exit::stopped(error, self.resume())),
            }
        }
        Ok(())
    }

    fn resume(&self) -> String {
        format!(
            "All lines before line {0} are published; give the same input with --from-line {0} to resume.",
            self.next
        )
    }
}

/// Reads `file` starting at line `first`, and sends its lines to `batches`. The pending batch is flushed before any
/// read that might block, and before an error is returned.
fn read_batches(file: impl Read, first: u64, batches: &mpsc::Sender<Result<Vec<Bytes>, String>>) -> Result<(), String> {
    let unreadable = |error| format!("standard input: {error}");
    let mut file = BufReader::new(file);
    let file: Box<dyn Read> = match file.fill_buf().map_err(unreadable)? {
        [] => Box::new(std::io::empty()),
        // `text::reader` waits for three bytes, which would delay a shorter first line until the next one arrives.
        [b'\n'] | [_, b'\n'] => Box::new(file),
        _ => Box::new(text::reader(file).map_err(unreadable)?),
    };
    let mut input = BufReader::with_capacity(BUFFER_BYTES, file);
    for skipped in 0..first - 1 {
        let mut line = Vec::new();
        if input.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut line).map_err(unreadable)? == 0 {
            return Err(format!("--from-line is {first}, and the input ends with line {skipped}"));
        }
        // An invalid line can be skipped. But if no LF is in sight, lone CRs could make the whole input one line.
        if !line.ends_with(b"\n") {
            text::line(&line).map_err(|why| format!("line {}: {why}", skipped + 1))?;
            input.skip_until(b'\n').map_err(unreadable)?;
        }
    }

    let mut batch = Vec::new();
    let send = |batch: &mut Vec<Bytes>| {
        if !batch.is_empty() {
            let _or_the_command_is_ending = batches.blocking_send(Ok(std::mem::take(batch)));
        }
    };
    for number in (first..u64::MAX).take_while(|_| !batches.is_closed()) {
        if !input.buffer().contains(&b'\n') {
            send(&mut batch);
        }
        let line = read_line(&mut input).inspect_err(|_| send(&mut batch));
        let Some(line) = line.map_err(|why| format!("line {number}: {why}"))? else { break };

        batch.push(line);
        if batch.len() == BATCH_MAX {
            send(&mut batch);
        }
    }

    send(&mut batch);
    Ok(())
}

/// Reads the next line, without its line ending and a leading byte order mark, or returns `None` at EOF.
fn read_line(input: &mut impl BufRead) -> Result<Option<Bytes>, String> {
    let mut line = Vec::new();
    input.take(LINE_BYTES_MAX).read_until(b'\n', &mut line).map_err(|error| error.to_string())?;

    let line = line.strip_prefix(BYTE_ORDER_MARK).unwrap_or(&line);
    let message = text::line(line).map_err(|why| format!("{why}. To publish a binary message, use --file"))?;
    if message.len() > VALUE_BYTES_MAX {
        return Err("a message has at most 1 MiB".to_owned());
    }
    Ok((!line.is_empty()).then(|| Bytes::copy_from_slice(message)))
}
