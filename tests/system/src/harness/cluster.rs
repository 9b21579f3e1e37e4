//! A cluster of server processes on loopback, with free ports and new data directories.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use kv_client::{Client, ClientBuilder, ClusterStatus};

use super::{Process, free_ports, last_lines, until};

/// Time for a new cluster to become whole.
const WHOLE_WAIT: Duration = Duration::from_secs(60);
/// How often the cluster is started if another process takes one of its ports.
const START_ATTEMPTS: u32 = 20;
/// The exit code of a node that could not listen on an address.
const EXIT_ADDRESS: i32 = 5;
/// Number of lines of a node's output that are shown if it ended by itself.
const SHOWN_LINES: usize = 5;

/// Where a node listens, each as `HOST:PORT`.
#[derive(Clone, Debug)]
pub struct Addresses {
    /// For clients.
    pub client: String,
    /// For other nodes.
    pub peer: String,
    /// For HTTP.
    pub http: String,
}

/// Nodes with the numbers from 1. Node N has its data in the folder `N` and its output in `N.log`. Dropping the cluster
/// kills them.
#[derive(Debug)]
pub struct LocalCluster {
    directory: PathBuf,
    addresses: Vec<Addresses>,
    processes: Vec<Process>,
}

impl LocalCluster {
    /// Starts `nodes` nodes in `directory`, each with these further flags of `serve`, and waits until all are ready and
    /// every shard has a leader.
    ///
    /// # Errors
    /// If a node can't be run or ends, or the cluster does not become whole.
    pub async fn start(server: &Path, directory: &Path, nodes: usize, flags: &[&str]) -> Result<Self, String> {
        for _ in 0..START_ATTEMPTS {
            let mut cluster = Self::spawn(server, directory, nodes, flags)?;
            let Err(error) = cluster.wait_whole().await else { return Ok(cluster) };
            let mut exits = cluster.processes.iter_mut().filter_map(Process::ended);
            if !exits.any(|status| status.code() == Some(EXIT_ADDRESS)) {
                return Err(error);
            }
            // The founders have recorded each other's addresses, so the next attempt needs empty directories.
            drop(cluster);
            for data in (1..=nodes).map(|node| directory.join(node.to_string())).filter(|data| data.exists()) {
                fs::remove_dir_all(&data).map_err(|error| format!("{}: {error}", data.display()))?;
            }
        }
        Err("other processes took the cluster's ports again and again".to_owned())
    }

    fn spawn(server: &Path, directory: &Path, nodes: usize, flags: &[&str]) -> Result<Self, String> {
        let draw = |_| {
            let [client, peer, http] = free_ports()?.map(|port| format!("127.0.0.1:{port}"));
            Ok(Addresses { client, peer, http })
        };
        let addresses = (0..nodes).map(draw).collect::<Result<Vec<_>, String>>()?;
        let members: Vec<_> = (1..).zip(&addresses).map(|(node, own)| format!("{node}={}", own.peer)).collect();
        let mut cluster = Self { directory: directory.to_owned(), addresses, processes: Vec::new() };
        for node in 1..=nodes {
            let Addresses { client, http, .. } = cluster.addresses(node);
            let mut command = Command::new(server);
            command
                .args(["serve", "--node", &node.to_string(), "--cluster", &members.join(",")])
                .args(["--client", client, "--http", http, "--data"])
                .arg(directory.join(node.to_string()))
                .args(flags);
            let process = Process::spawn_logged(&mut command, &cluster.log_file(node))?;
            cluster.processes.push(process);
        }
        Ok(cluster)
    }

    async fn wait_whole(&mut self) -> Result<(), String> {
        let look = async || {
            // It is no use to wait for a node that has ended.
            if let Err(ended) = self.check_running() {
                return Ok(Err(ended));
            }
            let client = self.builder().deadline(Duration::from_secs(1)).connect().await;
            let status = client.map_err(|error| error.to_string())?.status().await;
            what_is_missing(&status.map_err(|error| error.to_string())?, self.processes.len()).map_or(Ok(Ok(())), Err)
        };
        let whole = until(WHOLE_WAIT, look).await;
        whole.map_err(|missing| format!("the cluster is not whole after {} s: {missing}", WHOLE_WAIT.as_secs()))?
    }

    /// Checks that all nodes still run.
    ///
    /// # Errors
    /// Names a node that has ended, with its last output.
    pub fn check_running(&mut self) -> Result<(), String> {
        let ended = (1..).zip(&mut self.processes).find_map(|(node, process)| Some((node, process.ended()?)));
        let Some((node, status)) = ended else { return Ok(()) };
        Err(format!("node {node} ended by itself with {status}: {}", last_lines(&self.log_file(node), SHOWN_LINES)))
    }

    /// Where a node listens.
    #[must_use]
    pub fn addresses(&self, node: usize) -> &Addresses {
        &self.addresses[node - 1]
    }

    /// The id of a node's process.
    #[must_use]
    pub fn process(&self, node: usize) -> u32 {
        self.processes[node - 1].id()
    }

    /// Hands over the processes, in the order of the nodes.
    #[must_use]
    pub fn into_processes(self) -> Vec<Process> {
        self.processes
    }

    /// A client that knows all nodes, and whose calls have this deadline.
    ///
    /// # Errors
    /// If no node answers.
    pub async fn client(&self, deadline: Duration) -> Result<Client, String> {
        let client = self.builder().deadline(deadline).connect().await;
        client.map_err(|error| format!("no client could be made: {error}"))
    }

    fn builder(&self) -> ClientBuilder {
        Client::builder().endpoints(self.addresses.iter().map(|own| own.client.clone()))
    }

    fn log_file(&self, node: usize) -> PathBuf {
        self.directory.join(format!("{node}.log"))
    }
}

/// Says why a cluster with so many running nodes is not whole: a node is not ready, or a shard has no leader.
#[must_use]
pub fn what_is_missing(status: &ClusterStatus, running: usize) -> Option<String> {
    let ready = status.nodes.iter().filter(|node| node.report.as_ref().is_ok_and(|report| report.ready)).count();
    if ready < running {
        return Some(format!("{ready} of {running} nodes are ready"));
    }
    let without = status.shards.iter().find(|shard| shard.leader.is_none());
    without.map(|shard| format!("shard {} has no leader", shard.shard))
}
