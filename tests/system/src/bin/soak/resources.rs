//! Samples the resource usage of the nodes, the clients and the backup store, and applies the [`growth`](crate::growth)
//! rule to each series.
//!
//! The WAL has a fixed limit instead. An idle shard may keep the oldest segment until the WAL reaches 512 MiB, so its
//! size is a sawtooth whose period is longer than the rule's windows.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io::Write,
    path::{Path, PathBuf},
    time::Duration,
};

use kv_tests::harness::usage;

use crate::{
    cluster::{Cluster, MEMORY_BYTES, NODES},
    growth::Levels,
    monitor::Monitor,
};

const MIB: u64 = 1 << 20;
/// Maximum size of a WAL: the 512 MiB at which it asks shards to release old segments, eight spares, and four segments
/// that may be written until the shards have done so.
const WAL_BYTES_MAX: u64 = (512 + (8 + 4) * 16) * MIB;
/// The name of the backup store in the run's directory.
pub(crate) const STORE: &str = "backups";

/// A measured quantity that must level off.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Resource {
    /// Resident memory, in bytes.
    Memory,
    /// Open file descriptors, minus one for each existing data file that is open. Those vary with compactions, and
    /// would hide a slow leak of sockets or deleted files.
    Descriptors,
    /// Number of files outside the WAL.
    Files,
    /// Size of the WAL, including its spare segments, in bytes.
    Wal,
    /// Size of all files outside the WAL, in bytes.
    Disk,
}

impl Resource {
    /// Returns the growth that is tolerated however low the usage is.
    fn tolerance_min(self) -> u64 {
        match self {
            Self::Memory => 12 * MIB,
            Self::Descriptors => 6,
            // Each shard's deltas accumulate until about eight are compacted.
            Self::Files => 30,
            Self::Wal => WAL_BYTES_MAX,
            Self::Disk => 24 * MIB,
        }
    }

    fn format(self, value: u64) -> String {
        match self {
            Self::Memory | Self::Wal | Self::Disk => format!("{} MiB", value / MIB),
            Self::Descriptors | Self::Files => value.to_string(),
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Memory => "memory",
            Self::Descriptors => "descriptors",
            Self::Files => "files",
            Self::Wal => "WAL",
            Self::Disk => "disk",
        }
    }
}

/// The measurements of a run.
pub(crate) struct Samples {
    csv: File,
    store: PathBuf,
    /// The samples that are checked for growth, by resource and by its user, such as `node 1`.
    steady: BTreeMap<(Resource, String), Vec<u64>>,
    /// For each resource, its highest usage on any node in the latest sample.
    latest: BTreeMap<Resource, u64>,
    /// The last known CPU time of each process that has been sampled, including this one.
    cpu: BTreeMap<u32, Duration>,
    /// The resources that have exceeded their fixed limits. Each is reported only once.
    exceeded: BTreeSet<Resource>,
    /// The highest number of WAL segments that any node has released.
    pub(crate) released_segments: u64,
}

impl Samples {
    /// Creates `samples.csv` in the run's `directory`.
    pub(crate) fn new(directory: &Path) -> Result<Self, String> {
        let mut csv = File::create(directory.join("samples.csv")).map_err(|error| error.to_string())?;
        writeln!(csv, "seconds,is_checked,user,resource,value").map_err(|error| error.to_string())?;
        Ok(Self {
            csv,
            store: directory.join(STORE),
            steady: BTreeMap::new(),
            latest: BTreeMap::new(),
            cpu: BTreeMap::new(),
            exceeded: BTreeSet::new(),
            released_segments: 0,
        })
    }

