//! `import`: writes the entries of a JSON input to the cluster, with many writes in flight.
//!
//! * Each key has at most one write in flight, so the last line for a key wins.
//! * Responses are processed in line order. So all lines before the first failure are written, and resuming at that
//!   line leads to the same final state, no matter which later lines were written.
//! * Writes are synchronous regardless of the cluster's default, so a line reported as written is durable.
//! * Topics and blobs become visible only at the end, and only if complete. So an import that stops early resumes no
//!   later than the first line that belongs to a topic or blob.
//! * WebSocket tickets are skipped by default, because they may have been revoked since the export. An import that
//!   stops early resumes no later than the first skipped ticket, so that the final run still reports them.
//! * A file is validated in full before the first write. A pipe can be read only once, so its entries are written up to
//!   the first invalid one.

mod entries;
mod etcd;
mod objects;

use std::{
    collections::HashSet,
    fs::File,
    io::{Seek, SeekFrom},
    path::PathBuf,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
};

use futures_util::{StreamExt, stream::FuturesOrdered};
use indicatif::ProgressBar;
use kv_client::{
    Client, Error,
    console::counted,
    import::{self, ImportOptions, Imported},
};
use serde_json::json;
use tokio::{
    runtime::Handle,
    sync::{OwnedSemaphorePermit, Semaphore, mpsc},
};

use self::{
    entries::Entry,
    etcd::{DumpOptions, Report},
    objects::InputError,
};
use crate::{
    input,
    output::{Output, exit::Exit, progress},
    signals,
};

/// Maximum total size of the keys and values that were read but not yet written, in bytes. The reader thread blocks at
/// this limit.
const IN_FLIGHT_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Capacity of the channel from the import's reader thread to the writer, in entries. The reader blocks when the
/// channel is full. The writer has its own buffer of the same size.
const READ_AHEAD: usize = 32;

/// Arguments of `kv import`.
#[derive(Debug, clap::Args)]
#[command(after_help = LINES)]
pub(crate) struct Import {
    /// The file to import, or - for standard input
    file: PathBuf,
    /// Start at this line, counting from 1; an interrupted import prints the line to resume at
    #[arg(long, value_name = "N", default_value = "1", value_parser = kv_common::text::positive)]
    from_line: u64,
    /// Maximum number of concurrent writes; lower it if the user has a rate limit
    #[arg(long, value_name = "N", default_value = "256", value_parser = kv_common::text::number_within::<u16>(1..=4096))]
    parallel: u16,
    /// Whether to import WebSocket tickets, which may have been revoked since the export. Without this option, they are
    /// skipped and kv exits with status 4
    #[arg(long, value_name = "CHOICE", value_parser = ["include", "skip"])]
    tickets: Option<String>,
    /// Put this prefix before every key. Topics and blobs are then skipped, and kv exits with status 4
    #[arg(long, value_name = "PREFIX", value_parser = import::parse_added_prefix)]
    add_prefix: Option<String>,
    #[command(flatten)]
    dump: DumpOptions,
}

const TICKETS_SKIPPED_MESSAGE: &str = "the WebSocket tickets are left out, since some may have been revoked; \
    pass --tickets include to import them, or --tickets skip to accept this";

const LINES: &str = r#"The entries are JSON objects, as `kv export` writes them, or an array of them.
key64 and value64 hold base64. A value that is not a string is stored as JSON:
  {"key":"a","value":"1"}
  {"key":"b","ttl_ms":30000,"value64":"/wA="}
  {"key":"c","value":{"price":1.50}}

An etcd dump is recognized and decoded:
  etcdctl get "" --prefix -w json > dump.json
  kv import dump.json"#;

/// An entry waiting to be written, with the permit for its share of [`IN_FLIGHT_BYTES_MAX`].
type QueuedEntry = (Entry, OwnedSemaphorePermit);

/// The opened input of an import. If it is a regular file, it has already been validated.
#[derive(Debug)]
pub(crate) struct Source {
    file: File,
    name: String,
    /// The number of entries in the input, or `None` if it is a stream that could not be counted in advance.
    total: Option<u64>,
}

/// Why an import stopped before it was complete.
#[derive(Debug)]
enum StopReason {
    InvalidInput(InputError),
    Failed(Error),
    Interrupted,
}

