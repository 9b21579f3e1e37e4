//! A cluster of server processes: where each node listens, its files, its command line and its process.
//!
//! [`LocalCluster::start`] founds one on loopback. A caller with a network or disks of its own adds each node to a
//! [new](LocalCluster::new) cluster, and gives the command that runs the server there.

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

use super::{Process, free_ports, last_lines, process::open_log, until};

/// Time for a new cluster to become whole.
const HEALTHY_TIMEOUT: Duration = Duration::from_secs(60);
/// How often the cluster is started if another process takes one of its ports.
const START_ATTEMPTS: u32 = 20;
/// The exit code of a node that could not listen on an address.
const EXIT_ADDRESS: i32 = 5;
/// Number of lines of a node's output that are shown if it ended by itself.
const SHOWN_LINES: usize = 5;

/// Where a node listens.
#[derive(Clone, Copy, Debug)]
pub struct Addresses {
    /// For clients.
    pub client: SocketAddr,
    /// For other nodes.
    pub peer: SocketAddr,
    /// For HTTP.
    pub http: SocketAddr,
}

impl Addresses {
    /// Addresses on loopback that are free now.
    ///
    /// # Errors
    /// If too few ports are free.
    pub fn free() -> Result<Self, String> {
        let [client, peer, http] = free_ports()?.map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        Ok(Self { client, peer, http })
    }
}

/// Nodes with the numbers from 1. Node N has its data in `data/N/kv` and its log in `node-N.log`. Dropping the cluster
/// kills them.
#[derive(Debug)]
pub struct LocalCluster {
    directory: PathBuf,
    /// Further flags of `serve`, for all nodes.
    flags: Vec<String>,
    nodes: Vec<Node>,
    builder: ClientBuilder,
}

#[derive(Debug)]
struct Node {
    addresses: Addresses,
    /// The flags by which it founds or joins the cluster.
    entry_flags: Vec<String>,
    process: Option<Process>,
    is_stopped: bool,
}

impl LocalCluster {
    /// A cluster without nodes, with its files in `directory`. Each node will get these further flags of `serve`.
    #[must_use]
    pub fn new(directory: &Path, flags: &[&str]) -> Self {
        Self { directory: directory.to_owned(), flags: owned(flags), nodes: Vec::new(), builder: Client::builder() }
    }

    /// Makes its clients with this builder, which may bring certificates.
    #[must_use]
    pub fn with_builder(self, builder: ClientBuilder) -> Self {
        Self { builder, ..self }
    }

    /// Starts `nodes` founders on loopback, and waits until the cluster is whole.
    ///
    /// # Errors
    /// If a node can't be run or ends, or the cluster does not become whole.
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

            let Err(error) = cluster.wait_healthy().await else { return Ok(cluster) };
            let mut exits = (1..=nodes).filter_map(|node| cluster.take_exit_status(node));
            if !exits.any(|status| status.code() == Some(EXIT_ADDRESS)) {
                return Err(error);
            }

