//! Manages a cluster of server processes: each node's addresses, files, command line and process.
//!
//! [`LocalCluster::start`] bootstraps a cluster on loopback. A caller that sets up its own network or disks instead
//! adds each node to a [new](LocalCluster::new) cluster, and supplies the command that runs the server.

use std::{
    fs,
    net::SocketAddr,
    os::unix::process::ExitStatusExt,
    path::{Path, PathBuf},
    process::{Command, ExitStatus, Stdio},
    time::Duration,
};

use kv_client::{Client, ClientBuilder, ClusterStatus};
use rustix::process::Signal;

use super::{Process, age, free_ports, last_lines, process::open_log, until};

/// Maximum time for a new cluster to become healthy.
const HEALTHY_TIMEOUT: Duration = Duration::from_mins(1);
/// Maximum number of attempts to start a cluster. A start is retried if another process takes one of its ports.
const START_ATTEMPTS: u32 = 20;
/// Exit code of a node that couldn't bind one of its addresses.
const EXIT_ADDRESS: i32 = 5;
/// Number of lines from the end of a node's log to show when it exits unexpectedly.
const SHOWN_LINES: usize = 5;

/// The socket addresses that a node listens on.
#[derive(Clone, Copy, Debug)]
pub struct Addresses {
    /// The address for client connections.
    pub client: SocketAddr,
    /// The address for connections from other nodes.
    pub peer: SocketAddr,
    /// The address of the node's HTTP server.
    pub http: SocketAddr,
}

impl Addresses {
    /// Picks three loopback addresses whose ports are currently free.
    ///
    /// # Errors
    /// Fails if there aren't enough free ports.
    pub fn free() -> Result<Self, String> {
        let [client, peer, http] = free_ports()?.map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        Ok(Self { client, peer, http })
    }
}

/// A cluster of `kv-server` processes on this machine, with nodes numbered from 1. Node N stores its data in
/// `data/N/kv` and logs to `node-N.log`. Dropping the cluster kills all nodes.
#[derive(Debug)]
pub struct LocalCluster {
    directory: PathBuf,
    /// Extra flags passed to `kv-server serve` on every node.
    flags: Vec<String>,
    nodes: Vec<Node>,
    builder: ClientBuilder,
}

#[derive(Debug)]
struct Node {
    addresses: Addresses,
    /// The flags that make the node bootstrap the cluster or join it.
    entry_flags: Vec<String>,
    process: Option<Process>,
    is_stopped: bool,
}

impl LocalCluster {
    /// Creates a cluster with no nodes, which keeps its files in `directory`. Every node will get `flags` as extra
    /// arguments to `serve`.
    #[must_use]
    pub fn new(directory: &Path, flags: &[&str]) -> Self {
        Self { directory: directory.to_owned(), flags: owned(flags), nodes: Vec::new(), builder: Client::builder() }
    }

    /// Sets the builder used to create the cluster's clients, for example to supply TLS certificates.
    #[must_use]
    pub fn with_builder(self, builder: ClientBuilder) -> Self {
        Self { builder, ..self }
    }

    /// Bootstraps a cluster of `nodes` nodes on loopback, and waits until it is healthy.
    ///
    /// # Errors
    /// Fails if a node can't be started or exits, or if the cluster doesn't become healthy in time.
    pub async fn start(server: &Path, directory: &Path, nodes: usize, flags: &[&str]) -> Result<Self, String> {
        for _ in 0..START_ATTEMPTS {
            let mut cluster = Self::new(directory, flags);
            for _ in 0..nodes {
                cluster.add(Addresses::free()?)?;
            }

            let peers: Vec<_> = cluster.nodes.iter().map(|node| node.addresses.peer).collect();
            for node in 1..=nodes {
                cluster.make_initial_member(node, &peers, &[]);
                cluster.spawn_with(node, Command::new(server))?;
            }

            let Err(error) = cluster.init().await else { return Ok(cluster) };
            let mut exits = (1..=nodes).filter_map(|node| cluster.take_exit_status(node));
            if !exits.any(|status| status.code() == Some(EXIT_ADDRESS)) {
                return Err(error);
            }

            // The nodes persisted each other's addresses, so the next attempt needs empty data directories.
            drop(cluster);
            let data = directory.join("data");
            fs::remove_dir_all(&data).map_err(|error| format!("{}: {error}", data.display()))?;
        }
        Err("other processes repeatedly took the cluster's ports".to_owned())
    }

    /// Adds a node without starting it, and returns its number.
    ///
    /// # Errors
    /// Fails if the node's [volume](Self::volume) directory can't be created.
    pub fn add(&mut self, addresses: Addresses) -> Result<usize, String> {
        let node = self.nodes.len() + 1;
        let volume = self.volume(node);
        fs::create_dir_all(&volume).map_err(|error| format!("{}: {error}", volume.display()))?;
        self.nodes.push(Node { addresses, entry_flags: Vec::new(), process: None, is_stopped: false });
        Ok(node)
    }

