//! Measures the resource usage of processes, and the raw fsync performance of the disk.

use std::{
    fs::File,
    io::{Seek, SeekFrom, Write},
    path::Path,
    time::{Duration, Instant},
};

use kv_bench::{kind::Kind, results::Setup};
use procfs::{CpuInfo, Current, Meminfo, process::Process};

use crate::{options::Args, systems};

/// The combined resource usage of a set of processes since they started.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Usage {
    /// CPU time used, with a resolution of 10 ms per process. Includes child processes that have exited, such as
    /// Valkey's append-only file rewrites.
    pub(crate) cpu: Duration,
    /// Bytes read through system calls (`rchar` in `/proc`). `written_bytes` likewise counts the bytes written
    /// (`wchar`).
    pub(crate) read_bytes: u64,
    pub(crate) written_bytes: u64,
    /// Bytes that the kernel read from the storage device on behalf of the processes.
    pub(crate) device_bytes: u64,
    /// Current resident memory of the processes, in bytes.
    pub(crate) resident_bytes: u64,
}

impl Usage {
    /// Reads and sums the resource usage of the processes with the given ids.
    ///
    /// # Errors
    /// Fails if any of the processes has exited.
    pub(crate) fn of(processes: &[u32]) -> Result<Self, String> {
        let mut sum = Self::default();
        for process in processes {
            let one = read(*process).map_err(|error| format!("process {process} is not to be read: {error}"))?;
            sum.cpu += one.cpu;
            sum.read_bytes += one.read_bytes;
            sum.written_bytes += one.written_bytes;
            sum.device_bytes += one.device_bytes;
            sum.resident_bytes += one.resident_bytes;
        }
        Ok(sum)
    }

    /// Returns the usage accumulated since the measurement `before`. Resident memory is the current value, not a
    /// difference.
    pub(crate) fn since(&self, before: &Self) -> Self {
        Self {
            cpu: self.cpu.saturating_sub(before.cpu),
            read_bytes: self.read_bytes.saturating_sub(before.read_bytes),
            written_bytes: self.written_bytes.saturating_sub(before.written_bytes),
            device_bytes: self.device_bytes.saturating_sub(before.device_bytes),
            resident_bytes: self.resident_bytes,
        }
    }
}

/// Returns the total CPU time of the live threads of the given processes, precise enough to measure a single scan.
/// Threads that have exited are not counted, so use this only for short tasks that spawn no threads.
///
/// # Errors
/// Fails if any of the processes has exited.
pub(crate) fn cpu_of_threads(processes: &[u32]) -> Result<Duration, String> {
    let mut nanos = 0;
    for process in processes {
        let tasks = Process::new(i32::try_from(*process).unwrap_or(i32::MAX)).and_then(|process| process.tasks());
        let tasks = tasks.map_err(|error| format!("process {process} is not to be read: {error}"))?;
        nanos += tasks.filter_map(|task| task.ok()?.schedstat().ok()).map(|stat| stat.sum_exec_runtime).sum::<u64>();
    }
    Ok(Duration::from_nanos(nanos))
}

/// Checks whether any of the given processes has a child process, as Valkey does while it rewrites its append-only
/// file.
pub(crate) fn has_child(processes: &[u32]) -> bool {
    let all = procfs::process::all_processes().into_iter().flatten();
    all.filter_map(|process| process.ok()?.stat().ok()).any(|stat| processes.contains(&stat.ppid.unsigned_abs()))
}

fn read(process: u32) -> procfs::ProcResult<Usage> {
    let process = Process::new(i32::try_from(process).unwrap_or(i32::MAX))?;
    let stat = process.stat()?;
    if stat.state == 'Z' {
        return Err(procfs::ProcError::Other("it has ended".to_owned()));
    }

    let io = process.io()?;
    let ticks = (stat.utime + stat.stime) as f64 + (stat.cutime + stat.cstime) as f64;
    Ok(Usage {
        cpu: Duration::from_secs_f64(ticks / procfs::ticks_per_second() as f64),
        read_bytes: io.rchar,
        written_bytes: io.wchar,
        device_bytes: io.read_bytes,
        resident_bytes: stat.rss * procfs::page_size(),
    })
}

