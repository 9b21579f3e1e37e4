//! Starts and controls the benchmarked clusters. A cluster normally consists of three processes with fresh data
//! directories. Dropping the cluster kills the processes.

mod etcd;
mod kv;
mod nats;
mod redis;

use std::{
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use bytes::Bytes;
use kv_bench::{kind::Kind, results::Topology};
use kv_client::{admin::Layout, load::Target};
use kv_tests::harness::{Process, until};
use rustix::process::Signal;
use tempfile::TempDir;
use tokio::time::{sleep, timeout};

pub(crate) use self::kv::program as kv_program;
use crate::{drivers::Driver, options::Args};

/// Number of connections per node for systems that are benchmarked with unary gRPC calls. Several are needed because a
/// server processes each connection's frames sequentially.
pub(crate) const UNARY_CONNECTIONS: usize = 3;
/// Number of nodes in a standard benchmark cluster.
pub(crate) const NODES: usize = 3;
/// Timeout for a started or resumed cluster to begin serving requests.
const SERVES_WAIT: Duration = Duration::from_secs(30);
/// Delay after resuming a suspended cluster, which lets the nodes reconnect before they are probed with a put. Each
/// probe times out after `PROBE_WAIT`.
const RECONNECT_PAUSE: Duration = Duration::from_millis(150);
const PROBE_WAIT: Duration = Duration::from_secs(1);

/// A running kv, etcd, NATS or Valkey cluster.
pub(crate) struct System {
    /// The system that the cluster runs, and its configuration.
    pub(crate) kind: Kind,
    version: String,
    /// The addresses that clients connect to: one per initial node, or only the master's for Valkey.
    pub(crate) addresses: Vec<String>,
    /// The address at which each node serves `/metrics`. Empty for NATS and Valkey.
    pub(crate) metrics: Vec<SocketAddr>,
    processes: Vec<Process>,
    /// The data directory of the first node.
    pub(crate) first_directory: PathBuf,
}

impl System {
    /// Starts a cluster under the directory `data`. Waits until a put succeeds and, for kv, until every shard is led by
    /// its preferred leader. `settings` are extra kv-server flags, and are ignored for other systems.
    ///
    /// # Errors
    /// Fails if the server binary is missing (the error names the package that provides it), or if the cluster does not
    /// serve requests in time.
    pub(crate) async fn start(
        kind: Kind,
        server: Option<PathBuf>,
        settings: &[&str],
        data: &Path,
    ) -> Result<Self, String> {
        let place = data.join(kind.name().replace([' ', ',', '+'], "-"));
        fs::create_dir_all(&place).map_err(|error| format!("{}: {error}", place.display()))?;
        let system = match kind {
            Kind::Kv | Kind::KvGathered | Kind::KvLease | Kind::KvUnary | Kind::KvBaseline | Kind::Kv2Gib => {
                kv::start(kind, NODES, 0, server, settings, &place).await?
            }
            Kind::Etcd => etcd::start(kind, &place)?,
            Kind::Nats => nats::start(kind, &place).await?,
            Kind::Valkey => redis::start(kind, &place)?,
        };
        let system = system.serving().await?;
        if kind.is_kv() {
            kv::place_leaders(&system).await?;
        }
        Ok(system)
    }

    /// Starts a kv cluster with the topology described by `shape`, and waits until it has finished rebalancing.
    ///
    /// # Errors
    /// Fails if the server binary is missing, or if rebalancing times out.
    pub(crate) async fn start_shaped(
        server: Option<PathBuf>,
        shape: Topology,
        settings: &[&str],
        place: &Path,
    ) -> Result<(Self, Layout), String> {
        fs::create_dir_all(place).map_err(|error| format!("{}: {error}", place.display()))?;
        kv::start_shaped(server, shape, settings, place).await
    }

    async fn serving(self) -> Result<Self, String> {
        let probe = async || self.drivers(self.kind, 1).await?[0].put("probe", &Bytes::from_static(b"probe")).await;
        until(SERVES_WAIT, probe).await.map_err(|error| format!("{}: {error}", self.kind.name()))?;
        Ok(self)
    }

    /// Returns the system's name and server version, for display.
    pub(crate) fn describe(&self) -> String {
        format!("{}: {}", self.kind.name(), self.version)
    }

    /// Returns the process ids of the cluster's servers.
    pub(crate) fn processes(&self) -> Vec<u32> {
        self.processes.iter().map(Process::id).collect()
    }

    /// Sends a signal to the node with the given zero-based index.
    pub(crate) fn signal(&mut self, node: usize, signal: Signal) {
        self.processes[node].signal(signal);
    }

    /// Suspends all of the cluster's processes with SIGSTOP, so that their timers and compactions do not disturb
    /// another system's measurement.
    pub(crate) fn suspend(&mut self) {
        self.processes.iter_mut().for_each(|process| process.signal(Signal::STOP));
    }

    /// Resumes the suspended processes, and waits until every node accepts a put and kv's leaders are in place.
    ///
    /// # Errors
    /// Fails if a server has exited, or if the cluster does not become ready in time.
    pub(crate) async fn resume(&mut self) -> Result<(), String> {
        self.processes.iter_mut().for_each(|process| process.signal(Signal::CONT));

        // Connections between the nodes may have timed out, and messages sent before they are re-established can be
        // lost.
        sleep(RECONNECT_PAUSE).await;
        if let Some(status) = self.processes.iter_mut().find_map(Process::exit_status) {
            return Err(format!("a server has exited ({status})"));
        }

        let to_each_node = if self.kind.is_kv() { Kind::KvUnary } else { self.kind };
        for driver in self.drivers(to_each_node, 1).await?.iter().take(NODES) {
            let probe = async || {
                let answer = timeout(PROBE_WAIT, driver.put("probe", &Bytes::new())).await;
                answer.unwrap_or_else(|_| Err("a resumed node does not answer".to_owned()))
            };
            until(SERVES_WAIT, probe).await?;
        }

        if self.kind.is_kv() {
            kv::place_leaders(self).await?;
        }
        Ok(())
    }

    /// Makes etcd compact its old revisions. Does nothing for the other systems, which compact automatically based on
    /// how much was written.
    ///
    /// # Errors
    /// Fails if etcd does not respond.
    pub(crate) async fn compact_history(&self) -> Result<(), String> {
        if self.kind != Kind::Etcd {
            return Ok(());
        }
        etcd::compact(&self.addresses[0]).await.map_err(|error| format!("the compaction has failed: {error}"))
    }

    /// Opens the connections that `callers` concurrent tasks will share. `kind` selects the type of client, and must be
    /// compatible with this cluster.
    ///
    /// # Errors
    /// Fails if the cluster does not respond.
    pub(crate) async fn drivers(&self, kind: Kind, callers: u32) -> Result<Vec<Driver>, String> {
        match kind {
            Kind::Kv | Kind::KvGathered | Kind::KvLease | Kind::KvBaseline | Kind::Kv2Gib => {
                kv::drivers(self, callers).await
            }
            Kind::KvUnary => kv::unary_drivers(self).await,
            Kind::Etcd => etcd::drivers(&self.addresses).await,
            Kind::Nats => nats::drivers(&self.addresses).await,
            Kind::Valkey => redis::drivers(self, callers as usize).await,
        }
    }
}

/// The root directory for the clusters' data, which the benchmark creates either at a given path or as a temporary
/// directory.
pub(crate) enum Data {
    Given(PathBuf),
    Temporary(TempDir),
}

impl Data {
    pub(crate) fn path(&self) -> &Path {
        match self {
            Self::Given(path) => path,
            Self::Temporary(temporary) => temporary.path(),
        }
    }
}

/// Creates the data directory at the `given` path, or a temporary directory if no path is given.
///
/// # Errors
/// Fails if the directory already exists or cannot be created.
pub(crate) fn data(given: Option<PathBuf>) -> Result<Data, String> {
    match given {
        Some(path) => {
            fs::create_dir(&path).map_err(|error| format!("{}: {error}", path.display()))?;
            Ok(Data::Given(path))
        }
        None => {
            let made = tempfile::Builder::new().prefix("kv-peers-").tempdir();
            made.map(Data::Temporary).map_err(|error| format!("no temporary directory: {error}"))
        }
    }
}

/// Returns the version string of a system's server. For kv, any extra server flags are appended.
///
/// # Errors
/// Fails if the server binary is missing.
pub(crate) fn version_of(kind: Kind, args: &Args) -> Result<String, String> {
    let server = match kind {
        Kind::Etcd => return version("etcd", etcd::PACKAGE),
        Kind::Nats => return version("nats-server", nats::PACKAGE),
        Kind::Valkey => return version("valkey-server", redis::PACKAGE),
        Kind::KvBaseline => &args.baseline,
        _ => &args.server,
    };
    let version = version(&kv::program(server.clone())?, kv::PACKAGE)?;
    Ok([vec![version.as_str()], args.steady.server_flags()].concat().join(" "))
}

/// Runs `program --version` and returns the first line of output. If the binary cannot be run, the error says that it
/// is provided by `package`.
fn version(program: &str, package: &str) -> Result<String, String> {
    let output = Command::new(program).arg("--version").output();
    let output = output.map_err(|error| format!("{program} can't be run ({error}): it comes with {package}"))?;
    let text = String::from_utf8_lossy_owned(output.stdout);
    Ok(text.lines().next().unwrap_or("of an unknown version").to_owned())
}
