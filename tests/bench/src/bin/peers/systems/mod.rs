//! The clusters. Each has three processes with new directories, which are killed by their handles when the cluster is
//! dropped.

mod echo;
mod etcd;
mod kv;
mod redis;

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use clap::ValueEnum;
use kv_client::load::Target;
use tempfile::TempDir;

use crate::{
    drivers::Driver,
    workload::{Tier, Workload},
};

/// Connections to each node of a system that is asked by single gRPC calls. Several are needed, since a server handles
/// the frames of a connection one at a time.
pub(crate) const UNARY_CONNECTIONS: usize = 3;
/// Number of nodes of each cluster.
pub(crate) const NODES: usize = 3;
/// A cluster that does not serve after this time has failed.
const SERVES_WAIT: Duration = Duration::from_secs(30);
/// Pause between two tries.
const PAUSE: Duration = Duration::from_millis(100);

/// A system with its settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(crate) enum Kind {
    /// kv with its defaults.
    Kv,
    /// kv with redb for its key index.
    KvRedb,
    /// kv with its checkpoints for its key index.
    KvFiles,
    /// kv with read leases.
    KvLease,
    /// kv by single calls to any node, as gRPC clients in any language make them.
    KvUnary,
    /// kv with async writes.
    KvAsync,
    /// etcd with its defaults.
    Etcd,
    /// Redis with `appendfsync always` on all three nodes and WAIT 1, with a connection for each caller.
    RedisWait,
    /// Redis with its defaults, over 8 shared connections.
    Redis,
    /// No store: servers that speak kv's protocol and answer every operation at once. This is the limit of the machine.
    Echo,
}

impl Kind {
    /// All of them, in the order of their turns.
    pub(crate) const ALL: [Self; 10] = [
        Self::Kv,
        Self::KvRedb,
        Self::KvFiles,
        Self::KvLease,
        Self::KvUnary,
        Self::KvAsync,
        Self::Etcd,
        Self::RedisWait,
        Self::Redis,
        Self::Echo,
    ];

    /// Its name.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Kv => "kv",
            Self::KvRedb => "kv on redb",
            Self::KvFiles => "kv on files",
            Self::KvLease => "kv, read leases",
            Self::KvUnary => "kv, single calls",
            Self::KvAsync => "kv async",
            Self::Etcd => "etcd",
            Self::RedisWait => "Redis always+WAIT 1",
            Self::Redis => "Redis default, 8 shared",
            Self::Echo => "echo, the limit",
        }
    }

    /// The promises under which it is compared.
    pub(crate) fn tiers(self) -> &'static [Tier] {
        match self {
            Self::KvLease => &[Tier::Read],
            Self::Kv | Self::KvRedb | Self::KvFiles | Self::KvUnary | Self::Etcd | Self::RedisWait => {
                &[Tier::QuorumDisk, Tier::Read]
            }
            Self::KvAsync => &[Tier::LeaderMemory],
            Self::Redis => &[Tier::LeaderMemory, Tier::Read],
            // The echo promises nothing. It stands beside the others as the limit that they can't exceed.
            Self::Echo => &[Tier::QuorumDisk, Tier::LeaderMemory, Tier::Read],
        }
    }
}

/// A running cluster.
pub(crate) struct System {
    /// The system.
    pub(crate) kind: Kind,
    version: String,
    /// The address of each node for clients.
    pub(crate) addresses: Vec<String>,
    processes: Vec<Process>,
}

/// A process that ends when it is dropped.
pub(crate) struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        // The process has ended once `wait` returns, whether it was killed or ended by itself.
        let _ended = self.0.kill();
        let _status = self.0.wait();
    }
}