/// Describes the benchmark environment: this machine, the disk that holds `directory`, and the server versions of the
/// given systems.
///
/// # Errors
/// Fails if a server binary is missing, or if the directory is not writable.
pub(crate) fn setup(args: &Args, kinds: &[Kind], directory: &Path) -> Result<Setup, String> {
    let version = |is_it: fn(Kind) -> bool| {
        kinds.iter().find(|kind| is_it(**kind)).map(|kind| systems::version_of(*kind, args)).transpose()
    };
    Ok(Setup {
        kv: version(|kind| kind.is_kv() && kind != Kind::KvBaseline)?,
        baseline: version(|kind| kind == Kind::KvBaseline)?,
        etcd: version(|kind| kind == Kind::Etcd)?,
        nats: version(|kind| kind == Kind::Nats)?,
        redis: version(|kind| kind == Kind::Valkey)?,
        machine: machine(directory)?,
        disk: disk_syncs(directory)?,
    })
}

/// Returns a human-readable description of this machine's CPUs and memory, and of the file system that holds
/// `directory`.
///
/// # Errors
/// Fails if the information cannot be read from `/proc`.
fn machine(directory: &Path) -> Result<String, String> {
    let directory = directory.canonicalize().map_err(|error| format!("{}: {error}", directory.display()))?;
    let read = || {
        let cpus = CpuInfo::current()?;
        let memory = Meminfo::current()?.mem_total;
        let is_virtual = cpus.flags(0).is_some_and(|flags| flags.contains(&"hypervisor"));
        let mounts = procfs::mounts()?.into_iter().filter(|mount| directory.starts_with(&mount.fs_file));
        let mount = mounts.max_by_key(|mount| mount.fs_file.len());
        Ok::<_, procfs::ProcError>(format!(
            "{} {}CPUs ({}), {:.0} GiB of memory, {}",
            cpus.num_cores(),
            if is_virtual { "virtual " } else { "" },
            cpus.model_name(0).unwrap_or("unknown model"),
            memory as f64 / f64::from(1 << 30),
            mount.map_or("an unknown file system".to_owned(), |mount| mount.fs_vfstype),
        ))
    };
    read().map_err(|error| format!("this machine can't be described: {error}"))
}

/// Block size for the raw disk benchmark, in which one thread repeatedly overwrites a block of a zero-filled file and
/// syncs it.
const SYNC_BLOCK_BYTES: usize = 8_192;
const SYNC_FILE_BLOCKS: u64 = 1_024;
const SYNC_SECS: u64 = 1;

/// Benchmarks the disk that holds `directory`, and returns a human-readable summary of its fdatasync rate and latency.
///
/// # Errors
/// Fails if the test file cannot be written.
fn disk_syncs(directory: &Path) -> Result<String, String> {
    let path = directory.join("syncs");
    let mut file = File::create(&path).map_err(|error| format!("{}: {error}", path.display()))?;
    let said = sync_loop(&mut file).map_err(|error| format!("{}: {error}", path.display()));
    // Remove the file explicitly, because the run's directory is only cleaned up if it is temporary.
    std::fs::remove_file(&path).map_err(|error| error.to_string())?;
    said
}

fn sync_loop(file: &mut File) -> std::io::Result<String> {
    let block = vec![0x5a; SYNC_BLOCK_BYTES];
    file.write_all(&vec![0; SYNC_BLOCK_BYTES * SYNC_FILE_BLOCKS as usize])?;
    file.sync_all()?;
    let began = Instant::now();
    let mut micros = Vec::new();
    let mut number = 0_u64;
    while began.elapsed() < Duration::from_secs(SYNC_SECS) {
        file.seek(SeekFrom::Start(number % SYNC_FILE_BLOCKS * SYNC_BLOCK_BYTES as u64))?;
        let sync = Instant::now();
        file.write_all(&block)?;
        file.sync_data()?;
        micros.push(sync.elapsed().as_micros());
        number += 1;
    }
    micros.sort_unstable();
    let at = |share: f64| micros[((micros.len() - 1) as f64 * share) as usize];
    Ok(format!(
        "{:.0} writes of {SYNC_BLOCK_BYTES} B with fdatasync a second, p50 {} us, p99 {} us",
        number as f64 / began.elapsed().as_secs_f64(),
        at(0.5),
        at(0.99)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_process_uses_something() {
        let usage = Usage::of(&[std::process::id()]).unwrap();
        assert!(usage.resident_bytes > 0);
        assert!(Usage::of(&[u32::MAX]).is_err());
        assert!(cpu_of_threads(&[u32::MAX]).is_err());
    }
}
