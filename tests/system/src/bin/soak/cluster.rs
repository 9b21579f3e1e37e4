//! The cluster under test, and the manual's runbooks for it. The nodes use TLS and share one `--peers` list.

use std::{
    cell::{Cell, OnceCell, RefCell},
    env,
    fs::{self, File},
    io::Write,
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
    time::Duration,
};

use kv_client::{Client, ClientBuilder, ClusterId, ClusterStatus, NodeId, Tls};
use kv_tests::harness::{Addresses, LocalCluster, Process, last_lines, until};
use tokio::{
    task::spawn_blocking,
    time::{Instant, sleep},
};

use crate::{monitor::Monitor, schedule::Event};

/// Number of nodes in the cluster.
pub(crate) const NODES: usize = 3;
/// Initial number of shards.
pub(crate) const SHARDS: u32 = 12;
/// Each node's memory budget. It is small enough for the caches to fill within minutes.
pub(crate) const MEMORY_BYTES: u64 = 256 << 20;
/// The host of all nodes, as it appears in their certificate.
const HOST: &str = "127.0.0.1";
/// Maximum time for a graceful shutdown, which the manual tells supervisors to allow.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);
/// The manual's delay after each node of a rolling restart.
const RESTART_DELAY: Duration = Duration::from_secs(10);
/// Maximum running time of a command. It exceeds every `--wait` in the runbooks.
const COMMAND_TIMEOUT: Duration = Duration::from_mins(4);

/// Three server processes, which concurrent tasks of one thread can operate and observe.
pub(crate) struct Cluster {
    nodes: RefCell<LocalCluster>,
    server: PathBuf,
    directory: PathBuf,
    monitor: Arc<Monitor>,
    /// The cluster's id, which every start after the first passes to the node.
    id: OnceCell<ClusterId>,
    /// The node that is shutting down, whose exit is expected.
    stopping: Cell<Option<usize>>,
}

impl Cluster {
    /// Creates certificates in `directory`, bootstraps the cluster, and waits until it is ready.
    pub(crate) async fn start(server: PathBuf, directory: &Path, monitor: Arc<Monitor>) -> Result<Self, String> {
        let addresses = (0..NODES).map(|_| Addresses::free()).collect::<Result<Vec<_>, _>>()?;
        let peers: Vec<_> = addresses.iter().map(|addresses| addresses.peer.to_string()).collect();
        let certificates = directory.join("certificates");
        let flags = [
            format!("--peers={}", peers.join(",")),
            format!("--shards={SHARDS}"),
            format!("--memory-bytes={MEMORY_BYTES}"),
            format!("--tls-ca={}/ca.pem", certificates.display()),
            format!("--tls-cert={}/node-{HOST}.pem", certificates.display()),
            format!("--tls-key={}/node-{HOST}.key", certificates.display()),
        ];
        let mut nodes = LocalCluster::new(directory, &flags.each_ref().map(String::as_str));
        for addresses in addresses {
            nodes.add(addresses)?;
        }

        let cluster = Self {
            nodes: RefCell::new(nodes),
            server,
            directory: directory.to_owned(),
            monitor,
            id: OnceCell::new(),
            stopping: Cell::new(None),
        };
        cluster.execute(command(&cluster.server), &["certificates", "certificates", "--host", HOST]).await?;
        (1..=NODES).try_for_each(|node| cluster.spawn(node))?;
        cluster.kv(&["init", "--wait", "60s"]).await?;
        cluster.kv(&["status", "--wait", "60s", "--settled"]).await?;
        let id = cluster.status().await?.cluster;
        cluster.id.get_or_init(|| id);
        Ok(cluster)
    }

    /// Returns a builder for clients with the administrator's certificate and the run's deadline.
    pub(crate) fn builder(&self) -> ClientBuilder {
        let file = |name| self.directory.join("certificates").join(name);
        let tls = Tls::new(file("ca.pem")).certificate(file("user-admin.pem"), file("user-admin.key"));
        // The empty token overrides `KV_TOKEN`, which is meant for another cluster.
        Client::builder().token("").tls(tls).deadline(self.monitor.deadline).endpoints(self.nodes.borrow().endpoints())
    }

    pub(crate) async fn status(&self) -> Result<ClusterStatus, String> {
        let status = async { self.builder().connect().await?.status().await };
        status.await.map_err(|error| format!("the cluster's status is unavailable: {error}"))
    }

    /// Returns a node's process id, or `None` while it is down.
    pub(crate) fn process(&self, node: usize) -> Option<u32> {
        self.nodes.borrow().process(node)
    }

    /// Returns a node's data directory.
    pub(crate) fn data(&self, node: usize) -> PathBuf {
        self.nodes.borrow().data(node)
    }

    /// Runs `kv` on this cluster, in the run's directory, and returns its output.
    pub(crate) async fn kv(&self, arguments: &[&str]) -> Result<String, String> {
        let endpoints = self.nodes.borrow().endpoints().join(",");
        let tls = "tls=certificates/ca.pem&cert=certificates/user-admin.pem&key=certificates/user-admin.key";
        self.kv_at(&format!("{endpoints}?{tls}"), arguments).await
    }

    /// Runs `kv` on the cluster at `endpoints`, in the run's directory, and returns its output.
    pub(crate) async fn kv_at(&self, endpoints: &str, arguments: &[&str]) -> Result<String, String> {
        let mut command = command(&self.server.with_file_name("kv"));
        command.env("KV_ENDPOINTS", endpoints);
        self.execute(command, arguments).await
    }

