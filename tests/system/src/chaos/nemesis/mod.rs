//! The nemeses, or fault injectors. Each one injects a fault, holds it for a while, and undoes it. Any of them can be
//! active concurrently.
//!
//! A process or disk fault reserves its node, so that only one such fault affects a node at a time. Network faults can
//! overlap. Every nemesis undoes its fault, even if the run ends in the meantime.

mod application;
mod backup;
mod clock;
mod corruption;
mod disk;
mod members;
mod network;
mod power;
mod process;
mod slow;
mod slow_node;
mod split;
mod sync;
mod transfer;
pub(super) mod upgrade;

use std::{fmt, time::Duration};

use tokio::time::sleep;

use crate::chaos::{
    application::processes::can_find_connections,
    machines::{
        client_proxies::Effect,
        tools::{self, Tool},
    },
    world::World,
};

/// A fault injector, which Jepsen calls a nemesis. Each variant injects one kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Nemesis {
    Kill,
    KillAll,
    Pause,
    Starve,
    Partition,
    OneWay,
    Bridge,
    Flap,
    Loss,
    Slow,
    Cut,
    Stall,
    DiskFull,
    SyncFails,
    SyncSlow,
    Power,
    PowerAll,
    Clock,
    Transfer,
    Flip,
    LogFlip,
    Wipe,
    IndexLost,
    Upgrade,
    Replace,
    Join,
    Drain,
    Split,
    Backup,
    SlowNode,
    Isolate,
    AppPause,
    AppKill,
    AppCut,
    AppAnswers,
}

/// Something that a nemesis needs from the machine or the cluster setup in order to run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Requirement {
    Root,
    /// Each node must run in its own network namespace.
    Namespaces,
    /// Connections between nodes must go through proxies.
    Proxies,
    /// Each node must have its own disk image.
    Disks,
    /// The nodes must get their wall clock from libfaketime.
    Clocks,
    /// strace must be installed.
    Strace,
    /// The nodes must take a checkpoint every second, so that faults hit checkpoint files and their indexes.
    Checkpoints,
    /// An older server binary must be given with `--older`.
    Older,
    /// The nodes must connect to each other directly, without proxies.
    Direct,
    /// It must be possible to block traffic between nodes, either with network namespaces or with proxies.
    Links,
    /// The user must supply an application command after `--`.
    Command,
    /// The nodes' client ports must be behind proxies. These carry the traffic of the application under test, and the
    /// calls that nodes forward to each other.
    ClientProxies,
}

impl Nemesis {
    /// The nemeses that `--application-faults` enables.
    pub(crate) const OF_APPLICATION: [Self; 5] =
        [Self::Isolate, Self::AppPause, Self::AppKill, Self::AppCut, Self::AppAnswers];

    /// The nemeses that `--nemesis all` enables.
    pub(crate) const OF_CLUSTER: [Self; 29] = [
        Self::Kill,
        Self::KillAll,
        Self::Pause,
        Self::Starve,
        Self::Partition,
        Self::OneWay,
        Self::Bridge,
        Self::Flap,
        Self::Loss,
        Self::Slow,
        Self::Cut,
        Self::DiskFull,
        Self::SyncFails,
        Self::SyncSlow,
        Self::Power,
        Self::PowerAll,
        Self::Clock,
        Self::Transfer,
        Self::Flip,
        Self::LogFlip,
        Self::Wipe,
        Self::IndexLost,
        Self::Upgrade,
        Self::Replace,
        Self::Join,
        Self::Drain,
        Self::Split,
        Self::Backup,
        Self::SlowNode,
    ];

