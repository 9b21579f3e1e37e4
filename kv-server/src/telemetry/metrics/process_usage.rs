//! Resource usage of this process as the system reports it, for metrics and for status responses.
//!
//! Linux only. *Not included*: usage of each node where several share a process. Written bytes are missing because Linux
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
        read()
            .inspect_err(|error| tracing::debug!(%error, "the system does not report this process's resource usage"))
            .ok()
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
    use nix::sys::resource::{UsageWho, getrusage};

    let stat = procfs::process::Process::myself()?.stat()?;
    let cpu = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    let cpu_micros =
        u64::try_from(cpu.tv_sec).unwrap_or(0) * 1_000_000 + u64::try_from(cpu.tv_nsec).unwrap_or(0) / 1_000;

    // `/proc` has the switches only in a file for each thread, and a program that embeds a node may have thousands.
    let usage = getrusage(UsageWho::RUSAGE_SELF).map_err(std::io::Error::from)?;
    let voluntary_switches = u64::try_from(usage.voluntary_context_switches()).unwrap_or(0);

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

    /// The metric is a counter, so it must not fall when a thread ends.
    #[test]
    fn the_switches_of_a_thread_still_count_after_its_end() {
        let switches = || of_this_process().expect("Linux tells").voluntary_switches;
        let sleeper = std::thread::spawn(move || {
            for _ in 0..1_000 {
                std::thread::sleep(std::time::Duration::from_micros(1));
            }
            switches()
        });

        let before_its_end = sleeper.join().expect("it only sleeps");
        assert!(before_its_end > 0);
        assert!(switches() >= before_its_end);
    }
}