    /// Measures all resources once. The values are later checked for growth if `is_checked` is set.
    pub(crate) fn take(&mut self, cluster: &Cluster, monitor: &Monitor, is_checked: bool) {
        let mut values = Vec::new();
        self.latest.clear();
        for node in 1..=NODES {
            let measured = cluster.process(node).and_then(|process| self.measure_node(process, &cluster.data(node)));
            for (resource, value) in measured.into_iter().flatten() {
                self.latest.entry(resource).and_modify(|highest| *highest = value.max(*highest)).or_insert(value);
                values.push((resource, format!("node {node}"), value));
            }
        }

        if let Ok(own) = usage::usage(std::process::id()) {
            self.cpu.insert(std::process::id(), own.cpu);
            values.push((Resource::Memory, "clients".to_owned(), own.resident_bytes));
            values.push((Resource::Descriptors, "clients".to_owned(), own.files));
        }
        values.push((Resource::Disk, "backups".to_owned(), file_sizes(&self.store).values().sum()));

        for (resource, user, value) in values {
            let line = format!("{},{is_checked},{user},{},{value}\n", monitor.elapsed().as_secs(), resource.name());
            // The file only serves to diagnose a failure.
            let _written = self.csv.write_all(line.as_bytes());
            if is_checked {
                self.steady.entry((resource, user)).or_default().push(value);
            }
        }

        // The manual advises a container limit of twice the budget.
        for (resource, limit) in [(Resource::Memory, 2 * MEMORY_BYTES), (Resource::Wal, WAL_BYTES_MAX)] {
            if self.latest.get(&resource).is_some_and(|value| *value > limit) && self.exceeded.insert(resource) {
                monitor.fail(format_args!("a node's {} exceeds {}", resource.name(), resource.format(limit)));
            }
        }
    }

    /// Measures a node. Returns `None` if its process has exited.
    fn measure_node(&mut self, process: u32, data: &Path) -> Option<[(Resource, u64); 5]> {
        let usage = usage::usage(process).ok().filter(|usage| usage.resident_bytes > 0)?;
        self.cpu.insert(process, usage.cpu);

        let files = file_sizes(data);
        let descriptors = fs::read_dir(format!("/proc/{process}/fd")).ok()?.flatten();
        let targets: Vec<_> = descriptors.filter_map(|descriptor| fs::read_link(descriptor.path()).ok()).collect();
        let open_files: BTreeSet<_> = targets.iter().filter(|target| files.contains_key(*target)).collect();

        let log = data.join("log");
        let wal = || files.iter().filter(|(path, _)| path.starts_with(&log));
        let wal_bytes: u64 = wal().map(|(_, bytes)| bytes).sum();
        // Segments are numbered from 1, and a released segment is deleted or gets a new number.
        let oldest = wal().filter_map(|(path, _)| path.file_stem()?.to_str()?.parse::<u64>().ok()).min();
        self.released_segments = self.released_segments.max(oldest.unwrap_or(0).saturating_sub(1));

        Some([
            (Resource::Memory, usage.resident_bytes),
            (Resource::Descriptors, (targets.len() - open_files.len()) as u64),
            (Resource::Files, (files.len() - wal().count()) as u64),
            (Resource::Wal, wal_bytes),
            (Resource::Disk, files.values().sum::<u64>() - wal_bytes),
        ])
    }

    /// Returns the CPU time that the nodes and the clients have used, not counting `kv` commands.
    pub(crate) fn cpu(&self) -> Duration {
        self.cpu.values().sum()
    }

    /// Describes the highest usage of each resource on any node in the latest sample.
    pub(crate) fn describe_latest(&self) -> String {
        let parts =
            self.latest.iter().map(|(resource, value)| format!("{} {}", resource.name(), resource.format(*value)));
        parts.collect::<Vec<_>>().join(", ")
    }

    /// Prints the levels of each series. If `is_enforced` is set, a series that grows or is too short fails the run.
    pub(crate) fn check_growth(&self, monitor: &Monitor, is_enforced: bool) {
        for ((resource, user), series) in &self.steady {
            let levels = Levels::of(series);
            let shown = levels.map(|levels| levels.0.map(|level| resource.format(level)).join(", then "));
            let line = format!("{} of {user}: {}", resource.name(), shown.as_deref().unwrap_or("too few samples"));
            if is_enforced && levels.is_none_or(|levels| levels.is_growing(resource.tolerance_min())) {
                monitor.fail(format_args!("usage does not level off: {line}"));
            } else if levels.is_some() {
                monitor.log(line);
            }
        }
    }
}

/// Returns the size of each file under `directory`. Skips files that are deleted in the meantime.
fn file_sizes(directory: &Path) -> BTreeMap<PathBuf, u64> {
    let mut sizes = BTreeMap::new();
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => sizes.extend(file_sizes(&entry.path())),
            Ok(metadata) => _ = sizes.insert(entry.path(), metadata.len()),
            Err(_) => {}
        }
    }
    sizes
}