    /// Configures `node` to start as an initial member of the cluster, with its number as its id and with the extra
    /// `flags`. `peers` lists the peer addresses of all initial members, in order of their numbers.
    pub fn make_initial_member(&mut self, node: usize, peers: &[SocketAddr], flags: &[&str]) {
        let members: Vec<_> = (1..).zip(peers).map(|(id, peer)| format!("{id}={peer}")).collect();
        let entry = ["--node", &node.to_string(), "--cluster", &members.join(",")];
        self.nodes[node - 1].entry_flags = owned(&[&entry, flags].concat());
    }

    /// Configures `node` to join the cluster through the `contacts` nodes the next time it starts.
    pub fn make_joiner(&mut self, node: usize, contacts: &[usize]) {
        let peer = |node| self.addresses(node).peer.to_string();
        let contacts: Vec<_> = contacts.iter().copied().map(peer).collect();
        self.nodes[node - 1].entry_flags = owned(&["--join", &contacts.join(","), "--peer", &peer(node)]);
    }

    /// Starts a node that isn't running, and returns its process id. `server` is the command that runs the server
    /// binary. This method appends `serve` and its arguments.
    ///
    /// # Errors
    /// Fails if the log file can't be opened or the command can't be spawned.
    pub fn spawn_with(&mut self, node: usize, mut server: Command) -> Result<u32, String> {
        let Addresses { client, peer, http } = self.addresses(node);
        server
            .arg("serve")
            .args(&self.nodes[node - 1].entry_flags)
            .args(["--peer-listen", &peer.to_string(), "--client", &client.to_string(), "--http", &http.to_string()])
            .arg("--data")
            .arg(self.data(node))
            .args(&self.flags)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(open_log(&self.log_file(node))?);

        let process = Process::spawn(&mut server)?;
        let node = &mut self.nodes[node - 1];
        node.is_stopped = false;
        Ok(node.process.insert(process).id())
    }

    /// Creates the cluster from its started initial members, as `kv init` does, and waits until it is healthy.
    ///
    /// # Errors
    /// Fails if a node exits, or on timeout.
    pub async fn init(&mut self) -> Result<(), String> {
        let builder = self.builder.clone().endpoints(self.endpoints()).deadline(Duration::from_secs(3));
        let create = async || match self.check_running() {
            Ok(()) => builder.init().await.map(Ok).map_err(|error| error.to_string()),
            Err(ended) => Ok(Err(ended)),
        };
        until(HEALTHY_TIMEOUT, create).await.map_err(|reason| format!("the cluster was not created: {reason}"))??;
        self.wait_healthy().await
    }

    /// Waits until all started nodes are ready and every shard has a leader.
    ///
    /// # Errors
    /// Fails if a node exits, or on timeout.
    pub async fn wait_healthy(&mut self) -> Result<(), String> {
        let running = self.nodes.iter().filter(|node| node.process.is_some()).count();
        let check = async || {
            // Fail immediately if a node has exited.
            if let Err(ended) = self.check_running() {
                return Ok(Err(ended));
            }
            // On a busy machine, a TLS handshake can take more than a second.
            let status = self.client(Duration::from_secs(3)).await?.status().await;
            unhealthy_reason(&status.map_err(|error| error.to_string())?, running).map_or(Ok(Ok(())), Err)
        };
        let whole = until(HEALTHY_TIMEOUT, check).await;
        whole
            .map_err(|missing| format!("the cluster is not healthy after {} s: {missing}", HEALTHY_TIMEOUT.as_secs()))?
    }

    /// [Ages](age) the cluster, whose running nodes must have [`AGING_FLAGS`](super::AGING_FLAGS) and no TLS.
    ///
    /// # Errors
    /// Fails if the cluster can't be aged.
    pub async fn age(&self) -> Result<(), String> {
        let running = (1..=self.nodes.len()).filter(|node| self.is_running(*node));
        let addresses: Vec<_> = running.map(|node| self.addresses(node).http).collect();
        age(&self.client(HEALTHY_TIMEOUT).await?, &addresses, None).await
    }

    /// Connects a client that has all nodes as its endpoints, and uses `deadline` for its calls.
    ///
    /// # Errors
    /// Fails if no node responds.
    pub async fn client(&self, deadline: Duration) -> Result<Client, String> {
        let client = self.builder.clone().endpoints(self.endpoints()).deadline(deadline).connect().await;
        client.map_err(|error| format!("no client could be created: {error}"))
    }