    /// Returns all fault injectors, including those that `--nemesis all` leaves out: the application faults and
    /// `Stall`. `Stall` needs proxies, which can't be combined with network namespaces.
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        Self::OF_CLUSTER.into_iter().chain([Self::Stall]).chain(Self::OF_APPLICATION)
    }

    /// Returns the nemesis's name, as used on the command line and in histories.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Kill => "kill",
            Self::KillAll => "kill-all",
            Self::Pause => "pause",
            Self::Starve => "starve",

            Self::Partition => "partition",
            Self::OneWay => "one-way",
            Self::Bridge => "bridge",
            Self::Flap => "flap",
            Self::Loss => "loss",
            Self::Slow => "slow",
            Self::Cut => "cut",
            Self::Stall => "stall",

            Self::DiskFull => "disk-full",
            Self::SyncFails => "sync-fails",
            Self::SyncSlow => "sync-slow",
            Self::SlowNode => "slow-node",
            Self::Power => "power",
            Self::PowerAll => "power-all",

            Self::Clock => "clock",
            Self::Transfer => "transfer",

            Self::Flip => "flip",
            Self::LogFlip => "log-flip",
            Self::Wipe => "wipe",
            Self::IndexLost => "index-lost",

            Self::Upgrade => "upgrade",
            Self::Replace => "replace",
            Self::Join => "join",
            Self::Drain => "drain",
            Self::Split => "split",
            Self::Backup => "backup",

            Self::Isolate => "isolate",
            Self::AppPause => "app-pause",
            Self::AppKill => "app-kill",
            Self::AppCut => "app-cut",
            Self::AppAnswers => "app-answers",
        }
    }

    pub(crate) fn named(name: &str) -> Option<Self> {
        Self::all().find(|nemesis| nemesis.name() == name)
    }

    /// Returns a one-line description of the nemesis, for `--list`.
    pub(crate) fn description(self) -> &'static str {
        match self {
            Self::Kill => "kill -9 of the node that leads most shards; the time to the next write is measured",
            Self::KillAll => "kill -9 of all nodes at once",
            Self::Pause => "SIGSTOP of a node for up to 8 s, the busiest node half of the time",
            Self::Starve => "a node is starved of CPU: it runs a tenth of the time or less",

            Self::Partition => "the network is split in two; clients reach all nodes or only the majority",
            Self::OneWay => "one node can't send to the other nodes, or can't receive from them",
            Self::Bridge => "the network is split into two halves that share one node",
            Self::Flap => "one node's links break and heal several times a second",
            Self::Loss => "up to 40 % of all packets to all nodes are dropped",
            Self::Slow => "traffic between two nodes, or to and from one node, is delayed by up to 400 ms",
            Self::Cut => "all connections between nodes are cut, several times",
            Self::Stall => {
                "the calls that a node forwards on its open connections arrive up to 12 s late; not in `all`"
            }

            Self::DiskFull => "a node's disk is filled: below the reserve, or to the last byte",
            Self::SyncFails => "a node's next fdatasync fails with EIO",
            Self::SyncSlow => "each fdatasync of a node takes up to 700 ms longer",
            Self::SlowNode => "the node that leads most shards gets a slow disk; it must transfer its leaderships",
            Self::Power => "a node loses power, and with it all data that the kernel had not written to disk",
            Self::PowerAll => "all nodes lose power at the same time",

            Self::Clock => "a node's wall clock jumps by up to a year, forwards or backwards",
            Self::Transfer => "several leadership transfers run concurrently",

            Self::Flip => {
                "bits flip in the key index and the checkpoints of a minority, and once in a WAL: that node stays down"
            }
            Self::LogFlip => "a bit flips in a node's WAL; the node must refuse to start until it is flipped back",
            Self::Wipe => "a data directory disappears; the node must refuse to start until it is put back",

            Self::Replace => "a node leaves, or its disk is lost, and a new one joins in its place",
            Self::Join => "up to two more nodes join; then any node leaves, or its disk is lost and it is removed",
            Self::Drain => "a node is drained, until it is empty or for up to 20 s, and then filled again",
            Self::Split => "a shard is split in two",
            Self::Backup => "a backup is taken during transactions, restored on five new nodes, and checked",
            Self::Upgrade => {
                "an aged cluster is upgraded node by node; some are rolled back while an older one remains"
            }
            Self::IndexLost => "a key index is deleted; the node must rebuild it and serve every key",

            Self::Isolate => "a leader is cut off from its followers but not its clients, which loses async writes",
            Self::AppPause => "SIGSTOP of all copies of your command but one, then of that one, for --app-pause-secs",
            Self::AppKill => "kill -9 of a copy of your command, which is then started again",
            Self::AppCut => "a copy of your command reaches no node for up to 7 s; its requests arrive afterwards",
            Self::AppAnswers => "the requests of a copy of your command arrive, and their answers are lost for 6 s",
        }
    }

    /// Returns what the nemesis needs from the machine and the cluster setup.
    pub(crate) fn requirements(self) -> &'static [Requirement] {
        match self {
            Self::Kill | Self::KillAll | Self::Pause | Self::Starve | Self::Transfer => &[],
            Self::Flip | Self::LogFlip | Self::Wipe => &[],
            Self::IndexLost => &[Requirement::Checkpoints],
            Self::Upgrade => &[Requirement::Older],
            Self::Replace | Self::Join => &[Requirement::Direct],
            Self::Drain | Self::Split | Self::Backup => &[],
            // With namespaces, these drop packets. Otherwise, proxies hold back the data.
            Self::Partition | Self::OneWay | Self::Bridge | Self::Flap | Self::Isolate => &[Requirement::Links],
            Self::Loss => &[Requirement::Root, Requirement::Namespaces],
            Self::Slow | Self::Cut => &[Requirement::Proxies],
            Self::Stall => &[Requirement::ClientProxies],
            Self::DiskFull => &[Requirement::Root, Requirement::Disks],
            Self::Power | Self::PowerAll => &[Requirement::Root, Requirement::Disks, Requirement::Checkpoints],
            Self::SyncFails | Self::SyncSlow | Self::SlowNode => &[Requirement::Strace],
            Self::Clock => &[Requirement::Clocks],
            Self::AppPause | Self::AppKill => &[Requirement::Command],
            Self::AppCut | Self::AppAnswers => &[Requirement::Command, Requirement::ClientProxies],
        }
    }

    /// Returns the reason the nemesis can't run on this machine, or `None` if it can.
    pub(crate) fn unavailable_reason(self, namespaces: bool) -> Option<String> {
        self.requirements().iter().find_map(|need| need.unavailable_reason(namespaces))
    }

    /// Injects this nemesis's fault once, keeps it active for a while, and undoes it. Returns `false` if there was
    /// nothing to do or the fault had no effect. Such a fault is not counted.
    async fn round(self, world: &World, random: &mut fastrand::Rng) -> Result<bool, String> {
        match self {
            Self::Kill => process::kill(world, random).await,
            Self::KillAll => process::kill_all(world, random).await,
            Self::Pause => process::pause(world, random).await,
            Self::Starve => process::starve(world, random).await,

            Self::Partition => network::partition(world, random).await,
            Self::OneWay => network::one_way(world, random).await,
            Self::Bridge => network::bridge(world, random).await,
            Self::Flap => network::flap(world, random).await,
            Self::Loss => network::loss(world, random).await,
            Self::Slow => slow::slow(world, random).await,
            Self::Cut => slow::cut(world, random).await,
            Self::Stall => slow::stall(world, random).await,

            Self::DiskFull => disk::full(world, random).await,
            Self::SyncFails => sync::fails(world, random).await,
            Self::SyncSlow => sync::slow(world, random).await,
            Self::SlowNode => slow_node::slow_disk(world, random).await,
            Self::Power => power::one(world, random).await,
            Self::PowerAll => power::all(world, random).await,

            Self::Clock => clock::jump(world, random).await,
            Self::Transfer => transfer::inject_faults(world, random).await,

            Self::Flip => corruption::flip(world, random).await,
            Self::LogFlip => corruption::log_flip(world, random).await,
            Self::Wipe => corruption::wipe(world, random).await,
            Self::IndexLost => corruption::index_lost(world, random).await,

            Self::Upgrade => upgrade::swap_binary(world, random).await,
            Self::Replace => members::replace(world, random).await,
            Self::Join => members::join(world, random).await,
            Self::Drain => members::drain(world, random).await,
            Self::Split => split::split(world, random).await,
            Self::Backup => backup::drill(world).await,

            Self::Isolate => network::isolate(world, random).await,
            Self::AppPause => application::pause(world, random).await,
            Self::AppKill => application::kill(world, random).await,
            Self::AppCut => application::disconnect(world, random, Effect::Partitioned).await,
            Self::AppAnswers => application::disconnect(world, random, Effect::AnswersLost).await,
        }
    }
}

