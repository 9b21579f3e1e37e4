//! The resources that a process uses, as Linux reports them.

use std::{fs, time::Duration};

/// The memory and the files of a process, and its CPU time since it started.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    /// Memory.
    pub resident_bytes: u64,
    /// Open files, connections among them.
    pub files: u64,
    /// Precise to 10 ms.
    pub cpu: Duration,
}

/// Reads the resources of a process.
///
/// # Errors
/// If the process has ended.
pub fn usage(process: u32) -> Result<Usage, String> {
    let statm = read(format!("/proc/{process}/statm"))?;
    let pages: u64 = statm.split_whitespace().nth(1).and_then(|pages| pages.parse().ok()).unwrap_or(0);
    Ok(Usage { resident_bytes: pages * rustix::param::page_size() as u64, files: files(process)?, cpu: cpu(process)? })
}

/// The CPU time of a process since it started, with all threads that it has and had.
///
/// # Errors
/// If the process has ended.
pub fn cpu(process: u32) -> Result<Duration, String> {
    let stat = read(format!("/proc/{process}/stat"))?;
    // User and system time are fields 14 and 15, and the first is the third.
    let mut times = fields(&stat).skip(11).take(2);
    let ticks: u64 = times.by_ref().filter_map(|ticks| ticks.parse::<u64>().ok()).sum();
    Ok(Duration::from_millis(ticks * 1_000 / rustix::param::clock_ticks_per_second().max(1)))
}

/// Whether all threads of a process stand still because a signal or a tracer stopped them.
///
/// # Errors
/// If the process has ended.
pub fn is_stopped(process: u32) -> Result<bool, String> {
    let directory = format!("/proc/{process}/task");
    let threads = fs::read_dir(&directory).map_err(|error| format!("{directory}: {error}"))?;
    // A thread that ends meanwhile was not stopped.
    let mut states = threads.flatten().map(|thread| fs::read_to_string(thread.path().join("stat")).unwrap_or_default());
    Ok(states.all(|stat| matches!(fields(&stat).next(), Some("T" | "t"))))
}

/// The fields of `stat` from the third on, the state. They follow the name, which is in parentheses and may hold
/// anything.
fn fields(stat: &str) -> impl Iterator<Item = &str> {
    stat.rsplit_once(')').map_or("", |(_, rest)| rest).split_whitespace()
}

fn read(path: String) -> Result<String, String> {
    fs::read_to_string(&path).map_err(|error| format!("{path}: {error}"))
}

/// The number of files that a process has open. Since Linux 6.2 it is the size of the directory. Before, the files are
/// counted, which for 10,000 takes as long as an honest call may wait.
fn files(process: u32) -> Result<u64, String> {
    let directory = format!("/proc/{process}/fd");
    let told = fs::metadata(&directory).map_err(|error| error.to_string())?.len();
    if told > 0 { Ok(told) } else { Ok(fs::read_dir(&directory).map_err(|error| error.to_string())?.count() as u64) }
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
    fn a_process_that_is_stopped_stands_still_and_uses_nothing() {
        let mut child = Command::new("sh").args(["-c", "while :; do :; done"]).spawn().unwrap();
        let id = child.id();
        let began = Instant::now();
        let wait = |is: &dyn Fn() -> bool| {
            while !is() {
                assert!(began.elapsed() < Duration::from_secs(60), "it did not come to that");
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
    fn this_process_holds_something() {
        let usage = usage(std::process::id()).unwrap();
        assert!(usage.resident_bytes > 100_000, "{usage:?}");
        assert!(usage.files >= 3, "{usage:?}");
    }
}
