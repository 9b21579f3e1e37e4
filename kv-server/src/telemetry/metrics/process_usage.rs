//! The resource usage of this process as reported by the operating system, for metrics and status responses.
//!
//! Only Linux is supported. Usage is not broken down by node when several nodes share a process. Bytes written are
//! omitted, because Linux counts whole page cache folios for every small write (550 KiB was measured for a 6 KiB
//! block). The node counts its WAL writes itself instead.

use kv_proto::v1::ProcessUsage;

/// Returns the resource usage of this process, or `None` if the system doesn't report it.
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

/// Returns the number of open file descriptors and their limit, or `None` if the system doesn't report them.
pub(crate) fn files() -> Option<(u64, u64)> {
    #[cfg(target_os = "linux")]
    {
        let open = procfs::process::Process::myself().and_then(|process| process.fd_count()).ok()?;
        Some((open as u64, crate::support::open_files::open_files_max()))
    }
    #[cfg(not(target_os = "linux"))]
    None
}

/// Returns the start time of the process in seconds since the Unix epoch, or `None` if the system doesn't report it.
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
    let cpu_micros = std::time::Duration::try_from(cpu).unwrap_or_default().as_micros() as u64;

    // `/proc` only reports context switches in per-thread files, and an application that embeds a node may have
    // thousands of threads.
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
        // Spin until the CPU time changes, so that the test works on both fast and slow machines.
        while after.cpu_micros == before.cpu_micros {
            after = of_this_process().expect("Linux tells");
        }
        assert!(after.cpu_micros > before.cpu_micros);
        assert_eq!((after.process, after.started), (before.process, before.started));
    }

    /// Context switches are exported as a counter, so the total must not decrease when a thread exits.
    #[test]
    fn a_threads_context_switches_still_count_after_it_exits() {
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