            // The founders have recorded each other's addresses, so the next attempt needs empty directories.
            drop(cluster);
            let data = directory.join("data");
            fs::remove_dir_all(&data).map_err(|error| format!("{}: {error}", data.display()))?;
        }
        Err("other processes took the cluster's ports again and again".to_owned())
    }

    /// Adds a node that does not run yet, and returns its number.
    ///
    /// # Errors
    /// If its [volume](Self::volume) can't be made.
    pub fn add(&mut self, addresses: Addresses) -> Result<usize, String> {
        let node = self.nodes.len() + 1;
        let volume = self.volume(node);
        fs::create_dir_all(&volume).map_err(|error| format!("{}: {error}", volume.display()))?;
        self.nodes.push(Node { addresses, entry_flags: Vec::new(), process: None, is_stopped: false });
        Ok(node)
    }

    /// From its next start on the node is a founder, with its number as its id and these further flags. It reaches the
    /// founders at `peers`, in the order of their numbers.
    pub fn make_initial_member(&mut self, node: usize, peers: &[SocketAddr], flags: &[&str]) {
        let members: Vec<_> = (1..).zip(peers).map(|(id, peer)| format!("{id}={peer}")).collect();
        let entry = ["--node", &node.to_string(), "--cluster", &members.join(",")];
        self.nodes[node - 1].entry_flags = owned(&[&entry, flags].concat());
    }

    /// From its next start on the node joins the cluster through these nodes.
    pub fn make_joiner(&mut self, node: usize, contacts: &[usize]) {
        let peer = |node| self.addresses(node).peer.to_string();
        let contacts: Vec<_> = contacts.iter().copied().map(peer).collect();
        self.nodes[node - 1].entry_flags = owned(&["--join", &contacts.join(","), "--peer", &peer(node)]);
    }

    /// Starts a node that does not run, and returns the id of its process. `server` runs the program, and gets the
    /// arguments of `serve` here.
    ///
    /// # Errors
    /// If the log can't be opened, or the program can't be run.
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

    /// Waits until all nodes that were started are ready, and every shard has a leader.
    ///
    /// # Errors
    /// If a node ends, or the time runs out.
    pub async fn wait_healthy(&mut self) -> Result<(), String> {
        let running = self.nodes.iter().filter(|node| node.process.is_some()).count();
        let look = async || {
            // It is no use to wait for a node that has ended.
            if let Err(ended) = self.check_running() {
                return Ok(Err(ended));
            }
            // On a busy machine, a TLS handshake can take more than a second.
            let status = self.client(Duration::from_secs(3)).await?.status().await;
            unhealthy_reason(&status.map_err(|error| error.to_string())?, running).map_or(Ok(Ok(())), Err)
        };
        let whole = until(HEALTHY_TIMEOUT, look).await;
        whole.map_err(|missing| format!("the cluster is not whole after {} s: {missing}", HEALTHY_TIMEOUT.as_secs()))?
    }

    /// A client that knows all nodes, and whose calls have this deadline.
    ///
    /// # Errors
    /// If no node answers.
    pub async fn client(&self, deadline: Duration) -> Result<Client, String> {
        let client = self.builder.clone().endpoints(self.endpoints()).deadline(deadline).connect().await;
        client.map_err(|error| format!("no client could be made: {error}"))
    }

    /// The addresses of all nodes for clients.
    #[must_use]
    pub fn endpoints(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.addresses.client.to_string()).collect()
    }

    /// Where a node listens.
    #[must_use]
    pub fn addresses(&self, node: usize) -> Addresses {
        self.nodes[node - 1].addresses
    }

    /// The folder on which a node's own disk may be mounted.
    #[must_use]
    pub fn volume(&self, node: usize) -> PathBuf {
        self.directory.join("data").join(node.to_string())
    }

    /// A node's data directory. It is below the volume, which may also hold `lost+found`.
    #[must_use]
    pub fn data(&self, node: usize) -> PathBuf {
        self.volume(node).join("kv")
    }

    /// The file with a node's log.
    #[must_use]
    pub fn log_file(&self, node: usize) -> PathBuf {
        self.directory.join(format!("node-{node}.log"))
    }

    /// The id of a node's process, from its start until it is killed or known to [have ended](Self::take_exit_status).
    #[must_use]
    pub fn process(&self, node: usize) -> Option<u32> {
        self.nodes[node - 1].process.as_ref().map(Process::id)
    }

    /// Hands over the processes, in the order of the nodes.
    #[must_use]
    pub fn into_processes(self) -> Vec<Process> {
        self.nodes.into_iter().filter_map(|node| node.process).collect()
    }

    /// Whether a node has a process that is not stopped.
    #[must_use]
    pub fn is_running(&self, node: usize) -> bool {
        self.process(node).is_some() && !self.nodes[node - 1].is_stopped
    }

    /// Checks that no node has ended by itself.
    ///
    /// # Errors
    /// Names a node that has ended, with the end of its log.
    pub fn check_running(&mut self) -> Result<(), String> {
        let ended =
            (1..).zip(&mut self.nodes).find_map(|(node, own)| Some((node, own.process.as_mut()?.exit_status()?)));
        let Some((node, status)) = ended else { return Ok(()) };
        Err(format!("node {node} ended by itself with {status}: {}", last_lines(&self.log_file(node), SHOWN_LINES)))
    }

    /// The status of a node that has ended by itself. The node then has no process, so this reports it once.
    pub fn take_exit_status(&mut self, node: usize) -> Option<ExitStatus> {
        let status = self.nodes[node - 1].process.as_mut()?.exit_status()?;
        self.nodes[node - 1].process = None;
        Some(status)
    }

    /// Kills nodes with SIGKILL, all of them before it waits for the first. Returns those that had ended by themselves
    /// before, with their status.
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

    /// Tells a node to end, as an operator does (SIGTERM).
    pub fn terminate(&mut self, node: usize) {
        self.signal(node, Signal::TERM);
    }

    /// Stops a node as it is (SIGSTOP), until [`Self::resume`].
    pub fn stop(&mut self, node: usize) {
        self.signal(node, Signal::STOP);
        self.nodes[node - 1].is_stopped = true;
    }

    /// Resumes a stopped node.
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

/// Says why a cluster with so many running nodes is not whole: a node is not ready, or a shard has no leader.
#[must_use]
pub fn unhealthy_reason(status: &ClusterStatus, running: usize) -> Option<String> {
    let ready = status.nodes.iter().filter(|node| node.report.as_ref().is_ok_and(|report| report.ready)).count();
    if ready < running {
        return Some(format!("{ready} of {running} nodes are ready"));
    }
    let without = status.shards.iter().find(|shard| shard.leader.is_none());
    without.map(|shard| format!("shard {} has no leader", shard.shard))
}