impl fmt::Display for Nemesis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl Requirement {
    fn unavailable_reason(self, namespaces: bool) -> Option<String> {
        match self {
            Self::Root => (!tools::is_root()).then(|| "it needs root".to_owned()),
            Self::Namespaces => (!namespaces).then(|| "it needs network namespaces".to_owned()),
            Self::Proxies | Self::Checkpoints | Self::Older | Self::Direct | Self::Links => None,
            Self::Command => (!cfg!(target_os = "linux")).then(|| "it needs Linux".to_owned()),
            Self::ClientProxies => (!can_find_connections()).then(|| "it needs Linux with sock_diag".to_owned()),
            Self::Disks => [Tool::MkfsExt4, Tool::Losetup].into_iter().find_map(Tool::missing),
            Self::Clocks => Tool::Libfaketime.missing(),
            Self::Strace => Tool::Strace.missing(),
        }
    }
}

/// Delay before a nemesis checks again whether it can inject its fault.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Runs `nemesis` repeatedly until the run stops. Before each round, waits for a random number of milliseconds from the
/// range `pause`.
pub(crate) async fn repeat(
    nemesis: Nemesis,
    world: &World,
    mut random: fastrand::Rng,
    pause: std::ops::Range<u64>,
) -> Result<(), String> {
    loop {
        world.hold(Duration::from_millis(random.u64(pause.clone()))).await;
        if world.is_stopping.get() {
            return Ok(());
        }
        if application::must_wait(nemesis, world) {
            // Afterwards, wait a full interval between faults, so that the resumed copies can finish what they were
            // about to do.
            while application::must_wait(nemesis, world) {
                sleep(RETRY_DELAY).await;
            }
            continue;
        }

        world.begin_round();
        let did = nemesis.round(world, &mut random).await;
        world.end_round();
        if did.is_err() {
            // Stop the run, because without this nemesis it no longer tests what was requested.
            world.is_stopping.set(true);
        }
        if !did.map_err(|error| format!("{nemesis}: {error}"))? {
            sleep(RETRY_DELAY).await;
        }
    }
}
