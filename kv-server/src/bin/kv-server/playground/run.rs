//! Runs playground commands against the cluster, using an ordinary client.

use std::{
    cell::Cell,
    io::{self, IsTerminal},
    time::{Duration, Instant},
};

use kv_client::{Client, ClusterDetail, Error, ErrorKind, Outcome, admin::Standing, console::shown};
use kv_server::{Failure, Trouble, testing::TestCluster};

use super::{
    command::{Command, HELP},
    data::{SessionState, refuse},
    status,
};
use crate::output::{print_error, print_line};

/// How long the playground waits for a stalled membership change before it shows the prompt again. It must not wait
/// forever, because the change may need another command from the user to proceed.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// A playground session: the in-process cluster, a client connected to it, and the prompt's state.
pub(super) struct Session {
    pub(super) cluster: TestCluster,
    pub(super) client: Client,
    pub(super) open: SessionState,
}

impl Session {
    /// Starts a session by connecting a client to a cluster that is ready.
    pub(super) async fn begin(cluster: TestCluster) -> Result<Self, Failure> {
        let client = cluster.client().await.map_err(|error| Failure::new(Trouble::Internal, error.to_string()))?;
        Ok(Self { cluster, client, open: SessionState::default() })
    }

    /// Runs a line of input and returns its exit status, which is 0 on success. Returns `None` if the line quits the
    /// playground.
    pub(super) async fn run_line(&mut self, line: &str) -> Option<u8> {
        let status = match Command::parse(line) {
            Ok(Command::Quit) => return None,
            Ok(Command::Help) => self.run(Command::Help).await,
            _ if self.open.is_in_transaction() => status_of(self.open.add_to_transaction(&self.client, line).await),
            Ok(command) => self.run(command).await,
            Err(message) => refuse(message),
        };
        self.open.drain_events().await;
        Some(status)
    }

    async fn run(&mut self, command: Command) -> u8 {
        let began = Instant::now();
        let done = |what: String| {
            print_line(format_args!("{what}  {:.1} ms", began.elapsed().as_secs_f64() * 1_000.0));
            Ok(0)
        };
        let written =
            |receipt: kv_client::Receipt| done(format!("OK revision {}", receipt.revision.unwrap_or_default()));

        let result = match command {
            Command::Put(key, value, ttl) => {
                let put = self.client.put(key, value);
                let put = if let Some(ttl) = ttl { put.ttl(ttl) } else { put };
                put.await.and_then(written)
            }
            Command::PutKeepingTtl(key, value) => self.client.put(key, value).keep_ttl().await.and_then(written),
            Command::Data(command) => self.open.run(&self.client, *command).await,
            Command::Delete(key) => match self.client.delete(key).await {
                Ok(receipt) => match receipt.revision.unwrap_or_default().0 {
                    0 => done("OK it was absent".to_owned()),
                    revision => done(format!("OK revision {revision}")),
                },
                Err(error) => Err(error),
            },
            Command::Get(key) => match self.client.get(key).await {
                Ok(Some(entry)) => {
                    match io::stdout().is_terminal() {
                        true => print_line(shown(&entry.value)),
                        false => print_line(String::from_utf8_lossy(&entry.value)),
                    }
                    Ok(0)
                }
                Ok(None) => {
                    print_line("(absent)");
                    Ok(status::NOT_FOUND)
                }
                Err(error) => Err(error),
            },

            Command::Status => self.show_status().await,
            Command::Kill(node) => return report_result(self.cluster.kill(node), &format!("node {node} is killed")),
            Command::Restart(node) => return report_result(self.cluster.restart(node), &format!("node {node} starts")),
            Command::Partition(one, other) => {
                let what = format!("nodes {one:?} and {other:?} can't reach each other; \\heal restores the links");
                return report_result(self.cluster.partition(&one, &other), &what);
            }
            Command::Heal => {
                self.cluster.heal();
                print_line("all links are restored");
                Ok(0)
            }
            Command::Join => return self.join().await,
            Command::Drain(node) => return self.drain(node).await,
            Command::Remove(node) => return self.remove(node).await,

            Command::Help | Command::Quit => {
                print_line(HELP);
                Ok(0)
            }
        };
        status_of(result)
    }

    async fn join(&mut self) -> u8 {
        let news = ProgressTracker::new();
        match news.run_unless_stalled(self.cluster.join_with(|_| {}, |waits| news.report_progress(waits))).await {
            Some(Ok(node)) => {
                report_result(Ok(()), &format!("node {node} has joined; replicas will move to it gradually"))
            }
            Some(Err(failure)) => report_result(Err(failure), ""),
            None => self.report_stall("the new node did not become ready, and was stopped").await,
        }
    }

