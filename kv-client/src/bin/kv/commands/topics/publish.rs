//! `publish`: one message, or one for each line of standard input.
//!
//! Invariant: one batch is under way at a time. So all lines before the one that a failure names are stored, and none
//! behind its batch.

use std::{
    ffi::OsString,
    fs::File,
    io::{BufRead, BufReader, IsTerminal, Read},
    path::{Path, PathBuf},
    thread,
};

use bytes::Bytes;
use futures_util::StreamExt;
use kv_client::{
    Client, ErrorKind, Outcome, VALUE_BYTES_MAX,
    topics::{BATCH_MAX, Published, Topic},
};
use serde_json::json;
use tokio::sync::mpsc;

use super::{manage::report, signals};
use crate::{
    input,
    output::{Format, Output, exit::Exit},
};

/// A batch is one line, and the whole lines behind it in a buffer of this size. So no line waits for later input.
const BUFFER_BYTES: usize = 512 * 1024;

/// Publishes messages.
#[derive(Debug, clap::Args)]
pub(crate) struct Publish {
    /// The topic
    topic: String,
    /// The message, or - for all of standard input. Without it, each line of standard input is one
    value: Option<OsString>,
    /// Take the message from this file
    #[arg(long, conflicts_with = "value")]
    file: Option<PathBuf>,
    /// Messages with one key go to one partition, and so keep their order
    #[arg(long)]
    key: Option<OsString>,
    /// Skip the lines before this one, to go on after a failure
    #[arg(long, value_name = "N", conflicts_with_all = ["value", "file"], value_parser = clap::value_parser!(u64).range(1..))]
    from_line: Option<u64>,
}

/// Publishes the message or the lines.
pub(crate) async fn run(client: Client, wanted: Publish, output: &Output) -> Result<(), Exit> {
    let (topic, key) = (client.topic(wanted.topic), wanted.key.unwrap_or_default().into_encoded_bytes());
    if wanted.value.is_none() && wanted.file.is_none() {
        let mut lines = Lines { topic, key, next: wanted.from_line.unwrap_or(1) };
        return report(lines.publish_all().await?, "message", "published", output);
    }
    let value = input::value(wanted.value.as_deref(), wanted.file.as_deref())?;
    let Published { partition, offset, .. } =
        topic.publish(value).key(key).await.map_err(|error| match error.outcome() {
            Outcome::Unknown => {
                Exit::stopped(error, "The message is stored once or not at all; another run may add it again.")
            }
            Outcome::NotApplied => error.into(),
        })?;
    match output.format {
        Format::Json => output.line(json!({ "partition": partition, "offset": offset })),
        Format::Raw => output.line(format!("{partition}\t{offset}")),
        Format::Table => output.line(format!("OK  partition {partition}  offset {offset}")),
    }
}

struct Lines {
    topic: Topic,
    key: Vec<u8>,
    /// The number of the first line that is not stored.
    next: u64,
}

impl Lines {
    /// Returns the number of messages.
    async fn publish_all(&mut self) -> Result<u64, Exit> {
        // A wrong name shows before any input is used up.
        self.topic.describe().await?;
        let ((file, _), first, mut signals) = (input::open(Path::new("-"))?, self.next, signals()?);
        if file.is_terminal() {
            eprintln!("Each line is a message. Ctrl-D ends it.");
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

    /// A batch that is refused goes in halves, which fills the topic up, and finds the line at fault.
    async fn publish(&mut self, mut lines: &[Bytes]) -> Result<(), Exit> {
        let mut at_once = lines.len();
        while !lines.is_empty() {
            let (batch, rest) = lines.split_at(at_once.min(lines.len()));
            let behind = self.next + batch.len() as u64;
            match self.topic.publish_batch(batch.to_vec()).key(&self.key).await {
                Ok(_) => (lines, self.next) = (rest, behind),
                Err(error) if error.outcome() == Outcome::Unknown => {
                    let doubt = format!("That may store lines {} to {} twice.", self.next, behind - 1);
                    return Err(Exit::stopped(error, format!("{} {doubt}", self.resume())));
                }
                Err(error) if batch.len() > 1 && matches!(error.kind(), ErrorKind::Full | ErrorKind::Invalid) => {
                    at_once = batch.len() / 2;
                }
                Err(error) => return Err(Exit::stopped(error, self.resume())),
            }
        }
        Ok(())
    }

    fn resume(&self) -> String {
        format!(
            "All lines before line {0} are published; give the same input with --from-line {0} to go on.",
            self.next
        )
    }
}

/// Sends the lines from the `first` on. Only a read from the file can fail, and no line is kept back over one.
fn read_batches(file: File, first: u64, batches: &mpsc::Sender<Result<Vec<Bytes>, String>>) -> Result<(), String> {
    let (mut input, mut batch) = (BufReader::with_capacity(BUFFER_BYTES, file), Vec::new());
    for skipped in 0..first - 1 {
        if input.skip_until(b'\n').map_err(|error| format!("standard input: {error}"))? == 0 {
            return Err(format!("--from-line is {first}, and the input ends with line {skipped}"));
        }
    }
    for number in first..u64::MAX {
        let line = read_line(&mut input, number == 1).map_err(|why| format!("line {number}: {why}"))?;
        let Some(line) = line else { break };
        batch.push(line);
        let is_whole = batch.len() == BATCH_MAX || !input.buffer().contains(&b'\n');
        if is_whole && batches.blocking_send(Ok(std::mem::take(&mut batch))).is_err() {
            break;
        }
    }
    Ok(())
}

/// The next line without its LF or CR LF, and the first one without a byte-order mark.
fn read_line(input: &mut impl BufRead, is_first: bool) -> Result<Option<Bytes>, String> {
    let mut line = Vec::new();
    input.take(VALUE_BYTES_MAX as u64 + 1).read_until(b'\n', &mut line).map_err(|error| error.to_string())?;
    let line = match &line[..] {
        [] => return Ok(None),
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] if is_first => return Err("this is UTF-16; save it as UTF-8".to_owned()),
        long if long.len() > VALUE_BYTES_MAX => return Err("a message has at most 1 MiB".to_owned()),
        [0xef, 0xbb, 0xbf, rest @ ..] if is_first => rest,
        line => line,
    };
    let ([text @ .., b'\r', b'\n'] | [text @ .., b'\n'] | text) = line;
    Ok(Some(Bytes::copy_from_slice(text)))
}
