//! Finds the descendants of a process and their connections, in the `/proc` of Linux.

use std::{collections::BTreeMap, fs};

use rustix::process::{Pid, Signal, kill_process};

/// The children of a process, then their children, and so on.
pub(crate) fn generations(ancestor: u32) -> Vec<Vec<u32>> {
    let mut children: BTreeMap<u32, Vec<u32>> = BTreeMap::new();
    for entry in fs::read_dir("/proc").into_iter().flatten().flatten() {
        if let Some(process) = entry.file_name().to_str().and_then(|name| name.parse().ok())
            && let Some(parent) = parent_of(process)
        {
            children.entry(parent).or_default().push(process);
        }
    }

    let mut generations = Vec::new();
    let mut next = children.remove(&ancestor).unwrap_or_default();
    while !next.is_empty() {
        let after = next.iter().filter_map(|process| children.remove(process)).flatten().collect();
        generations.push(std::mem::replace(&mut next, after));
    }
    generations
}

fn parent_of(process: u32) -> Option<u32> {
    let stat = fs::read(format!("/proc/{process}/stat")).ok()?;
    // The name in brackets may hold anything. The state and the parent follow it.
    String::from_utf8_lossy(&stat).rsplit_once(')')?.1.split_whitespace().nth(1)?.parse().ok()
}

/// Sends a signal to those of the processes that still exist.
pub(crate) fn signal(processes: &[u32], signal: Signal) {
    for process in processes.iter().filter_map(|process| Pid::from_raw(i32::try_from(*process).ok()?)) {
        let _gone = kill_process(process, signal);
    }
}

/// Whether a descendant of this process has the TCP connection between these two ports.
pub(crate) fn has_connection(ancestor: u32, own_port: u16, other_port: u16) -> bool {
    // Java reaches addresses of IPv4 through sockets of IPv6.
    let Some(inode) = ["tcp", "tcp6"].into_iter().find_map(|table| inode_in(table, own_port, other_port)) else {
        return false;
    };

    let socket = format!("socket:[{inode}]");
    let processes = generations(ancestor).concat();
    let mut files =
        processes.iter().flat_map(|process| fs::read_dir(format!("/proc/{process}/fd"))).flatten().flatten();
    files.any(|file| fs::read_link(file.path()).is_ok_and(|target| target.as_os_str() == socket.as_str()))
}

fn inode_in(table: &str, own_port: u16, other_port: u16) -> Option<u64> {
    let own = format!(":{own_port:04X}");
    let other = format!(":{other_port:04X}");
    fs::read_to_string(format!("/proc/net/{table}")).ok()?.lines().find_map(|line| {
        let fields: Vec<_> = line.split_whitespace().collect();
        let is_meant = fields.get(1)?.ends_with(&own) && fields.get(2)?.ends_with(&other);
        // A connection that was closed has the inode 0.
        fields.get(9)?.parse().ok().filter(|inode| is_meant && *inode != 0)
    })
}