/// Opens the input of an import. A regular file is read once in advance, to validate it and count its entries.
pub(crate) fn open(import: &Import) -> Result<Source, Exit> {
    let (mut file, name) = input::open(&import.file)?;
    if !file.metadata().is_ok_and(|metadata| metadata.is_file()) {
        return Ok(Source { file, name, total: None });
    }
    let unreadable = |error| Exit::Failure(format!("{name}: {error}"));
    let begin = file.stream_position().map_err(unreadable)?;
    let bar = progress::bar("checking", None);
    let mut too_long = None;
    let count = |entry: Entry| {
        bar.inc(1);
        let error = import.add_prefix.as_ref().and_then(|prefix| import::add_prefix(prefix, &entry.key).err());
        too_long = error.map(|error| InputError { line: entry.line, cause: error.message().to_owned() });
        too_long.is_none()
    };
    let read = entries::read(&file, import.from_line, import.dump, count);
    too_long.map_or(read, Err).map_err(|InputError { line, cause }| {
        Exit::Usage(format!("{name}: line {line}: {cause}\n    Nothing was written."))
    })?;
    file.seek(SeekFrom::Start(begin)).map_err(unreadable)?;
    Ok(Source { file, name, total: Some(bar.position()) })
}

/// Runs `kv import`: writes the entries from `source` to the cluster, and prints the result.
pub(crate) async fn run(client: Client, import: Import, source: Source, output: &Output) -> Result<(), Exit> {
    let Source { file, name, total } = source;

    // Read on a separate thread, so that writes continue while a pipe is stalled. If the thread is still blocked at the
    // end, it exits with the process.
    let (sender, read) = mpsc::channel(READ_AHEAD);
    let has_dump = Arc::new(AtomicBool::new(false));
    let first_ticket_line = Arc::new(AtomicU64::new(u64::MAX));
    let reader = {
        let runtime = Handle::current();
        let has_dump = Arc::clone(&has_dump);
        let first_ticket_line = Arc::clone(&first_ticket_line);
        let skips_tickets = import.tickets.as_deref() != Some("include");
        move || {
            let budget = Arc::new(Semaphore::new(IN_FLIGHT_BYTES_MAX));
            let report = entries::read(file, import.from_line, import.dump, |entry| {
                has_dump.fetch_or(entry.is_from_etcd, Ordering::Relaxed);
                if skips_tickets && import::is_ticket(&entry.key) {
                    first_ticket_line.fetch_min(entry.line, Ordering::Relaxed);
                    return true;
                }
                runtime.block_on(enqueue(entry, &budget, &sender))
            });
            report.unwrap_or_else(|input_error| {
                // The receiver is gone if a write already failed.
                let _ignored = sender.blocking_send(Err(input_error));
                Report::default()
            })
        }
    };
    let reader = thread::Builder::new()
        .spawn(reader)
        .map_err(|error| Exit::Failure(format!("can't start a thread: {error}")))?;

    let bar = progress::bar("importing", total);
    let mut next_line = import.from_line;
    let writer = import::Import::new(&client, ImportOptions { added_prefix: import.add_prefix, ..Default::default() });
    let written = write(&writer, read, import.parallel.into(), &mut next_line, &bar, signals::interrupted()).await;
    let imported = bar.position();
    bar.finish_and_clear();

    next_line = next_line.min(first_ticket_line.load(Ordering::Relaxed));
    // An etcd dump can't be resumed: it is usually a single line, and only a complete import counts all skipped keys.
    let resume = match has_dump.load(Ordering::Relaxed) {
        true => "Some keys may have been written. Import the whole dump again.".to_owned(),
        false => format!("The lines before line {next_line} are written. Resume with --from-line {next_line}"),
    };
    match written {
        Err(StopReason::InvalidInput(InputError { line, cause })) if imported == 0 => {
            Err(Exit::Usage(format!("{name}: line {line}: {cause}\n    Nothing was written.")))
        }
        // Don't suggest --from-line. A new export has a different snapshot and different lines, so resuming would mix
        // two snapshots.
        Err(StopReason::InvalidInput(InputError { line, cause })) if cause.ends_with(super::record::INCOMPLETE) => {
            Err(Exit::Usage(format!("{name}: line {line}: {cause}\n    Keys of earlier lines are written.")))
        }
        Err(StopReason::InvalidInput(InputError { line, cause })) => {
            Err(Exit::Usage(format!("{name}: line {line}: {cause}\n    {resume}")))
        }
        Err(StopReason::Failed(error)) => Err(Exit::stopped(error, resume)),
        Err(StopReason::Interrupted) => Err(Exit::Failure(format!("interrupted. {resume}"))),
        Ok(written) => {
            let mut report =
                reader.join().map_err(|_| Exit::Failure(format!("{name} was not read to its end. {resume}")))?;
            if first_ticket_line.load(Ordering::Relaxed) != u64::MAX {
                report.left_out.extend(import.tickets.is_none().then(|| TICKETS_SKIPPED_MESSAGE.to_owned()));
            }
            print_result(written, report, output)
        }
    }
}