impl System {
    /// Starts the system in this directory, and waits until a put succeeds. Only servers of kv get the settings.
    ///
    /// # Errors
    /// If its program is missing (the message names the Debian package), or it does not serve in time.
    pub(crate) async fn start(
        kind: Kind,
        server: Option<PathBuf>,
        settings: &[&str],
        data: &Path,
    ) -> Result<Self, String> {
        let place = data.join(kind.name().replace([' ', ',', '+'], "-"));
        fs::create_dir_all(&place).map_err(|error| format!("{}: {error}", place.display()))?;
        let system = match kind {
            Kind::Kv | Kind::KvRedb | Kind::KvFiles | Kind::KvLease | Kind::KvUnary | Kind::KvAsync => {
                kv::start(kind, NODES, server, settings, &place)?
            }
            Kind::Etcd => etcd::start(kind, &place)?,
            Kind::Echo => echo::start(kind, &place)?,
            Kind::RedisWait | Kind::Redis => redis::start(kind, &place)?,
        };
        system.serving().await
    }

    /// Starts one node of kv with replication 1, and waits until a put succeeds.
    ///
    /// # Errors
    /// If its program is missing, or it does not serve in time.
    pub(crate) async fn start_alone(server: Option<PathBuf>, settings: &[&str], place: &Path) -> Result<Self, String> {
        fs::create_dir_all(place).map_err(|error| format!("{}: {error}", place.display()))?;
        kv::start(Kind::Kv, 1, server, &[&["--replication", "1"], settings].concat(), place)?.serving().await
    }

    async fn serving(self) -> Result<Self, String> {
        let (began, value) = (Instant::now(), bytes::Bytes::from_static(b"probe"));
        let probe = &crate::workload::ALL[0];
        loop {
            let tried = match self.drivers(probe).await {
                Ok(drivers) => drivers[0].put("probe", &value).await,
                Err(error) => Err(error),
            };
            match tried {
                Ok(()) => return Ok(self),
                Err(error) if began.elapsed() > SERVES_WAIT => return Err(format!("{}: {error}", self.kind.name())),
                Err(_) => tokio::time::sleep(PAUSE).await,
            }
        }
    }

    /// A description.
    pub(crate) fn describe(&self) -> String {
        format!("{}: {}", self.kind.name(), self.version)
    }

    /// Its processes.
    pub(crate) fn processes(&self) -> Vec<u32> {
        self.processes.iter().map(|process| process.0.id()).collect()
    }

    /// The connections that a workload's callers share.
    ///
    /// # Errors
    /// If it does not answer.
    pub(crate) async fn drivers(&self, workload: &Workload) -> Result<Vec<Driver>, String> {
        match self.kind {
            Kind::Kv | Kind::KvRedb | Kind::KvFiles | Kind::KvLease | Kind::KvAsync | Kind::Echo => {
                kv::drivers(self).await
            }
            Kind::KvUnary => kv::unary_drivers(self).await,
            Kind::Etcd => etcd::drivers(self).await,
            Kind::RedisWait => redis::drivers(self, workload.out as usize, 1).await,
            Kind::Redis => redis::drivers(self, redis::SHARED_CONNECTIONS, 0).await,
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

/// Starts a program with its output in a file beside its data.
fn spawn(mut command: Command, package: &str, output: &Path) -> Result<Process, String> {
    let file = File::create(output).map_err(|error| format!("{}: {error}", output.display()))?;
    let both = file.try_clone().map_err(|error| error.to_string())?;
    let child = command.stdin(Stdio::null()).stdout(file).stderr(both).spawn();
    child.map(Process).map_err(|error| missing(&command, package, &error))
}

/// The first line of a program's version output.
fn version(program: &str, package: &str) -> Result<String, String> {
    let mut command = Command::new(program);
    command.arg("--version");
    let output = command.output().map_err(|error| missing(&command, package, &error))?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    Ok(text.lines().next().unwrap_or("of an unknown version").to_owned())
}

fn missing(command: &Command, package: &str, error: &std::io::Error) -> String {
    let program = command.get_program().to_string_lossy().into_owned();
    format!("{program} can't be run ({error}): it comes with {package}")
}
