//! Non-blocking output for the process: its log, and the few other lines that it prints.
//!
//! Invariant: a slow, stalled or missing reader never delays or terminates a node. All output goes through this module,
//! because `println!` blocks if a pipe is full and panics if it is closed.
//!
//! Stdout and stderr each have a queue and a writer thread. Lines are dropped if the queue is full or a write fails.
//! Dropped lines are counted, and as soon as the log is writable again, it reports how many lines are missing at that
//! point.
//!
//! `tracing-appender` has a similar writer, but it limits lines instead of bytes, may drop a process's final message
//! like any other, doesn't count failed writes, and uses `println!` if its reader is stalled at exit.

use std::{
    backtrace::{Backtrace, BacktraceStatus},
    cell::RefCell,
    fmt::Display,
    fs::File,
    io::{self, ErrorKind, Write},
    os::fd::AsFd,
    panic,
    sync::{
        OnceLock,
        atomic::{AtomicU64, AtomicUsize, Ordering},
        mpsc::{self, Receiver, Sender},
    },
    thread,
    time::Duration,
};

use kv_common::{backoff, text::shown_lines};
use kv_server::Server;
use tokio::sync::oneshot;

use crate::tokens;

/// Maximum number of bytes queued for stdout or stderr. Log lines that don't fit are dropped.
const QUEUE_BYTES_MAX: usize = 1024 * 1024;
/// Extra space in the stdout and stderr queues, in bytes, that is reserved for output other than log lines. Most
/// importantly, it leaves space for the last message that the process prints before it exits.
const PRINTED_BYTES_MAX: usize = 64 * 1024;
/// Maximum time that the process waits on exit for its queued output to be written.
const EXIT_WAIT: Duration = Duration::from_secs(1);
/// Maximum backoff between attempts to write to a full non-blocking stream.
const BACKOFF_MAX: Duration = Duration::from_millis(250);

static STDOUT: OutputQueue = OutputQueue::new();
static STDERR: OutputQueue = OutputQueue::new();

