//! The clusters. Each has three processes with new directories, which are killed by their handles when the cluster is
//! dropped.

mod etcd;
mod kv;
mod redis;

use std::{
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use bytes::Bytes;
use kv_bench::{kind::Kind, results::Shape};
use kv_client::{admin::Layout, load::Target};
use kv_tests::harness::{Process, until};
use rustix::process::Signal;
use tempfile::TempDir;
use tokio::time::{sleep, timeout};

use crate::{drivers::Driver, options::Args};

/// Connections to each node of a system that gets single gRPC calls. Several are needed, since a server handles
/// the frames of a connection one at a time.
pub(crate) const UNARY_CONNECTIONS: usize = 3;
/// Number of nodes of each cluster.
pub(crate) const NODES: usize = 3;
/// A cluster that does not serve after this time has failed.
const SERVES_WAIT: Duration = Duration::from_secs(30);
/// A resumed cluster gets this time before its first put, and so long for each attempt.
const RECONNECT_PAUSE: Duration = Duration::from_millis(150);
const PROBE_WAIT: Duration = Duration::from_secs(1);

/// A running cluster.
pub(crate) struct System {
    /// The system.
    pub(crate) kind: Kind,
    version: String,
    /// The address of each node for clients.
    pub(crate) addresses: Vec<String>,
    /// The address at which each node serves `/metrics`. Valkey has none.
    pub(crate) metrics: Vec<SocketAddr>,
    processes: Vec<Process>,
    /// The data directory of the first node.
    pub(crate) first_directory: PathBuf,
}

impl System {
    /// Starts the system in this directory, and waits until a put succeeds and its leaders are in place. Only servers of kv get the settings.
    ///
    /// # Errors
    /// If its program is missing (the message names the package), or it does not serve in time.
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
            Kind::Valkey => redis::start(kind, &place)?,
        };
        let system = system.serving().await?;
        if kind.is_kv() {
            kv::place_leaders(&system).await?;
        }
        Ok(system)
    }

    /// Starts a cluster of kv of any shape, and waits until it has settled.
    ///
    /// # Errors
    /// If its program is missing, or it does not settle in time.
    pub(crate) async fn start_shaped(
        server: Option<PathBuf>,
        shape: Shape,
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

    /// A description.
    pub(crate) fn describe(&self) -> String {
        format!("{}: {}", self.kind.name(), self.version)
    }

    /// Its processes.
    pub(crate) fn processes(&self) -> Vec<u32> {
        self.processes.iter().map(Process::id).collect()
    }

    /// Sends a signal to a node. The first is 0.
    pub(crate) fn signal(&mut self, node: usize, signal: Signal) {
        self.processes[node].signal(signal);
    }

    /// Stops all processes, so that neither their timers nor their compactions disturb another system.
    pub(crate) fn suspend(&mut self) {
        self.processes.iter_mut().for_each(|process| process.signal(Signal::STOP));
    }

    /// Lets the processes go on, and waits until each node takes a put and kv's leaders are in place.
    ///
    /// # Errors
    /// If that takes too long.
    pub(crate) async fn resume(&mut self) -> Result<(), String> {
        self.processes.iter_mut().for_each(|process| process.signal(Signal::CONT));

        // Connections between the nodes may have timed out, and what is sent before they are back can get lost.
        sleep(RECONNECT_PAUSE).await;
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

    /// Has etcd drop its old revisions. The other systems compact by themselves, according to what was written.
    ///
    /// # Errors
    /// If etcd does not answer.
    pub(crate) async fn compact_history(&self) -> Result<(), String> {
        if self.kind != Kind::Etcd {
            return Ok(());
        }
        etcd::compact(&self.addresses[0]).await.map_err(|error| format!("the compaction has failed: {error}"))
    }

    /// The connections that so many callers share, for a system that uses this cluster.
    ///
    /// # Errors
    /// If it does not answer.
    pub(crate) async fn drivers(&self, kind: Kind, callers: u32) -> Result<Vec<Driver>, String> {
        match kind {
            Kind::Kv | Kind::KvGathered | Kind::KvLease | Kind::KvBaseline | Kind::Kv2Gib => {
                kv::drivers(self, callers).await
            }
            Kind::KvUnary => kv::unary_drivers(self).await,
            Kind::Etcd => etcd::drivers(&self.addresses).await,
            Kind::Valkey => redis::drivers(self, callers as usize).await,
        }
    }
}

/// The directory for data, which this creates.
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

/// The requested directory, or a temporary one.
///
/// # Errors
/// If it exists, or can't be made.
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

/// The version of a system's server. That of kv is followed by any further flags.
///
/// # Errors
/// If the program is missing.
pub(crate) fn version_of(kind: Kind, args: &Args) -> Result<String, String> {
    let server = match kind {
        Kind::Etcd => return version("etcd", etcd::PACKAGE),
        Kind::Valkey => return version("valkey-server", redis::PACKAGE),
        Kind::KvBaseline => &args.steady.baseline,
        _ => &args.server,
    };
    let version = version(&kv::program(server.clone())?, kv::PACKAGE)?;
    Ok([vec![version.as_str()], args.steady.server_flags()].concat().join(" "))
}

/// The first line of a program's version output.
fn version(program: &str, package: &str) -> Result<String, String> {
    let output = Command::new(program).arg("--version").output();
    let output = output.map_err(|error| format!("{program} can't be run ({error}): it comes with {package}"))?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    Ok(text.lines().next().unwrap_or("of an unknown version").to_owned())
}
