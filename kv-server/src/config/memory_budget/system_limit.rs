//! Determines how much memory this process may use: the machine's total memory or its cgroup limit, whichever is lower.
//!
//! Both v1 and v2 cgroups can have a limit, and so can each of their ancestors. The smallest limit applies. Anything
//! that is not a number, such as `max`, a missing file or unreadable text, means no limit. So does 0, since no process
//! could run within that limit.
//!
//! *Limitation*: with cgroup v2, the limits of groups above the root of a container's mount are not visible.

use std::path::{Path, PathBuf};

use kv_common::mounts::Mount;
use procfs::{FromBufRead, ProcessCGroups};

/// Returns the number of bytes of memory that the process may use, or `None` if the system does not report it.
pub(super) fn usable_bytes() -> Option<u64> {
    usable(|file| std::fs::read(file).ok())
}

/// Computes the memory available to the process in bytes, using `read` to get the contents of `/proc` and cgroup files.
fn usable(read: impl Fn(&Path) -> Option<Vec<u8>>) -> Option<u64> {
    let text = |file: &Path| String::from_utf8_lossy(&read(file).unwrap_or_default()).into_owned();
    let machine = memory_of_machine(&text(Path::new("/proc/meminfo")));
    let mountinfo = read(Path::new("/proc/self/mountinfo")).unwrap_or_default();
    let files = limit_files(&text(Path::new("/proc/self/cgroup")), &Mount::parse_all(&mountinfo));
    let limits = files.iter().filter_map(|file| limit_of(&text(file)));
    limits.chain(machine).min()
}

/// Parses the machine's total memory, in bytes, from the contents of `/proc/meminfo`. Linux emulations omit some lines
/// of that file, but not `MemTotal`.
fn memory_of_machine(text: &str) -> Option<u64> {
    let kib: u64 =
        text.lines().find_map(|line| line.strip_prefix("MemTotal:")?.trim().strip_suffix("kB")?.trim().parse().ok())?;
    kib.checked_mul(1024)
}

/// Returns the paths of the files that may contain a memory limit, for the process's cgroups and all their visible
/// ancestors.
fn limit_files(groups: &str, mounts: &[Mount<'_>]) -> Vec<PathBuf> {
    let groups = ProcessCGroups::from_buf_read(groups.as_bytes()).map_or_default(|groups| groups.0);
    let mut files = Vec::new();
    for group in groups {
        let is_unified = group.hierarchy == 0;
        if !is_unified && !group.controllers.iter().any(|controller| controller == "memory") {
            continue;
        }
        let is_of_group = |mount: &&Mount<'_>| match mount.kind {
            b"cgroup2" => is_unified,
            b"cgroup" => !is_unified && mount.options.contains(&&b"memory"[..]),
            _ => false,
        };
        let Some(mount) = mounts.iter().find(is_of_group) else { continue };
        // A container may see its own cgroup as the root of the mount, under its full name, or with `..` in its path.
        let below = Path::new(&group.pathname).strip_prefix(&mount.root).unwrap_or(Path::new(""));
        let names: &[&str] =
            if is_unified { &["memory.max", "memory.high"] } else { &["memory.limit_in_bytes", "memory.stat"] };
        for directory in below.ancestors() {
            files.extend(names.iter().map(|name| mount.point.join(directory).join(name)));
        }
    }
    files
}

