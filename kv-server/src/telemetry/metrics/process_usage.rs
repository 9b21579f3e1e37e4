//! Resource usage of this process as the system reports it, for metrics and for status responses.
//!
//! Linux only. *Not included*: context switches of threads that have ended (in a running node only short-lived ones do,
//! such as `log-next`), and usage of each node where several share a process. Written bytes are missing because Linux
//! counts whole folios of the page cache for every small write (measured: 550 KiB for a block of 6 KiB); the node
//! counts those of its log itself.

/// Usage since the process started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ProcessUsage {
    /// The process id.
    pub(crate) process: u64,
    /// Start time, in clock ticks since the system started.
    pub(crate) started: u64,
    /// CPU time in microseconds.
    pub(crate) cpu_micros: u64,
    /// Voluntary context switches of its threads.
    pub(crate) voluntary_switches: u64,
    /// Resident memory in bytes.
    pub(crate) resident_bytes: u64,
}

/// Usage of this process; `None` if the system does not report it.
pub(crate) fn of_this_process() -> Option<ProcessUsage> {
    #[cfg(target_os = "linux")]
    {
        read().inspect_err(|error| tracing::debug!(%error, "the system does not tell what this process uses")).ok()
    }
    #[cfg(not(target_os = "linux"))]
    None
}

/// Number of files and sockets that are open, and that may be open; `None` if the system does not report it.
pub(crate) fn files() -> Option<(u64, u64)> {
    #[cfg(target_os = "linux")]
    {
        let open = procfs::process::Process::myself().and_then(|process| process.fd_count()).ok()?;
        Some((open as u64, crate::support::open_files::open_files_max()))
    }
    #[cfg(not(target_os = "linux"))]
    None
}

/// Start time in seconds since 1970; `None` if the system does not report it.
pub(crate) fn started_unix_seconds() -> Option<f64> {
    #[cfg(target_os = "linux")]
    {
        let ticks = procfs::process::Process::myself().and_then(|process| process.stat()).ok()?.starttime;
        let booted = procfs::boot_time_secs().ok()?;
        Some(booted as f64 + ticks as f64 / procfs::ticks_per_second() as f64)
    }
    #[cfg(not(target_os = "linux"))]
    None
}

#[cfg(target_os = "linux")]
fn read() -> procfs::ProcResult<ProcessUsage> {
    let process = procfs::process::Process::myself()?;
    let stat = process.stat()?;
    let cpu = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    let cpu_micros =
        u64::try_from(cpu.tv_sec).unwrap_or(0) * 1_000_000 + u64::try_from(cpu.tv_nsec).unwrap_or(0) / 1_000;
    let mut voluntary_switches = 0;
    for thread in process.tasks()? {
        // Threads that end in the meantime are not counted.
        let status = thread.and_then(|thread| thread.status());
        voluntary_switches += status.ok().and_then(|status| status.voluntary_ctxt_switches).unwrap_or(0);
    }
    Ok(ProcessUsage {
        process: u64::try_from(stat.pid).unwrap_or(0),
        started: stat.starttime,
        cpu_micros,
        voluntary_switches,
        resident_bytes: stat.rss * procfs::page_size(),
    })
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn usage_grows_with_work() {
        let before = of_this_process().expect("Linux tells");
        assert_eq!(before.process, u64::from(std::process::id()));
        assert!(before.resident_bytes > 100_000);
        assert!(before.started > 0);
        let mut after = before;
        // Runs until the difference is visible, so that the test ends on fast and slow machines alike.
        while after.cpu_micros == before.cpu_micros {
            after = of_this_process().expect("Linux tells");
        }
        assert!(after.cpu_micros > before.cpu_micros);
        assert_eq!((after.process, after.started), (before.process, before.started));
    }
}
