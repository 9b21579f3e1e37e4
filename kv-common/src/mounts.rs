//! Detects a path whose disk is not mounted. Files written there would end up on the disk underneath the mount point,
//! and disappear once the intended disk is mounted.

use std::{
    ffi::OsString,
    fs,
    os::unix::ffi::OsStringExt,
    path::{Path, PathBuf},
};

use crate::text::shown_path;

/// Returns a message if `path` is under a mount point in `/etc/fstab` that has nothing mounted on it.
#[must_use]
pub fn missing_mount(path: &Path) -> Option<String> {
    let absolute = std::path::absolute(path).ok()?;
    // Listing a directory also triggers an automount.
    let existing = absolute.ancestors().find(|ancestor| ancestor.read_dir().is_ok())?;
    let resolved = existing.canonicalize().ok()?.join(absolute.strip_prefix(existing).ok()?);

    let point = unmounted_above(&resolved, &fs::read("/etc/fstab").ok()?, &fs::read("/proc/self/mounts").ok()?)?;
    Some(format!("/etc/fstab has a file system at {}, but it is not mounted", shown_path(&point)))
}

fn unmounted_above(path: &Path, wanted: &[u8], mounted: &[u8]) -> Option<PathBuf> {
    let mounted: Vec<_> = mount_points(mounted).collect();
    let wanted = mount_points(wanted).map(|point| point.canonicalize().unwrap_or(point));
    let mut above = wanted.filter(|point| point.parent().is_some() && path.starts_with(point));
    // In a container, a volume may be mounted below a mount point from the image's fstab.
    above.find(|point| !mounted.iter().any(|other| other.starts_with(point) && path.starts_with(other)))
}

/// Returns the mount points (the second column) of a table in fstab(5) format.
fn mount_points(table: &[u8]) -> impl Iterator<Item = PathBuf> {
    table.split(|byte| *byte == b'\n').filter_map(|line| {
        let mut fields = line.split(u8::is_ascii_whitespace).filter(|field| !field.is_empty());
        fields.next().filter(|device| !device.starts_with(b"#"))?;
        fields.next().filter(|point| point.starts_with(b"/")).map(unescaped)
    })
}

/// Decodes the octal escapes in an fstab field, such as `\040` for a space.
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

        assert_eq!(unmounted("/absent/my disk/kv", b"/dev/sda / ext4"), Some("/absent/my disk".into()));
        assert_eq!(unmounted("/absent/my disk", b""), Some("/absent/my disk".into()));
        assert_eq!(unmounted("/absent/my disk/kv", b"/dev/sdb /absent/my\\040disk ext4"), None);
        assert_eq!(unmounted("/absent/my disk/kv", b"/dev/sdc /absent/my\\040disk/kv ext4"), None);
        assert_eq!(unmounted("/absent/my disks/kv", b""), None);
        assert_eq!(unmounted("/absent/old/kv", b""), None);
    }
}