/// Parses the memory limit from the contents of a cgroup file: either a plain number, or the
/// `hierarchical_memory_limit` line of cgroup v1's `memory.stat`. That line also reflects the limits of ancestor
/// cgroups that this process can't see.
fn limit_of(text: &str) -> Option<u64> {
    let stated = text.lines().find_map(|line| line.strip_prefix("hierarchical_memory_limit "));
    stated.unwrap_or(text).trim().parse().ok().filter(|bytes| *bytes > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1024 * 1024;
    const MEMORY: &str = "MemTotal:       8388608 kB\nMemFree:         1000 kB\n";
    const MOUNTS_2: &str = "22 1 8:1 / / rw,relatime shared:1 - ext4 /dev/sda1 rw\n\
                            30 22 0:26 / /sys/fs/cgroup rw,nosuid shared:9 - cgroup2 cgroup2 rw,nsdelegate\n";
    const MOUNTS_1: &str = "33 32 0:30 / /sys/fs/cgroup/cpu rw - cgroup cgroup rw,cpu\n\
                            36 32 0:33 / /sys/fs/cgroup/memory rw,relatime - cgroup cgroup rw,memory\n\
                            42 32 0:39 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw\n";

    /// Returns the usable memory in MiB for the given contents of the `/proc` and cgroup files.
    /// Every table of mounts also gets a mount point whose name is not UTF-8.
    fn usable_mib(groups: &str, mounts: &str, files: &[(&str, &str)]) -> Option<u64> {
        let odd_mount = b"21 1 0:9 / /mnt/donn\xe9es rw - tmpfs none rw\n";
        let read = |file: &Path| match file.to_str()? {
            "/proc/meminfo" => Some(MEMORY.into()),
            "/proc/self/cgroup" => Some(groups.into()),
            "/proc/self/mountinfo" => Some([odd_mount, mounts.as_bytes()].concat()),
            other => files.iter().find(|(name, _)| *name == other).map(|(_, text)| (*text).into()),
        };
        usable(read).map(|bytes| bytes / MIB)
    }

    #[test]
    fn the_smallest_limit_of_all_parent_groups_counts() {
        let groups = "0::/kube/pod/kv\n";
        let limit = |own, pod| {
            let own = ("/sys/fs/cgroup/kube/pod/kv/memory.max", own);
            usable_mib(groups, MOUNTS_2, &[own, ("/sys/fs/cgroup/kube/pod/memory.max", pod)])
        };
        assert_eq!(limit("536870912\n", "max\n"), Some(512));
        assert_eq!(limit("max\n", "268435456\n"), Some(256));
        assert_eq!(limit("536870912\n", "268435456\n"), Some(256));
        assert_eq!(limit("max\n", "max\n"), Some(8_192));
        // Above `memory.high`, the kernel throttles a cgroup before it resorts to killing processes.
        let high = [("/sys/fs/cgroup/kube/memory.high", "134217728\n")];
        assert_eq!(usable_mib(groups, MOUNTS_2, &high), Some(128));
    }

    #[test]
    fn cgroup_v1_is_read_alongside_v2() {
        let groups = "9:name=systemd:/\n4:memory:/docker/c1\n1:cpu:/docker/c1\n0::/\n";
        let file = "/sys/fs/cgroup/memory/docker/c1/memory.limit_in_bytes";
        assert_eq!(usable_mib(groups, MOUNTS_1, &[(file, "536870912\n")]), Some(512));
        assert_eq!(usable_mib(groups, MOUNTS_1, &[(file, "9223372036854771712\n")]), Some(8_192));
        let stat = "cache 1\nrss 2\nhierarchical_memory_limit 268435456\ntotal_cache 1\n";
        let stat = ("/sys/fs/cgroup/memory/docker/c1/memory.stat", stat);
        assert_eq!(usable_mib(groups, MOUNTS_1, &[(file, "536870912\n"), stat]), Some(256));
    }

    #[test]
    fn a_container_finds_its_group_for_every_kind_of_mount() {
        let own = |root: &str| MOUNTS_1.replace("0:33 / ", &format!("0:33 {root} "));
        let limited = [("/sys/fs/cgroup/memory/memory.limit_in_bytes", "268435456")];
        for (group, root) in [("/", "/"), ("/docker/c1", "/docker/c1"), ("/docker/c1", "/"), ("/../c2", "/docker/c1")] {
            assert_eq!(usable_mib(&format!("4:memory:{group}\n"), &own(root), &limited), Some(256), "{group} {root}");
        }
    }

    #[test]
    fn missing_and_invalid_limits_are_ignored() {
        let file = "/sys/fs/cgroup/memory.max";
        for text in ["", "\n", "0\n", "banana", "-1", "99999999999999999999999", "1.5G", "18446744073709551615"] {
            assert_eq!(usable_mib("0::/\n", MOUNTS_2, &[(file, text)]), Some(8_192), "{text}");
        }
        for (groups, mounts) in
            [("", ""), ("0::/a", ""), ("", MOUNTS_2), ("::::\n\0", "x y z\n - \n"), ("a:b", MOUNTS_1)]
        {
            assert_eq!(usable_mib(groups, mounts, &[]), Some(8_192));
        }
        assert_eq!(usable(|_| None), None);
    }

    #[test]
    fn this_machine_reports_its_memory() {
        assert!(usable_bytes().is_some_and(|bytes| bytes > 16 * MIB));
    }
}
