//! Runs the `kv` CLI against real nodes to test ranges, expiry, counters, transactions, watches, locks, backups and
//! settings.
//!
//! No test sleeps for a fixed time. Each waits for an output line or a condition, with a timeout that only a broken
//! build should hit.

mod added_prefix;
mod arguments;
mod backups;
mod blobs;
mod bulk;
mod etcd;
mod files;
mod keys;
mod leaders;
mod operating;
mod published_lines;
mod running;
mod snapshots;
mod tickets;
mod topics;
mod values;

use std::{
    ffi::OsStr,
    io::{BufRead, BufReader, Write},
    os::unix::ffi::OsStrExt,
    process::{Child, Command, Stdio},
    sync::mpsc,
    thread,
    time::{Duration, Instant},
};

use kv_server::testing::TestCluster;
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

const TIMEOUT: Duration = Duration::from_mins(1);

/// A test cluster to run `kv` commands against. By default, it has one node and three shards.
struct Cluster {
    nodes: TestCluster,
    /// Additional environment variables to pass to `kv`.
    variables: Vec<(&'static str, String)>,
    runtime: tokio::runtime::Runtime,
}

/// The exit code and captured output of a finished `kv` process.
#[derive(Debug)]
struct CommandOutput {
    code: i32,
    bytes: Vec<u8>,
    out: String,
    err: String,
}

/// A running `kv` process. It is killed on drop, for example when the test fails.
struct Running {
    child: Child,
    lines: mpsc::Receiver<String>,
}

impl Cluster {
    fn start() -> Self {
        Self::of(TestCluster::start_with(1, None, |config| config.shards = 3))
    }

    /// Starts a cluster with a custom configuration by running the `starting` future to completion.
    fn of(starting: impl Future<Output = Result<TestCluster, kv_server::Failure>>) -> Self {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let nodes = runtime.block_on(starting).unwrap();
        Self { nodes, variables: Vec::new(), runtime }
    }

    /// Builds a `kv` command for this cluster with the given arguments, and with stdin, stdout and stderr piped.
    fn command(&self, arguments: &[&[u8]]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_kv"));
        command.env_clear().env("PATH", std::env::var_os("PATH").unwrap()).env("TZ", "UTC");
        command.env("KV_ENDPOINTS", self.nodes.url()).env("KV_TIMEOUT", "60s").envs(self.variables.clone());
        command.args(arguments.iter().map(|argument| OsStr::from_bytes(argument)));
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    fn run(&self, arguments: &[&[u8]], input: &[u8]) -> CommandOutput {
        let mut child = self.command(arguments).spawn().unwrap();
        // The process may have exited without reading its stdin.
        let _unread = child.stdin.take().unwrap().write_all(input);
        let output = child.wait_with_output().unwrap();
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        CommandOutput {
            code: output.status.code().unwrap(),
            out: text(&output.stdout),
            err: text(&output.stderr),
            bytes: output.stdout,
        }
    }

    /// Runs `kv` with the arguments in `line`, which is split on spaces without any quoting.
    fn kv(&self, line: &str) -> CommandOutput {
        self.run(&words(line), b"")
    }

    /// Runs `kv` with the arguments in `line`, asserts that it succeeds, and returns its stdout.
    #[track_caller]
    fn ok(&self, line: &str) -> String {
        self.kv(line).ok()
    }

    /// Deletes all keys with `prefix` through the library, which, unlike `kv del`, allows parts of topics and blobs.
    fn delete_unchecked(&self, prefix: &str) {
        self.runtime
            .block_on(async { self.nodes.client().await?.with_record_access().delete_prefix(prefix).await })
            .unwrap();
    }

    /// Spawns `kv` in the background with the arguments in `line`. If given, the shell script `script` is appended as a
    /// single final argument.
    fn spawn(&self, line: &str, script: Option<&str>) -> Running {
        let mut child = self.command(&words(line)).args(script).spawn().unwrap();
        let out = BufReader::new(child.stdout.take().unwrap());
        let (sender, lines) = mpsc::channel();
        thread::spawn(move || out.lines().map_while(Result::ok).try_for_each(|line| sender.send(line)));
        Running { child, lines }
    }
}

impl CommandOutput {
    #[track_caller]
    fn ok(self) -> String {
        assert_eq!(self.code, 0, "{self:?}");
        self.out
    }

    #[track_caller]
    fn fails(&self, code: i32, cause: &str) {
        assert_eq!(self.code, code, "not {code} with {cause:?}: {self:?}");
        assert!(self.err.contains(cause), "not {code} with {cause:?}: {self:?}");
    }
}

impl Running {
    #[track_caller]
    fn line(&self) -> String {
        self.lines.recv_timeout(TIMEOUT).unwrap()
    }

    fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.child.id().try_into().unwrap()), signal).unwrap();
    }

    /// Waits until every process that shares the command's stdout has exited, then returns the exit code and stderr.
    #[track_caller]
    fn wait_for_exit(mut self) -> (i32, String) {
        loop {
            match self.lines.recv_timeout(TIMEOUT) {
                Ok(_) => {}
                Err(mpsc::RecvTimeoutError::Disconnected) => break,
                Err(mpsc::RecvTimeoutError::Timeout) => panic!("a process is left"),
            }
        }
        let err = std::io::read_to_string(self.child.stderr.take().unwrap()).unwrap();
        (self.child.wait().unwrap().code().unwrap(), err)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ended = self.child.kill().and_then(|()| self.child.wait());
    }
}

fn words(line: &str) -> Vec<&[u8]> {
    line.split(' ').map(str::as_bytes).collect()
}

fn json(line: &str) -> serde_json::Value {
    serde_json::from_str(line).unwrap()
}

#[track_caller]
fn block_until(mut holds: impl FnMut() -> bool) {
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed() < TIMEOUT, "it never came to be");
        thread::sleep(Duration::from_millis(20));
    }
}
