//! Finds a process's descendants and their TCP connections. Only works on Linux.

use std::{
    collections::BTreeMap,
    fs,
    io::{Read, Write},
    net::{IpAddr, SocketAddr, TcpListener, TcpStream},
};

use rustix::process::{Pid, Signal, kill_process};
use socket2::{Socket, Type};

// Constants from netlink(7) and sock_diag(7).
const AF_NETLINK: i32 = 16;
const NETLINK_SOCK_DIAG: i32 = 4;
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLM_F_REQUEST: u16 = 1;
const AF_INET: u8 = 2;
const IPPROTO_TCP: u8 = 6;
/// Size of a netlink request: an `nlmsghdr` followed by an `inet_diag_req_v2`.
const REQUEST_BYTES: u32 = 72;
/// Byte offset of `idiag_inode` in the kernel's response.
const INODE_OFFSET: usize = 84;

/// Returns the process ids of the descendants of `ancestor`, grouped by depth: children first, then grandchildren, and
/// so on.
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
    // The process name in parentheses can contain any character. It is followed by the state and the parent's id.
    String::from_utf8_lossy(&stat).rsplit_once(')')?.1.split_whitespace().nth(1)?.parse().ok()
}

/// Sends `signal` to each of the processes, ignoring any that no longer exist.
pub(crate) fn signal(processes: &[u32], signal: Signal) {
    for process in processes.iter().filter_map(|process| Pid::from_raw(i32::try_from(*process).ok()?)) {
        let _gone = kill_process(process, signal);
    }
}

/// Returns whether the process `ancestor` or one of its descendants owns the TCP socket with local address `own` and
/// remote address `other`.
pub(crate) fn has_connection(ancestor: u32, own: SocketAddr, other: SocketAddr) -> bool {
    let Some(inode) = inode_of(own, other) else { return false };

    let socket = format!("socket:[{inode}]");
    let mut processes = generations(ancestor).concat();
    processes.push(ancestor);
    let mut files =
        processes.iter().flat_map(|process| fs::read_dir(format!("/proc/{process}/fd"))).flatten().flatten();
    files.any(|file| fs::read_link(file.path()).is_ok_and(|target| target.as_os_str() == socket.as_str()))
}

/// Returns whether the kernel can look up the socket of a TCP connection. Some sandboxes don't support the sock_diag
/// call that this needs.
pub(crate) fn can_find_connections() -> bool {
    let find_own = || {
        let listener = TcpListener::bind(("127.0.0.1", 0)).ok()?;
        let stream = TcpStream::connect(listener.local_addr().ok()?).ok()?;
        inode_of(stream.local_addr().ok()?, stream.peer_addr().ok()?)
    };
    find_own().is_some()
}

/// Looks up the inode of the TCP socket from `own` to `other` with sock_diag. Reading `/proc/net/tcp` instead would
/// list every socket, which is too slow on a busy machine.
fn inode_of(own: SocketAddr, other: SocketAddr) -> Option<u32> {
    let mut request = Vec::new();
    request.extend(REQUEST_BYTES.to_ne_bytes());
    request.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    request.extend(NLM_F_REQUEST.to_ne_bytes());
    request.extend([0; 8]); // Sequence number and sender id.

    // This also finds IPv6 sockets that are connected to an IPv4 address, which is what Java uses.
    request.extend([AF_INET, IPPROTO_TCP, 0, 0]);
    request.extend([0xff; 4]); // Match any TCP state.
    request.extend(own.port().to_be_bytes());
    request.extend(other.port().to_be_bytes());
    for address in [own, other] {
        let IpAddr::V4(address) = address.ip() else { return None };
        request.extend(address.octets());
        request.extend([0; 12]);
    }
    request.extend([0; 4]); // Match any interface.
    request.extend([0xff; 8]); // Match any cookie.

    let mut kernel = Socket::new(AF_NETLINK.into(), Type::DGRAM, Some(NETLINK_SOCK_DIAG.into())).ok()?;
    kernel.write_all(&request).ok()?;
    let mut answer = [0; 1024];
    let length = kernel.read(&mut answer).ok()?;

    // An error response has a different message type.
    if answer[4..6] != SOCK_DIAG_BY_FAMILY.to_ne_bytes() {
        return None;
    }
    let inode = answer[..length].get(INODE_OFFSET..)?.first_chunk()?;
    Some(u32::from_ne_bytes(*inode))
}