    /// Runs `command` to completion, and appends its output to `commands.log`. Fails unless it exits with code 0.
    async fn execute(&self, mut command: Command, arguments: &[&str]) -> Result<String, String> {
        let program = Path::new(command.get_program()).file_name().unwrap_or_default();
        let line = format!("{} {}", program.display(), arguments.join(" "));
        let began = self.monitor.timestamp();
        let output = tempfile::NamedTempFile::new_in(&self.directory).map_err(|error| error.to_string())?;
        let mut process = Process::spawn_logged(command.args(arguments).current_dir(&self.directory), output.path())?;
        let status = until(COMMAND_TIMEOUT, async || process.exit_status().ok_or(())).await;

        let output = last_lines(output.path(), usize::MAX);
        let log = File::options().create(true).append(true).open(self.directory.join("commands.log"));
        log.and_then(|mut log| writeln!(log, "{began}  $ {line}\n{output}")).map_err(|error| error.to_string())?;
        match status {
            Ok(status) if status.success() => Ok(output),
            Ok(status) => Err(format!("`{line}` failed with {status}: {output}")),
            Err(()) => Err(format!("`{line}` did not exit within {COMMAND_TIMEOUT:?}: {output}")),
        }
    }

    fn spawn(&self, node: usize) -> Result<(), String> {
        let mut nodes = self.nodes.borrow_mut();
        let mut server = command(&self.server);
        server.env("KV_PEER", nodes.addresses(node).peer.to_string());
        server.envs(self.id.get().map(|id| ("KV_CLUSTER_ID", id.to_string())));
        nodes.spawn_with(node, server).map(drop)
    }

    /// Reports each node that exited unexpectedly, and restarts it if a supervisor would.
    pub(crate) fn supervise(&self) {
        for node in (1..=NODES).filter(|node| self.stopping.get() != Some(*node)) {
            let Some(status) = self.nodes.borrow_mut().take_exit_status(node) else { continue };
            let log = last_lines(&self.nodes.borrow().log_file(node), 3);
            self.monitor.fail(format_args!("node {node} exited unexpectedly with {status}: {log}"));
            if !matches!(status.code(), Some(2..=4))
                && let Err(error) = self.spawn(node)
            {
                self.monitor.fail(error);
            }
        }
    }

    /// Carries out `event`. Like an operator, this stops at the first step of the runbook that fails.
    pub(crate) async fn perform(&self, event: Event) -> Result<(), String> {
        match event {
            Event::RollingRestart(order) => self.restart_all(order).await,
            Event::Replacement { node, downtime } => self.replace(node, downtime).await,
        }
    }

    /// Follows "Rolling restart" in `docs/running.md`.
    async fn restart_all(&self, order: [usize; NODES]) -> Result<(), String> {
        for node in order {
            let id = self.member_id(node).await?.to_string();
            self.kv(&["node", "can-stop", &id, "--wait", "60s"]).await?;
            self.monitor.log(format_args!("restarting node {node}"));
            self.stop(node).await;
            self.spawn(node)?;
            sleep(RESTART_DELAY).await;
        }
        self.kv(&["status", "--wait", "60s"]).await?;
        self.monitor.log("the rolling restart is complete");
        Ok(())
    }

    /// Shuts a node down gracefully. If that takes too long, fails the run and kills the node.
    async fn stop(&self, node: usize) {
        self.stopping.set(Some(node));
        self.nodes.borrow_mut().terminate(node);
        match until(STOP_TIMEOUT, async || self.nodes.borrow_mut().take_exit_status(node).ok_or(())).await {
            Ok(status) if status.success() => {}
            Ok(status) => self.monitor.fail(format_args!("node {node} exited with {status} after SIGTERM")),
            Err(()) => {
                self.monitor.fail(format_args!("node {node} did not exit within {STOP_TIMEOUT:?} of SIGTERM"));
                self.nodes.borrow_mut().kill(&[node]);
            }
        }
        self.stopping.set(None);
    }

    /// Kills a node, wipes its disk, and follows "Replace a lost node" in `docs/members.md`.
    async fn replace(&self, node: usize, downtime: Duration) -> Result<(), String> {
        let old_id = self.member_id(node).await?;
        self.monitor.log(format_args!("killing node {node}, and wiping its disk"));
        self.supervise();
        self.monitor.record_kill();
        self.nodes.borrow_mut().kill(&[node]);
        let data = self.data(node);
        let wiped = spawn_blocking(|| fs::remove_dir_all(data)).await.map_err(|error| error.to_string())?;
        wiped.map_err(|error| format!("the data of node {node} can't be deleted: {error}"))?;
        sleep(downtime).await;

        let began = Instant::now();
        self.spawn(node)?;
        self.kv(&["node", "invite", HOST]).await?;
        self.kv(&["status", "--wait", "3m", "--settled"]).await?;

        let members: Vec<_> = self.status().await?.nodes.iter().map(|member| member.node).collect();
        if members.len() != NODES || members.contains(&old_id) {
            return Err(format!("the cluster settled with the members {members:?}, after member {old_id} was lost"));
        }
        let new_id = self.member_id(node).await?;
        self.monitor.log(format_args!("member {new_id} replaced member {old_id} in {:.1?}", began.elapsed()));
        Ok(())
    }

    /// Returns the id that the cluster assigned to `node`. With `--peers`, it can differ from the node's number.
    async fn member_id(&self, node: usize) -> Result<NodeId, String> {
        let address = self.nodes.borrow().addresses(node).client.to_string();
        let member = self.status().await?.nodes.into_iter().find(|member| member.address == address);
        member.map(|member| member.node).ok_or_else(|| format!("no member has the address of node {node}, {address}"))
    }
}

/// Returns a command that ignores the user's `KV_` variables, which could point it at another cluster.
fn command(program: &Path) -> Command {
    let mut command = Command::new(program);
    for (name, _) in env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"KV_")) {
        command.env_remove(name);
    }
    command
}
