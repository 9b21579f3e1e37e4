//! Reads the table of mounts, and detects a path whose disk is not mounted.

use std::{
    ffi::OsString,
    fs,
    os::unix::ffi::OsStringExt,
    path::{Path, PathBuf},
};

use crate::text::shown_path;

/// One line of `/proc/self/mountinfo`; see `proc_pid_mountinfo(5)`. Any field may hold bytes that are not UTF-8.
#[derive(Debug)]
pub struct Mount<'a> {
    id: &'a [u8],
    parent_id: &'a [u8],
    device: &'a [u8],
    /// The directory of the file system that is visible at the mount point.
    pub root: PathBuf,
    /// The mount point.
    pub point: PathBuf,
    /// The file system's type, such as `ext4`.
    pub kind: &'a [u8],
    /// The file system's own options, such as the controllers of a cgroup hierarchy.
    pub options: Vec<&'a [u8]>,
}

impl<'a> Mount<'a> {
    /// Parses the contents of `/proc/self/mountinfo`, skipping malformed lines.
    #[must_use]
    pub fn parse_all(mountinfo: &'a [u8]) -> Vec<Self> {
        let parse = |line: &'a [u8]| {
            let fields = Vec::from_iter(line.split(|byte| *byte == b' '));
            let [id, parent_id, device, root, point, .., kind, _source, options] = fields[..] else { return None };
            let options = options.split(|byte| *byte == b',').collect();
            Some(Self { id, parent_id, device, root: unescaped(root), point: unescaped(point), kind, options })
        };
        mountinfo.split(|byte| *byte == b'\n').filter_map(parse).collect()
    }

    /// Returns whether this mount only shows the directory that is underneath it anyway. systemd binds a unit's
    /// `StateDirectory` and `ReadWritePaths` onto themselves in this way.
    fn is_bound_to_itself(&self, mounts: &[Self]) -> bool {
        // A btrfs subvolume can be mounted at its own path.
        let is_subvolume =
            |option: &&[u8]| option.strip_prefix(b"subvol=").is_some_and(|path| unescaped(path) == self.root);
        let parent = mounts.iter().find(|parent| parent.id == self.parent_id && parent.device == self.device);
        let underneath = parent.and_then(|parent| Some(parent.root.join(self.point.strip_prefix(&parent.point).ok()?)));
        underneath.as_ref() == Some(&self.root) && !self.options.iter().any(is_subvolume)
    }
}

/// Returns a message if `path` is under a mount point in `/etc/fstab` that has nothing mounted on it. Files written
/// there would end up on the disk underneath the mount point, and disappear once the intended disk is mounted.
#[must_use]
pub fn missing_mount(path: &Path) -> Option<String> {
    let absolute = std::path::absolute(path).ok()?;
    // Listing a directory also triggers an automount.
    let existing = absolute.ancestors().find(|ancestor| ancestor.read_dir().is_ok())?;
    let resolved = existing.canonicalize().ok()?.join(absolute.strip_prefix(existing).ok()?);

    let point = unmounted_above(&resolved, &fs::read("/etc/fstab").ok()?, &fs::read("/proc/self/mountinfo").ok()?)?;
    Some(format!("/etc/fstab has a file system at {}, but it is not mounted", shown_path(&point)))
}

fn unmounted_above(path: &Path, fstab: &[u8], mountinfo: &[u8]) -> Option<PathBuf> {
    let mounts = Mount::parse_all(mountinfo);
    let holding = mounts.iter().filter(|mount| path.starts_with(&mount.point) && !mount.is_bound_to_itself(&mounts));
    let wanted = mount_points(fstab).map(|point| point.canonicalize().unwrap_or(point));
    let mut above = wanted.filter(|point| point.parent().is_some() && path.starts_with(point));
    // In a container, a volume may be mounted below a mount point from the image's fstab.
    above.find(|point| !holding.clone().any(|mount| mount.point.starts_with(point)))
}

/// Returns the mount points (the second column) of a table in fstab(5) format. Skips entries that bind a directory onto
/// itself, which only change its options.
fn mount_points(table: &[u8]) -> impl Iterator<Item = PathBuf> {
    table.split(|byte| *byte == b'\n').filter_map(|line| {
        let mut fields = line.split(u8::is_ascii_whitespace).filter(|field| !field.is_empty());
        let source = fields.next().filter(|device| !device.starts_with(b"#")).map(unescaped)?;
        fields.next().filter(|point| point.starts_with(b"/")).map(unescaped).filter(|point| *point != source)
    })
}

/// Decodes the octal escapes in a field of fstab or mountinfo, such as `\040` for a space.
fn unescaped(mut field: &[u8]) -> PathBuf {
    let mut bytes = Vec::new();
    while let [first, rest @ ..] = field {
        let digits = rest.get(..3).filter(|_| *first == b'\\').and_then(|digits| str::from_utf8(digits).ok());
        let escaped = digits.and_then(|digits| u8::from_str_radix(digits, 8).ok());
        bytes.push(escaped.unwrap_or(*first));
        field = if escaped.is_some() { &rest[3..] } else { rest };
    }
    OsString::from_vec(bytes).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_under_an_unmounted_mount_point_is_detected() {
        let wanted = b"# /dev/old /absent/old ext4\nUUID=1 / ext4 defaults\n/dev/sdb\t/absent/my\\040disk/ ext4 nofail\nswap none swap\n";
        let unmounted = |path: &str, mounted: &[u8]| unmounted_above(Path::new(path), wanted, mounted);

        assert_eq!(
            unmounted("/absent/my disk/kv", b"1 0 8:1 / / rw - ext4 /dev/sda rw"),
            Some("/absent/my disk".into())
        );
        assert_eq!(unmounted("/absent/my disk", b""), Some("/absent/my disk".into()));
        assert_eq!(
            unmounted("/absent/my disk/kv", b"2 1 8:2 / /absent/my\\040disk rw shared:1 - ext4 /dev/sdb rw"),
            None
        );
        assert_eq!(unmounted("/absent/my disk/kv", b"2 1 8:3 / /absent/my\\040disk/kv rw - ext4 /dev/sdc rw"), None);
        assert_eq!(unmounted("/absent/my disks/kv", b""), None);
        assert_eq!(unmounted("/absent/old/kv", b""), None);
    }

    #[test]
    fn a_directory_that_is_bound_onto_itself_is_not_the_disk() {
        let is_missing = |fstab: &str, mounts: &[&str]| {
            let mountinfo = format!("1 0 8:1 / / ro - ext4 /dev/sda rw\n{}\n", mounts.join("\n"));
            unmounted_above(Path::new("/absent/kv"), fstab.as_bytes(), mountinfo.as_bytes()).is_some()
        };
        let fstab = "/dev/sdb /absent ext4 nofail";
        let bound = "2 1 8:1 /absent /absent rw - ext4 /dev/sda rw";
        assert!(is_missing(fstab, &[bound]));
        assert!(is_missing(fstab, &[bound, "3 2 8:1 /absent/kv /absent/kv rw - ext4 /dev/sda rw"]));

        let disk = "2 1 8:2 / /absent rw - ext4 /dev/sdb rw";
        assert!(!is_missing(fstab, &[disk, "3 2 8:2 / /absent rw - ext4 /dev/sdb rw"]));
        assert!(!is_missing(fstab, &["2 1 8:1 /absent /absent rw - btrfs /dev/sda rw,subvol=/absent"]));
        assert!(!is_missing("/srv /absent none bind", &["2 1 8:1 /srv /absent rw - ext4 /dev/sda rw"]));
        assert!(!is_missing("/absent /absent none bind,noexec", &[bound]));
    }
}
