//! The attacked cluster: three server processes on loopback. Each is killed and awaited only by the handle of the child
//! that was started.
//!
//! Their output goes to files beside their data, which help to explain a failure.

use std::{
    cell::RefCell,
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use kv_client::{Client, ClusterStatus};
use kv_tests::harness::{free_ports, last_lines};
use tempfile::TempDir;
use tokio::time::sleep;

/// Number of nodes.
pub(crate) const NODES: usize = 3;
/// Time for the cluster to become whole. The run fails after it.
const WHOLE_WAIT: Duration = Duration::from_secs(60);
/// Pause between two checks of a process or a cluster.
const PAUSE: Duration = Duration::from_millis(20);
/// How often the cluster is started if another process takes one of its ports.
const START_ATTEMPTS: u32 = 20;
/// The exit code of a node that could not listen on an address.
const EXIT_ADDRESS: i32 = 5;
/// Number of lines of a node's output that are shown if it ended by itself.
const SHOWN_LINES: usize = 5;

/// The program and the files of a run.
#[derive(Debug)]
pub(crate) struct Layout {
    server: PathBuf,
    data: PathBuf,
    temporary: RefCell<Option<TempDir>>,
    shards: u32,
}

impl Layout {
    /// A directory for the run.
    pub(crate) fn new(server: PathBuf, shards: u32) -> Result<Self, String> {
        let temporary = tempfile::Builder::new().prefix("kv-attack-").tempdir();
        let temporary = temporary.map_err(|error| format!("a temporary directory can't be made: {error}"))?;
        let data = temporary.path().to_owned();
        Ok(Self { server, data, temporary: RefCell::new(Some(temporary)), shards })
    }

    /// The program, the number of shards and the directory, for people.
    pub(crate) fn describe(&self) -> String {
        format!("{} with {} shards in {}", self.server.display(), self.shards, self.data.display())
    }

    /// The directory of the run.
    pub(crate) fn directory(&self) -> &Path {
        &self.data
    }

    /// Keeps the directory, and returns its path.
    pub(crate) fn keep(&self) -> PathBuf {
        match self.temporary.take() {
            Some(temporary) => temporary.keep(),
            None => self.data.clone(),
        }
    }
}

/// A cluster of processes. Dropping it kills them.
#[derive(Debug)]
pub(crate) struct Cluster<'a> {
    layout: &'a Layout,
    nodes: Vec<Node>,
    flags: Vec<String>,
}

#[derive(Debug)]
struct Node {
    peer_port: u16,
    client_port: u16,
    http_port: u16,
    child: Option<Child>,
}

impl Drop for Node {
    fn drop(&mut self) {
        end(&mut self.child);
    }
}

/// Kills a child with SIGKILL and waits for its end.
fn end(child: &mut Option<Child>) {
    if let Some(mut child) = child.take() {
        // The process has ended once `wait` returns, whether it was killed or ended by itself.
        let _ended = child.kill();
        let _status = child.wait();
    }
}

impl<'a> Cluster<'a> {
    /// Starts the nodes, with further flags, and waits until they serve.
    pub(crate) async fn start(layout: &'a Layout, flags: &[&str]) -> Result<Self, String> {
        for _ in 0..START_ATTEMPTS {
            let ports = free_ports::<{ 3 * NODES }>()?;
            let nodes = ports.chunks(3).map(|ports| Node {
                peer_port: ports[0],
                client_port: ports[1],
                http_port: ports[2],
                child: None,
            });
            let flags = flags.iter().map(|flag| (*flag).to_owned()).collect();
            let mut cluster = Self { layout, nodes: nodes.collect(), flags };
            for node in 1..=NODES {
                cluster.spawn(node)?;
            }
            match cluster.wait_whole().await {
                Ok(()) => return Ok(cluster),
                Err(_) if cluster.lost_a_port() => {
                    // No client has used the cluster yet, so the next attempt begins with empty directories.
                    for node in 1..=NODES {
                        end(&mut cluster.nodes[node - 1].child);
                        fs::remove_dir_all(cluster.data(node)).map_err(|error| error.to_string())?;
                    }
                }
                Err(error) => return Err(error),
            }
        }
        Err("no ports could be had".to_owned())
    }

    fn lost_a_port(&mut self) -> bool {
        self.nodes.iter_mut().any(|node| {
            let ended = node.child.as_mut().and_then(|child| child.try_wait().ok().flatten());
            ended.is_some_and(|status| status.code() == Some(EXIT_ADDRESS))
        })
    }

    /// A node's data directory.
    fn data(&self, node: usize) -> PathBuf {
        self.layout.data.join(node.to_string())
    }

