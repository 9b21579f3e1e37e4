//! The processes of a command, as /proc shows them. On a system without /proc, only the command itself is known.

use std::{collections::BTreeMap, fs};

use nix::{
    sys::signal::{Signal, kill},
    unistd::{Pid, getpgrp},
};

/// A command with all its descendants.
#[derive(Debug)]
pub(super) struct Family {
    /// The command, until it has had a signal. Its id is not given to another process before `kv` has waited for it.
    unsignalled: Option<u32>,
    /// Ids with the start time of their process, which tells it from a later one with the same id.
    members: BTreeMap<u32, u64>,
}

/// A process that has not ended.
#[derive(Debug)]
struct Process {
    parent: u32,
    started: u64,
}

impl Family {
    pub(super) fn of(command: u32) -> Self {
        Self {
            unsignalled: Some(command),
            members: process(command).map(|is| (command, is.started)).into_iter().collect(),
        }
    }

    /// Sends a signal to all members.
    pub(super) fn send(&mut self, signal: Signal) {
        self.lives();
        let command = self.unsignalled.take().filter(|command| !self.members.contains_key(command));
        self.members.keys().copied().chain(command).for_each(|id| send(id, signal));
    }

    /// Whether a member lives. New children become members, and stay so when their parent ends.
    pub(super) fn lives(&mut self) -> bool {
        let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
        let ids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        let all: BTreeMap<_, _> = ids.filter_map(|id| Some((id, process(id)?))).collect();
        self.members.retain(|id, started| all.get(id).is_some_and(|process| process.started == *started));
        loop {
            let known = self.members.len();
            for (id, process) in &all {
                if self.members.contains_key(&process.parent) {
                    self.members.insert(*id, process.started);
                }
            }
            if self.members.len() == known {
                return known > 0;
            }
        }
    }
}

fn process(id: u32) -> Option<Process> {
    let stat = fs::read(format!("/proc/{id}/stat")).ok()?;
    let stat = String::from_utf8_lossy(&stat);
    // The fields from the third on follow the name, which may hold anything.
    let fields: Vec<_> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    let process = Process { parent: fields.get(1)?.parse().ok()?, started: fields.get(19)?.parse().ok()? };
    (fields[0] != "Z").then_some(process)
}

/// Sends a signal to one process.
pub(super) fn send(id: u32, signal: Signal) {
    if let Ok(id) = i32::try_from(id) {
        // It fails if the process has ended, or is another user's by now. Nothing can be done about either.
        let _sent = kill(Pid::from_raw(id), signal);
    }
}

/// Whether this process ignores a signal.
pub(super) fn is_ignored(signal: Signal) -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    mask.is_some_and(|mask| mask >> (signal as i32 - 1) & 1 == 1)
}

/// Whether the keys of a terminal send their signals to the group of this process.
pub(super) fn is_in_foreground() -> bool {
    let foreground = fs::File::open("/dev/tty").ok().and_then(|terminal| rustix::termios::tcgetpgrp(terminal).ok());
    foreground.is_some_and(|group| group.as_raw_nonzero().get() == getpgrp().as_raw())
}

/// This process, for people who look at the lock.
pub(super) fn own_name() -> String {
    let host = fs::read_to_string("/proc/sys/kernel/hostname").map(|host| format!(" on {}", host.trim()));
    format!("process {}{}", std::process::id(), host.unwrap_or_default())
}
