//! Saves the output of a user's command to a file, and also forwards it to this process's stdout and stderr.

use std::{
    fs::File,
    io::{self, PipeReader, Read, Seek, SeekFrom, Write},
    path::Path,
    process::Command,
    sync::mpsc::{self, Receiver},
    thread,
    time::Duration,
};

use tokio::net::unix::pipe;

/// Size of the read buffer, which equals the default capacity of a pipe. Draining a pipe in one read keeps lines from
/// concurrent copies of the command intact.
const BUFFER_BYTES: usize = 64 * 1024;
/// Maximum time to wait for a command's remaining output. A process that can't be killed, such as one under `sudo`,
/// keeps its pipes open.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of lines of a command's output to include in its failure message.
const TAIL_LINES_MAX: usize = 20;
/// Maximum number of bytes of a command's output to include in its failure message.
const TAIL_BYTES_MAX: u64 = 4 * 1024;

/// A handle to the thread that copies a command's output. Dropping it waits, up to a timeout, until all output is
/// copied.
pub(super) struct Capture {
    /// A channel that disconnects when the copying thread finishes.
    finished: Receiver<()>,
}

impl Capture {
    /// Redirects the stdout and stderr of `command`, and appends both to the file at `path`.
    pub(super) fn attach(command: &mut Command, path: &Path) -> io::Result<Self> {
        let file = File::options().create(true).append(true).open(path)?;
        let (running, finished) = mpsc::channel();
        let (stdout_reader, stdout_writer) = io::pipe()?;
        let (stderr_reader, stderr_writer) = io::pipe()?;
        command.stdout(stdout_writer).stderr(stderr_writer);

        // Writes to the terminal can block, so they must stay off the thread that injects faults.
        thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build();
            if let Err(error) = runtime.and_then(|runtime| runtime.block_on(tee(stdout_reader, stderr_reader, &file))) {
                eprintln!("chaos: the command's output can't be read: {error}");
            }
            drop(running);
        });
        Ok(Self { finished })
    }
}

impl Drop for Capture {
    fn drop(&mut self) {
        let _disconnected = self.finished.recv_timeout(DRAIN_TIMEOUT);
    }
}

/// Copies a command's stdout and stderr to `file` and to the terminal until both pipes close. If both have data, stdout
/// is copied first, so that a final error message stays last.
async fn tee(stdout: PipeReader, stderr: PipeReader, file: &File) -> io::Result<()> {
    let stdout = pipe::Receiver::from_owned_fd(stdout.into())?;
    let stderr = pipe::Receiver::from_owned_fd(stderr.into())?;
    let mut buffer = vec![0; BUFFER_BYTES];
    let mut is_stdout_open = true;
    let mut is_stderr_open = true;
    loop {
        tokio::select! {
            ready = stdout.readable(), if is_stdout_open => ready?,
            ready = stderr.readable(), if is_stderr_open => ready?,
            else => return Ok(()),
        }
        is_stdout_open = copy_available(&stdout, &mut buffer, file, &mut io::stdout())?;
        is_stderr_open = copy_available(&stderr, &mut buffer, file, &mut io::stderr())?;

        // Lets the runtime poll again, so that a flood on one pipe does not starve the other.
        tokio::task::yield_now().await;
    }
}

/// Copies the bytes that are waiting in a pipe, and returns whether the pipe is still open.
fn copy_available(
    pipe: &pipe::Receiver,
    buffer: &mut [u8],
    mut file: &File,
    terminal: &mut dyn Write,
) -> io::Result<bool> {
    let bytes = match pipe.try_read(buffer) {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(true),
        length => &buffer[..length?],
    };
    // Neither a full disk nor a closed terminal should fail the command.
    let _saved = file.write_all(bytes);
    let _shown = terminal.write_all(bytes).and_then(|()| terminal.flush());
    Ok(!bytes.is_empty())
}

/// Appends the path and the last lines of a command's output to its failure message, if there is any output.
pub(super) fn with_tail(mut message: String, path: &Path) -> String {
    let tail = read_tail(path).unwrap_or_default();
    let lines: Vec<_> = tail.trim_end().lines().collect();
    if !lines.is_empty() {
        message += &format!("\n  The output is in {}, and ends with:", path.display());
    }
    for line in &lines[lines.len().saturating_sub(TAIL_LINES_MAX)..] {
        message += &format!("\n  | {line}");
    }
    message
}

fn read_tail(path: &Path) -> io::Result<String> {
    let mut file = File::open(path)?;
    file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(TAIL_BYTES_MAX)))?;
    let mut bytes = Vec::new();
    file.take(TAIL_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy_owned(bytes))
}