    async fn drain(&self, node: u64) -> u8 {
        let news = ProgressTracker::new();
        match news.run_unless_stalled(self.cluster.drain_with(node, |waits| news.report_progress(waits))).await {
            Some(drained) => {
                report_result(drained, &format!("node {node} has no replicas any more; it is still a member"))
            }
            None => self.report_stall(&format!("node {node} is not drained yet")).await,
        }
    }

    async fn remove(&mut self, node: u64) -> u8 {
        let news = ProgressTracker::new();
        match news.run_unless_stalled(self.cluster.remove_with(node, |waits| news.report_progress(waits))).await {
            Some(removed) => report_result(removed, &format!("node {node} is no longer a member")),
            None => self.report_stall(&format!("node {node} is not removed yet")).await,
        }
    }

    /// Prints why a membership change has stalled, and returns the exit status for a timeout.
    async fn report_stall(&self, what: &str) -> u8 {
        if let Ok(layout) = self.client.admin().layout().await {
            layout.sentences().into_iter().for_each(print_line);
        }
        print_error(format!("{what}; \\join, \\restart or \\heal may help, and `status` shows what is in progress"));
        status::TIMEOUT
    }

    async fn show_status(&self) -> Result<u8, Error> {
        let ClusterDetail { status: cluster, layout, .. } = self.client.detailed_status().await?;
        print_line(format_args!("cluster {}  map version {}", cluster.cluster, cluster.map_version));

        for node in &cluster.nodes {
            let leads =
                cluster.shards.iter().filter(|shard| shard.shard.0 != 0 && shard.leader == Some(node.node)).count();
            let state = match &node.report {
                Ok(report) if report.ready => "ready".to_owned(),
                Ok(_) => "not ready".to_owned(),
                Err(reason) => format!("no answer: {reason}"),
            };
            let member_state = layout.node(node.node).map(|node| node.standing).filter(|is| *is != Standing::Active);
            let member_state = member_state.map_or_default(|member_state| format!(", {}", member_state.name()));
            print_line(format_args!("  node {}  {}  leads {leads}  {state}{member_state}", node.node, node.address));
        }

        for shard in &cluster.shards {
            let nodes: Vec<_> = shard.replicas.iter().map(|replica| replica.node.to_string()).collect();
            let leader = shard.leader.map_or("none".to_owned(), |node| format!("node {node}"));
            let name = if shard.shard.0 == 0 { "meta shard".to_owned() } else { format!("shard {}", shard.shard) };
            let term = shard.term;
            let commit = shard.commit;
            print_line(format_args!(
                "  {name}  leader {leader}  term {term}  commit {commit}  on nodes {}",
                nodes.join(",")
            ));
        }

        layout.sentences().into_iter().for_each(print_line);
        Ok(0)
    }
}

/// Tracks when a membership change last reported progress, to detect stalls.
struct ProgressTracker(Cell<Instant>);

impl ProgressTracker {
    fn new() -> Self {
        Self(Cell::new(Instant::now()))
    }

    fn report_progress(&self, waits: &str) {
        self.0.set(Instant::now());
        print_line(waits);
    }

    /// Runs a membership change to completion. Returns `None` if it reports no progress for `STALL_TIMEOUT`.
    async fn run_unless_stalled<T>(&self, change: impl Future<Output = T>) -> Option<T> {
        let mut change = std::pin::pin!(change);
        loop {
            let left = STALL_TIMEOUT.checked_sub(self.0.get().elapsed())?;
            if let Ok(done) = tokio::time::timeout(left, &mut change).await {
                return Some(done);
            }
        }
    }
}

fn report_result(done: Result<(), Failure>, what: &str) -> u8 {
    match done {
        Ok(()) => {
            print_line(what);
            0
        }
        Err(failure) => {
            print_error(failure);
            status::FAILURE
        }
    }
}

/// Converts a command's result to its exit status, printing the error if there is one.
fn status_of(result: Result<u8, Error>) -> u8 {
    result.unwrap_or_else(|error| {
        print_error(&error);
        exit_status(&error)
    })
}

fn exit_status(error: &Error) -> u8 {
    match error.kind() {
        _ if error.outcome() == Outcome::Unknown => status::UNKNOWN,
        ErrorKind::Invalid => status::USAGE,
        ErrorKind::NotFound => status::NOT_FOUND,
        ErrorKind::Conflict | ErrorKind::HistoryLost => status::CONFLICT,
        ErrorKind::Timeout => status::TIMEOUT,
        ErrorKind::Unavailable | ErrorKind::Overloaded | ErrorKind::DiskFull | ErrorKind::Full => status::UNAVAILABLE,
        _ => status::FAILURE,
    }
}
