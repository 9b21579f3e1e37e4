//! Reads a process's resource usage from Linux's `/proc` file system.

use std::{fs, time::Duration};

/// A sample of a process's memory usage, open file count and cumulative CPU time.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    /// Resident set size of the process, in bytes.
    pub resident_bytes: u64,
    /// Number of open file descriptors, including sockets.
    pub files: u64,
    /// CPU time used since the process started, with a resolution of 10 ms.
    pub cpu: Duration,
}

/// Returns the current resource usage of the process with the given id.
///
/// # Errors
/// Fails if the process no longer exists.
pub fn usage(process: u32) -> Result<Usage, String> {
    let statm = read(format!("/proc/{process}/statm"))?;
    let pages: u64 = statm.split_whitespace().nth(1).and_then(|pages| pages.parse().ok()).unwrap_or(0);
    Ok(Usage { resident_bytes: pages * rustix::param::page_size() as u64, files: files(process)?, cpu: cpu(process)? })
}

/// Returns the total CPU time that a process has used, including that of threads that have exited.
///
/// # Errors
/// Fails if the process no longer exists.
pub fn cpu(process: u32) -> Result<Duration, String> {
    let stat = read(format!("/proc/{process}/stat"))?;
    // User and system time are fields 14 and 15, and `fields` starts at the third.
    let mut times = fields(&stat).skip(11).take(2);
    let ticks: u64 = times.by_ref().filter_map(|ticks| ticks.parse::<u64>().ok()).sum();
    Ok(Duration::from_millis(ticks * 1_000 / rustix::param::clock_ticks_per_second().max(1)))
}

/// Returns whether all threads of a process are stopped, by a signal or by a tracer.
///
/// # Errors
/// Fails if the process no longer exists.
pub fn is_stopped(process: u32) -> Result<bool, String> {
    let directory = format!("/proc/{process}/task");
    let threads = fs::read_dir(&directory).map_err(|error| format!("{directory}: {error}"))?;
    // A thread that exits in the meantime counts as not stopped.
    let mut states = threads.flatten().map(|thread| fs::read_to_string(thread.path().join("stat")).unwrap_or_default());
    Ok(states.all(|stat| matches!(fields(&stat).next(), Some("T" | "t"))))
}

/// Returns the fields of a `/proc` `stat` file, starting with the third (the state). This skips the process name, which
/// is in parentheses and can contain any character.
fn fields(stat: &str) -> impl Iterator<Item = &str> {
    stat.rsplit_once(')').map_or("", |(_, rest)| rest).split_whitespace()
}

fn read(path: String) -> Result<String, String> {
    fs::read_to_string(&path).map_err(|error| format!("{path}: {error}"))
}

/// Returns the number of files that a process has open. Since Linux 6.2, this is the size of its `fd` directory. Older
/// kernels require listing the directory, which for 10,000 files takes long enough to distort the latencies that the
/// `attack` test measures.
fn files(process: u32) -> Result<u64, String> {
    let directory = format!("/proc/{process}/fd");
    let reported = fs::metadata(&directory).map_err(|error| error.to_string())?.len();
    if reported > 0 {
        Ok(reported)
    } else {
        Ok(fs::read_dir(&directory).map_err(|error| error.to_string())?.count() as u64)
    }
}

#[cfg(test)]
mod tests {
    use std::{
        process::Command,
        thread,
        time::{Duration, Instant},
    };

    use rustix::process::{Pid, Signal, kill_process};

    use super::*;

    #[test]
    fn a_stopped_process_uses_no_cpu() {
        let mut child = Command::new("sh").args(["-c", "while :; do :; done"]).spawn().unwrap();
        let id = child.id();
        let began = Instant::now();
        let wait = |is: &dyn Fn() -> bool| {
            while !is() {
                assert!(began.elapsed() < Duration::from_mins(1), "it did not come to that");
                thread::sleep(Duration::from_millis(5));
            }
        };
        wait(&|| cpu(id).unwrap() > Duration::ZERO);
        assert!(!is_stopped(id).unwrap());
        kill_process(Pid::from_child(&child), Signal::STOP).unwrap();
        wait(&|| is_stopped(id).unwrap());
        let before = cpu(id).unwrap();
        thread::sleep(Duration::from_millis(50));
        assert_eq!(cpu(id).unwrap(), before);
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(is_stopped(id).is_err(), "it is no more");
    }

    #[test]
    fn this_process_has_nonzero_usage() {
        let usage = usage(std::process::id()).unwrap();
        assert!(usage.resident_bytes > 100_000, "{usage:?}");
        assert!(usage.files >= 3, "{usage:?}");
    }
}