/// Sends an import entry to the task that writes to the cluster, after waiting until the entry fits in the memory
/// budget. Returns `false` if that task has stopped.
async fn enqueue(
    entry: Entry,
    budget: &Arc<Semaphore>,
    writer: &mpsc::Sender<Result<QueuedEntry, InputError>>,
) -> bool {
    let bytes = u32::try_from(entry.key.len() + entry.value.len()).expect("the sizes of an entry are checked");
    let share = Arc::clone(budget).acquire_many_owned(bytes).await.expect("the semaphore is never closed");
    writer.send(Ok((entry, share))).await.is_ok()
}

fn print_result(Imported { written, mut left_out }: Imported, report: Report, output: &Output) -> Result<(), Exit> {
    for note in report.notes {
        eprintln!("kv: {note}");
    }

    left_out.extend(report.left_out);
    if !left_out.is_empty() {
        return Err(Exit::left_out(&left_out, written));
    }
    let mut object = json!({ "imported": written });
    if report.leased > 0 {
        object["leased"] = json!(report.leased);
    }
    output.success(&format!("{} written", counted(written)), &object, written)
}

/// Writes entries until the input ends, an error occurs or the import is interrupted. Always waits for the writes in
/// flight, so that none of them can land after the writes of a later import. On return, all lines before `next_line`
/// are written.
async fn write(
    import: &import::Import,
    mut read: mpsc::Receiver<Result<QueuedEntry, InputError>>,
    parallel: usize,
    next_line: &mut u64,
    bar: &ProgressBar,
    interrupted: impl Future<Output = ()>,
) -> Result<Imported, StopReason> {
    let mut interrupted = pin!(interrupted);
    let mut writes = FuturesOrdered::new();
    let mut keys = HashSet::new();
    let mut taken = Vec::new();
    let mut waiting: Option<QueuedEntry> = None;
    let mut first_part_line = None;
    let mut end = None;

    while end.is_none() || !writes.is_empty() {
        let has_capacity = end.is_none() && writes.len() < parallel;
        if let Some((entry, share)) = waiting.take_if(|(entry, _)| has_capacity && !keys.contains(&entry.key)) {
            if first_part_line.is_none() && import::is_part(&entry.key, &entry.value) {
                first_part_line = Some(entry.line);
            }
            keys.insert(entry.key.clone());
            writes.push_back(async {
                (import.put(entry.key.clone(), entry.value.clone(), entry.ttl).await, entry, share)
            });
        }

        tokio::select! {
            biased;
            () = &mut interrupted, if end.is_none() => end = Some(Err(StopReason::Interrupted)),
            Some((written, entry, _share)) = writes.next() => {
                keys.remove(&entry.key);
                if let Err(error) = written {
                    *next_line = entry.line;
                    end = Some(Err(StopReason::Failed(error)));
                    writes.count().await;
                    break;
                }
                *next_line = entry.next_line;
                bar.inc(1);
            }
            next = receive(&mut read, &mut taken), if end.is_none() && waiting.is_none() => match next {
                Some(Ok(entry)) => waiting = Some(entry),
                Some(Err(input_error)) => end = Some(Err(StopReason::InvalidInput(input_error))),
                None => end = Some(Ok(())),
            },
        }
    }

    if let Some(Err(StopReason::InvalidInput(input_error))) = &end {
        *next_line = input_error.line;
    }
    *next_line = first_part_line.unwrap_or(u64::MAX).min(*next_line);
    end.unwrap_or(Ok(()))?;
    tokio::select! {
        finished = import.finish() => finished.map_err(StopReason::Failed),
        () = interrupted => Err(StopReason::Interrupted),
    }
}