    /// Returns the client addresses of all nodes.
    #[must_use]
    pub fn endpoints(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.addresses.client.to_string()).collect()
    }

    /// Returns the addresses that `node` listens on.
    #[must_use]
    pub fn addresses(&self, node: usize) -> Addresses {
        self.nodes[node - 1].addresses
    }

    /// Returns the directory that contains a node's data directory. A dedicated disk for the node can be mounted there.
    #[must_use]
    pub fn volume(&self, node: usize) -> PathBuf {
        self.directory.join("data").join(node.to_string())
    }

    /// Returns a node's data directory. This is a subdirectory of the node's volume, whose root may also contain
    /// `lost+found`.
    #[must_use]
    pub fn data(&self, node: usize) -> PathBuf {
        self.volume(node).join("kv")
    }

    /// Returns the path of the file that receives a node's log output.
    #[must_use]
    pub fn log_file(&self, node: usize) -> PathBuf {
        self.directory.join(format!("node-{node}.log"))
    }

    /// Returns a node's process id, or `None` if the node was never started, was killed, or its [exit status was
    /// taken](Self::take_exit_status).
    #[must_use]
    pub fn process(&self, node: usize) -> Option<u32> {
        self.nodes[node - 1].process.as_ref().map(Process::id)
    }

    /// Consumes the cluster without killing its nodes, and returns their processes in node order.
    #[must_use]
    pub fn into_processes(self) -> Vec<Process> {
        self.nodes.into_iter().filter_map(|node| node.process).collect()
    }

    /// Returns whether a node has a process that isn't paused.
    #[must_use]
    pub fn is_running(&self, node: usize) -> bool {
        self.process(node).is_some() && !self.nodes[node - 1].is_stopped
    }

    /// Checks that no node has exited unexpectedly.
    ///
    /// # Errors
    /// Fails if a node has exited. The message names the node and includes the end of its log.
    pub fn check_running(&mut self) -> Result<(), String> {
        let ended =
            (1..).zip(&mut self.nodes).find_map(|(node, own)| Some((node, own.process.as_mut()?.exit_status()?)));
        let Some((node, status)) = ended else { return Ok(()) };
        Err(format!("node {node} ended by itself with {status}: {}", last_lines(&self.log_file(node), SHOWN_LINES)))
    }

    /// Returns a node's exit status if its process has exited. The process handle is then removed, so each exit is only
    /// reported once.
    pub fn take_exit_status(&mut self, node: usize) -> Option<ExitStatus> {
        let status = self.nodes[node - 1].process.as_mut()?.exit_status()?;
        self.nodes[node - 1].process = None;
        Some(status)
    }

    /// Sends SIGKILL to all of `nodes`, then waits for them to exit. Returns the nodes that had already exited on their
    /// own, each with its exit status.
    pub fn kill(&mut self, nodes: &[usize]) -> Vec<(usize, ExitStatus)> {
        for node in nodes {
            self.signal(*node, Signal::KILL);
        }
        let ended = nodes.iter().filter_map(|node| {
            let status = self.nodes[node - 1].process.take()?.wait()?;
            (status.signal() != Some(Signal::KILL.as_raw())).then_some((*node, status))
        });
        ended.collect()
    }

    /// Sends SIGTERM to a node to shut it down gracefully, as an operator would.
    pub fn terminate(&mut self, node: usize) {
        self.signal(node, Signal::TERM);
    }

    /// Pauses a node with SIGSTOP, until [`Self::resume`] is called.
    pub fn stop(&mut self, node: usize) {
        self.signal(node, Signal::STOP);
        self.nodes[node - 1].is_stopped = true;
    }

    /// Resumes a paused node with SIGCONT.
    pub fn resume(&mut self, node: usize) {
        self.signal(node, Signal::CONT);
        self.nodes[node - 1].is_stopped = false;
    }

    fn signal(&mut self, node: usize, signal: Signal) {
        if let Some(process) = &mut self.nodes[node - 1].process {
            process.signal(signal);
        }
    }
}

fn owned(words: &[&str]) -> Vec<String> {
    words.iter().map(|word| (*word).to_owned()).collect()
}

/// Returns the reason a cluster is unhealthy: fewer than `running` nodes are ready, or a shard has no leader. Returns
/// `None` if it is healthy.
#[must_use]
pub fn unhealthy_reason(status: &ClusterStatus, running: usize) -> Option<String> {
    let ready = status.nodes.iter().filter(|node| node.report.as_ref().is_ok_and(|report| report.ready)).count();
    if ready < running {
        return Some(format!("{ready} of {running} nodes are ready"));
    }
    let without = status.shards.iter().find(|shard| shard.leader.is_none());
    without.map(|shard| format!("shard {} has no leader", shard.shard))
}