    /// A node's address for clients.
    pub(crate) fn client_address(&self, node: usize) -> String {
        format!("127.0.0.1:{}", self.nodes[node - 1].client_port)
    }

    /// A node's address for peers.
    pub(crate) fn peer_address(&self, node: usize) -> String {
        format!("127.0.0.1:{}", self.nodes[node - 1].peer_port)
    }

    /// A node's address for HTTP.
    pub(crate) fn http_address(&self, node: usize) -> String {
        format!("127.0.0.1:{}", self.nodes[node - 1].http_port)
    }

    /// The process of a node that runs.
    pub(crate) fn process(&self, node: usize) -> Option<u32> {
        self.nodes[node - 1].child.as_ref().map(Child::id)
    }

    /// A client that knows all nodes.
    pub(crate) async fn client(&self, deadline: Duration) -> Result<Client, String> {
        let addresses = (1..=NODES).map(|node| self.client_address(node));
        let client = Client::builder().endpoints(addresses).deadline(deadline).connect().await;
        client.map_err(|error| format!("no client could be made: {error}"))
    }

    /// Starts a node that does not run.
    fn spawn(&mut self, node: usize) -> Result<(), String> {
        let members: Vec<_> =
            (1..=NODES).map(|id| format!("{id}=127.0.0.1:{}", self.nodes[id - 1].peer_port)).collect();
        let output = |suffix: &str| {
            let path = self.log_file(node, suffix);
            let file = File::options().create(true).append(true).open(&path);
            file.map(Stdio::from).map_err(|error| format!("{} can't be opened: {error}", path.display()))
        };
        let mut command = Command::new(&self.layout.server);
        command
            .args(["serve", "--node", &node.to_string()])
            .args(["--cluster", &members.join(",")])
            .args(["--client", &self.client_address(node)])
            .args(["--http", &self.http_address(node)])
            .args(["--shards", &self.layout.shards.to_string()])
            .arg("--data")
            .arg(self.data(node))
            .args(&self.flags)
            .stdin(Stdio::null())
            .stdout(output("out")?)
            .stderr(output("err")?);
        let child =
            command.spawn().map_err(|error| format!("{} can't be run: {error}", self.layout.server.display()))?;
        self.nodes[node - 1].child = Some(child);
        Ok(())
    }

    /// Returns an error if a node has ended by itself. A node that lost its port is started again.
    pub(crate) fn check_running(&mut self) -> Result<(), String> {
        for node in 1..=NODES {
            let Some(child) = self.nodes[node - 1].child.as_mut() else { continue };
            match child.try_wait().map_err(|error| error.to_string())? {
                None => {}
                Some(status) if status.code() == Some(EXIT_ADDRESS) => self.spawn(node)?,
                Some(status) => {
                    return Err(format!(
                        "node {node} ended by itself with {status}: {}",
                        last_lines(&self.log_file(node, "err"), SHOWN_LINES)
                    ));
                }
            }
        }
        Ok(())
    }

    /// Waits until every node that was started is ready and every shard has a leader.
    async fn wait_whole(&mut self) -> Result<(), String> {
        let began = Instant::now();
        let mut last = "nobody answered".to_owned();
        while began.elapsed() < WHOLE_WAIT {
            self.check_running()?;
            let running: Vec<_> = (1..=NODES).filter(|node| self.nodes[node - 1].child.is_some()).collect();
            let addresses = running.iter().map(|node| self.client_address(*node));
            let connected = Client::builder().endpoints(addresses).deadline(Duration::from_secs(1)).connect().await;
            match connected {
                Err(error) => last = error.to_string(),
                Ok(client) => {
                    let status = client.status().await.map_err(|error| error.to_string())?;
                    match what_is_missing(&status, running.len()) {
                        None => return Ok(()),
                        Some(missing) => last = missing,
                    }
                }
            }
            sleep(PAUSE).await;
        }
        Err(format!("the cluster is not whole after {} s: {last}", WHOLE_WAIT.as_secs()))
    }

    fn log_file(&self, node: usize, suffix: &str) -> PathBuf {
        self.layout.data.join(format!("{node}.{suffix}"))
    }
}

fn what_is_missing(status: &ClusterStatus, running: usize) -> Option<String> {
    let ready = status.nodes.iter().filter(|node| node.report.as_ref().is_ok_and(|report| report.ready)).count();
    if ready < running {
        return Some(format!("{ready} of {running} nodes are ready"));
    }
    let without = status.shards.iter().find(|shard| shard.leader.is_none());
    without.map(|shard| format!("shard {} has no leader", shard.shard))
}