/// Receives the next item from `channel`, draining the channel in batches and keeping the rest of each batch in
/// `taken`. Receiving items one by one would wake the reader thread for every entry, which costs more than parsing the
/// entry.
///
/// Cancel safe: no item is lost if the future is dropped.
async fn receive<T>(channel: &mut mpsc::Receiver<T>, taken: &mut Vec<T>) -> Option<T> {
    if taken.is_empty() {
        channel.recv_many(taken, READ_AHEAD).await;
        taken.reverse();
    }
    taken.pop()
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use futures_util::FutureExt;
    use kv_client::{
        ErrorKind,
        testing::{Failure, MemoryKv},
    };

    fn entry(line: u64, key: &'static str, value: String) -> Entry {
        Entry { line, next_line: line + 1, key: key.into(), value: value.into(), ttl: None, is_from_etcd: false }
    }

    /// Imports `keys` as if they were on input lines 1, 3, 5 and so on, using each key's line number as its value.
    /// Returns the line number at which to resume, and the import's result.
    async fn import(client: &Client, keys: &[&'static str], from_line: u64) -> (u64, Result<Imported, StopReason>) {
        let (sender, read) = mpsc::channel(keys.len());
        let budget = Arc::new(Semaphore::new(IN_FLIGHT_BYTES_MAX));
        for (line, key) in (1..).step_by(2).zip(keys).filter(|(line, _)| *line >= from_line) {
            assert!(enqueue(entry(line, key, line.to_string()), &budget, &sender).await);
        }
        drop(sender);
        let mut next_line = from_line;
        let writer = import::Import::new(client, ImportOptions::default());
        let written = write(&writer, read, 4, &mut next_line, &ProgressBar::hidden(), std::future::pending()).await;
        (next_line, written)
    }

    #[tokio::test]
    async fn an_import_resumes_at_the_line_that_failed() {
        let kv = MemoryKv::new();
        let client = kv.client();
        let keys = ["a", "b", "c", "a", "d", "c"];
        kv.fail(Failure::new(ErrorKind::Unavailable).puts().key("c"));
        let (next_line, stopped) = import(&client, &keys, 1).await;
        assert_eq!(next_line, 5, "{next_line} {stopped:?}");
        assert_matches!(stopped, Err(StopReason::Failed(_)), "{next_line} {stopped:?}");
        assert_eq!(client.get("c").await.unwrap(), None, "no later line of the key overtakes it");
        assert_matches!(import(&client, &keys, next_line).await, (12, Ok(_)));
        let values: Vec<_> = client.scan_prefix("").await.unwrap().into_iter().map(|entry| entry.value).collect();
        assert_eq!(values, ["7", "3", "11", "9"]);
    }

    #[tokio::test]
    async fn large_entries_stop_the_reader_until_one_is_written() {
        let (sender, mut read) = mpsc::channel(READ_AHEAD);
        let budget = Arc::new(Semaphore::new(IN_FLIGHT_BYTES_MAX));
        let offer = || enqueue(entry(1, "a", "v".repeat(1_000_000)), &budget, &sender).now_or_never();
        assert_eq!(std::iter::from_fn(offer).count(), 8);

        let in_flight = read.recv().await;
        assert_eq!(offer(), None);
        drop(in_flight);
        assert_eq!(offer(), Some(true));
    }

    #[tokio::test]
    async fn the_reader_gets_capacity_in_batches_and_entries_keep_their_order() {
        let (sender, mut channel) = mpsc::channel(READ_AHEAD);
        for number in 0..READ_AHEAD {
            sender.try_send(number).unwrap();
        }
        let mut taken = Vec::new();
        assert_eq!(receive(&mut channel, &mut taken).await, Some(0));
        assert_eq!(sender.capacity(), READ_AHEAD);

        sender.try_send(READ_AHEAD).unwrap();
        drop(sender);
        for number in 1..=READ_AHEAD {
            assert_eq!(receive(&mut channel, &mut taken).await, Some(number));
        }
        assert_eq!(receive(&mut channel, &mut taken).await, None);
    }
}