thread_local! {
    /// A buffer that captures the "lines were dropped" warning while an output writer thread logs it. This lets the
    /// warning bypass the output queue, so that it appears exactly where the lines are missing.
    static OWN_LINES: RefCell<Option<Vec<u8>>> = const { RefCell::new(None) };

    /// Collects the lines that this thread prints inside [`captured`].
    static CAPTURED: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Starts the writer threads for stdout and stderr. Drop the returned guard at exit to wait briefly for the remaining
/// output to be written.
///
/// # Errors
/// Fails if a thread can't be spawned or a stream is unusable.
pub(crate) fn init() -> io::Result<FlushOnExit> {
    block_output_signals()?;
    let stdout = io::stdout().as_fd().try_clone_to_owned()?;
    let stderr = io::stderr().as_fd().try_clone_to_owned()?;
    for (queue, name, stream) in [(&STDOUT, "stdout", stdout), (&STDERR, "stderr", stderr)] {
        let mut writer = Writer { queue, name, stream: File::from(stream), is_torn: false, unreported_lost: 0 };
        let items = queue.open();
        thread::Builder::new()
            .name(name.to_owned())
            .spawn(move || items.into_iter().for_each(|item| writer.handle(item)))?;
    }
    panic::set_hook(Box::new(|panic| {
        let thread = thread::current();
        let backtrace = Backtrace::capture();
        let backtrace = match backtrace.status() {
            BacktraceStatus::Captured => format!("\n{backtrace}"),
            _ => String::new(),
        };
        print_error(format_args!("thread '{}' {panic}{backtrace}", thread.name().unwrap_or("without a name")));
    }));
    Ok(FlushOnExit)
}

/// Blocks the signals that writing output could raise to stop or kill the process. This applies to the current thread
/// and the threads that it spawns.
///
/// SIGTTOU is sent when a background process writes to a terminal with `stty tostop`, and SIGXFSZ when a file reaches
/// the `ulimit -f` limit. With these signals blocked, such writes succeed or fail like any other.
fn block_output_signals() -> io::Result<()> {
    #[cfg(unix)]
    {
        use nix::sys::signal::{SigSet, Signal};
        let signals: SigSet = [Signal::SIGTTOU, Signal::SIGXFSZ].into_iter().collect();
        signals.thread_block()?;
    }
    Ok(())
}

/// Queues a line for stdout, without blocking.
pub(crate) fn print_line(line: impl Display) {
    print(&STDOUT, format!("{line}\n").as_bytes());
}

/// Queues a line for stderr, outside the log. Tokens are redacted and terminal control characters are escaped.
pub(crate) fn print_error(line: impl Display) {
    print(&STDERR, &tokens::redact(shown_lines(&format!("{line}\n")).as_bytes()));
}

fn print(queue: &OutputQueue, line: &[u8]) {
    CAPTURED.with_borrow_mut(|captured| match captured {
        Some(text) => text.push_str(&String::from_utf8_lossy(line)),
        None => queue.push(line, PRINTED_BYTES_MAX),
    });
}

/// Runs a future on this thread, capturing the lines that it prints instead of writing them. Returns the future's
/// result and the captured text.
pub(crate) async fn captured<T>(future: impl Future<Output = T>) -> (T, String) {
    CAPTURED.set(Some(String::new()));
    let result = future.await;
    (result, CAPTURED.take().unwrap_or_default())
}

/// Waits until all output queued so far has been written or dropped.
pub(crate) async fn flushed() {
    for queue in [&STDOUT, &STDERR] {
        let (done, written) = oneshot::channel::<()>();
        queue.send(Item::Flush(Box::new(done)));
        let _dropped = written.await;
    }
}

/// A guard to hold for the life of the process. Dropping it waits briefly for queued output to be written.
pub(crate) struct FlushOnExit;

impl Drop for FlushOnExit {
    fn drop(&mut self) {
        let (done, written) = mpsc::channel::<()>();
        STDOUT.send(Item::Flush(Box::new(done.clone())));
        STDERR.send(Item::Flush(Box::new(done)));
        // The process is exiting, so it doesn't matter whether the wait timed out.
        let _dropped = written.recv_timeout(EXIT_WAIT);
    }
}

/// The `tracing` writer, which queues log lines for stderr. Each call to `write` must contain whole lines.
pub(crate) struct Log;

impl Write for Log {
    fn write(&mut self, lines: &[u8]) -> io::Result<usize> {
        let is_own = OWN_LINES.with_borrow_mut(|own| own.as_mut().map(|own| own.extend_from_slice(lines)).is_some());
        if !is_own {
            STDERR.push(&tokens::redact(lines), 0);
        }
        Ok(lines.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A bounded queue of lines waiting to be written to stdout or stderr.
struct OutputQueue {
    items: OnceLock<Sender<Item>>,
    /// Total size of the queued lines.
    bytes: AtomicUsize,
    /// Number of lines dropped since the last line was queued.
    lost: AtomicU64,
}

enum Item {
    /// A line, and the number of lines that were dropped immediately before it.
    Line { text: Vec<u8>, lost: u64 },
    /// The sending half of a channel. The writer drops it once it has written all earlier lines.
    Flush(Box<dyn Send>),
}

impl OutputQueue {
    const fn new() -> Self {
        Self { items: OnceLock::new(), bytes: AtomicUsize::new(0), lost: AtomicU64::new(0) }
    }

    fn open(&self) -> Receiver<Item> {
        let (sender, receiver) = mpsc::channel();
        self.items.set(sender).expect("a queue is opened once");
        receiver
    }

    fn send(&self, item: Item) {
        let _or_there_is_no_writer = self.items.get().map(|items| items.send(item));
    }

    /// Queues a line of output. If the queue is full, drops the line and counts it as lost. An empty queue accepts a
    /// line of any size.
    fn push(&self, text: &[u8], extra_capacity: usize) {
        let grown =
            |bytes| Some(bytes + text.len()).filter(|sum| bytes == 0 || *sum <= QUEUE_BYTES_MAX + extra_capacity);
        if self.bytes.try_update(Ordering::Relaxed, Ordering::Relaxed, grown).is_ok() {
            self.send(Item::Line { text: text.to_vec(), lost: self.lost.swap(0, Ordering::Relaxed) });
        } else {
            self.lost.fetch_add(1, Ordering::Relaxed);
            Server::log_lines_lost().fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Writes the lines of an output queue to its stream. Runs on a dedicated thread, which may block.
struct Writer<W> {
    queue: &'static OutputQueue,
    name: &'static str,
    stream: W,
    /// Whether a failed write left an incomplete line in the output.
    is_torn: bool,
    /// Number of dropped lines that haven't been reported in the log yet.
    unreported_lost: u64,
}

impl<W: Write> Writer<W> {
    fn handle(&mut self, item: Item) {
        match item {
            Item::Line { text, lost } => {
                let was_last = self.queue.bytes.fetch_sub(text.len(), Ordering::Relaxed) == text.len();
                self.write(&text, lost);
                // No later line may come, so report the lines that were dropped after this one now.
                if was_last && let lost @ 1.. = self.queue.lost.swap(0, Ordering::Relaxed) {
                    self.write(&[], lost);
                }
            }
            Item::Flush(done) => drop(done),
        }
    }

    fn write(&mut self, line: &[u8], lost_before: u64) {
        self.unreported_lost += lost_before;
        let mut text = if self.is_torn { b"\n".to_vec() } else { Vec::new() };
        if self.unreported_lost > 0 {
            text.extend(self.own_lines());
        }
        text.extend(line);
        match self.write_all(&text) {
            Ok(()) => {
                self.is_torn = false;
                self.unreported_lost = 0;
            }
            Err(flushed) => {
                self.is_torn |= flushed > 0;
                let lost = u64::from(!line.is_empty());
                self.unreported_lost += lost;
                Server::log_lines_lost().fetch_add(lost, Ordering::Relaxed);
            }
        }
    }

    /// Renders the log warning that says how many output lines were dropped since the last successful write.
    fn own_lines(&self) -> Vec<u8> {
        OWN_LINES.set(Some(Vec::new()));
        tracing::warn!(
            stream = self.name,
            lines = self.unreported_lost,
            "output lines were dropped here because nothing was reading them"
        );
        OWN_LINES.take().unwrap_or_default()
    }

    /// Writes all of `text`. On failure, returns the number of bytes that were written.
    fn write_all(&mut self, text: &[u8]) -> Result<(), usize> {
        let mut flushed = 0;
        let mut retries = 0;
        while flushed < text.len() {
            match self.stream.write(&text[flushed..]) {
                Ok(0) => return Err(flushed),
                Ok(bytes) => {
                    flushed += bytes;
                    retries = 0;
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                // Another process may have made the stream non-blocking.
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    thread::sleep(backoff(Duration::from_millis(1)..=BACKOFF_MAX, retries));
                    retries = retries.saturating_add(1);
                }
                Err(_) => return Err(flushed),
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A mock output stream that can accept, reject or truncate writes.
    #[derive(Default)]
    struct Stream {
        taken: Vec<u8>,
        /// Number of bytes that the stream accepts before writes fail. `None` means no limit.
        capacity: Option<usize>,
        would_block: usize,
    }

    impl Write for Stream {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            if self.would_block > 0 {
                self.would_block -= 1;
                return Err(ErrorKind::WouldBlock.into());
            }
            let count = bytes.len().min(self.capacity.unwrap_or(usize::MAX)).min(7);
            if count == 0 {
                return Err(ErrorKind::BrokenPipe.into());
            }
            self.taken.extend(&bytes[..count]);
            self.capacity = self.capacity.map(|remaining| remaining - count);
            Ok(count)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn writer() -> (Writer<Stream>, Receiver<Item>) {
        let queue = Box::leak(Box::new(OutputQueue::new()));
        let items = queue.open();
        (Writer { queue, name: "test", stream: Stream::default(), is_torn: false, unreported_lost: 0 }, items)
    }

    impl Writer<Stream> {
        fn print_line(&mut self, line: &str) {
            self.queue.push(line.as_bytes(), 0);
        }

        /// Writes all queued lines to the mock stream.
        fn catch_up(&mut self, items: &Receiver<Item>) {
            items.try_iter().for_each(|item| self.handle(item));
        }

        fn taken(&mut self) -> String {
            String::from_utf8(std::mem::take(&mut self.stream.taken)).unwrap()
        }
    }

    /// Runs a test with a JSON log subscriber like the one that the real process uses.
    fn logged(test: impl FnOnce()) {
        let log = tracing_subscriber::fmt().json().flatten_event(true).with_writer(|| Log).finish();
        tracing::subscriber::with_default(log, test);
    }

    #[test]
    fn a_full_queue_drops_lines_and_logs_where_they_were_dropped() {
        logged(|| {
            let (mut writer, items) = writer();
            let line = format!("{}\n", "x".repeat(QUEUE_BYTES_MAX / 4 - 1));
            (0..7).for_each(|_| writer.print_line(&line));
            writer.queue.push(b"the last sentence\n", PRINTED_BYTES_MAX);
            writer.catch_up(&items);
            let taken = writer.taken();
            let lines: Vec<_> = taken.lines().collect();
            assert_eq!(lines.len(), 4 + 1 + 1);
            assert!(lines[4].contains("\"lines\":3"), "{}", lines[4]);
            assert!(lines[4].starts_with("{\"timestamp\""), "{}", lines[4]);
            assert_eq!(lines[5], "the last sentence");
            // A line larger than the limit is accepted if the queue is empty.
            writer.print_line(&"y".repeat(2 * QUEUE_BYTES_MAX));
            writer.print_line("z");
            writer.catch_up(&items);
            let taken = writer.taken();
            assert!(taken.starts_with("yy"));
            assert!(taken.contains("\"lines\":1"));
            assert!(!taken.contains('z'));
            assert_eq!(writer.queue.bytes.load(Ordering::Relaxed), 0);
        });
    }

    #[test]
    fn lines_that_fail_to_be_written_are_counted_and_reported_later() {
        logged(|| {
            let before = Server::log_lines_lost().load(Ordering::Relaxed);
            let (mut writer, items) = writer();
            writer.stream.capacity = Some(3);
            (0..4).for_each(|number| writer.print_line(&format!("line {number}\n")));
            writer.catch_up(&items);
            assert!(Server::log_lines_lost().load(Ordering::Relaxed) >= before + 4);
            writer.stream.capacity = None;
            writer.stream.would_block = 2;
            writer.print_line("line 4\n");
            writer.print_line("line 5\n");
            writer.catch_up(&items);
            let taken = writer.taken();
            let lines: Vec<_> = taken.lines().collect();
            assert_eq!((lines[0], lines[2], lines[3]), ("lin", "line 4", "line 5"), "a torn line stands alone");
            assert!(lines[1].contains("\"lines\":4"), "{taken}");
        });
    }
}
