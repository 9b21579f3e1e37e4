//! Gives each node its own file system, in an image file mounted through a loop device. This makes it possible to fill
//! the disk and to simulate power cuts.
//!
//! *Power cuts.* The node is suspended, its image is copied, the node is killed, and the copy replaces the image. The
//! copy contains the writes that the file system had passed to the device. Unsynced writes, and directory changes that
//! aren't in the journal yet, are lost unless the kernel happened to write them back. The journal commit interval is
//! set to five minutes to make that rare. A copy is only used if the device received no writes while it was made, so it
//! reflects a single point in time.
//!
//! *Limitations:* this can't lose writes that reached the device but not its medium (a volatile disk cache), or tear
//! sectors. The simulator covers both.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    thread,
    time::Duration,
};

use super::tools::{Tool, is_alive, run};

/// Name of the file in a run's directory that holds the id of the process that created it.
pub(crate) const PID_FILE: &str = "pid";
/// Size of a disk image. Images are sparse, so only written blocks use space.
pub(crate) const IMAGE_BYTES: u64 = 1536 * 1024 * 1024;
/// Contents of the canary file that is written without syncing just before a power cut.
const UNSYNCED: &[u8] = b"written, and not synced";
/// Maximum number of attempts to copy a disk image without a concurrent write to it.
const COPY_ATTEMPTS: u32 = 20;
/// Delay between attempts to copy a disk image.
const COPY_RETRY_DELAY: Duration = Duration::from_millis(100);

/// A node's disk image and its mount point. Dropping this does not unmount the image.
#[derive(Clone, Debug)]
pub(crate) struct Disk {
    image: PathBuf,
    mounted_at: PathBuf,
}

impl Disk {
    /// Creates an ext4 image at `image`, and mounts it at `mounted_at`.
    pub(crate) fn new(image: PathBuf, mounted_at: PathBuf) -> Result<Self, String> {
        let named = |error: std::io::Error| format!("{}: {error}", image.display());
        fs::File::create_new(&image).and_then(|file| file.set_len(IMAGE_BYTES)).map_err(named)?;
        Tool::MkfsExt4.run(&["-q", "-F", "-m", "0", "-E", "lazy_itable_init=1", &image.to_string_lossy()])?;
        fs::create_dir_all(&mounted_at).map_err(|error| format!("{}: {error}", mounted_at.display()))?;
        let disk = Self { image, mounted_at };
        disk.mount()?;
        Ok(disk)
    }

    /// Returns the disk's mount point.
    pub(crate) fn directory(&self) -> &Path {
        &self.mounted_at
    }

    fn mount(&self) -> Result<(), String> {
        run(Command::new("mount").args(["-o", "loop,commit=300,noatime"]).arg(&self.image).arg(&self.mounted_at))
    }

    /// Unmounts the disk, which flushes all pending writes to the image.
    pub(crate) fn unmount(&self) -> Result<(), String> {
        run(Command::new("umount").arg(&self.mounted_at))
    }

    /// Copies the disk image in its current state, and returns the path of the copy. No process may write to the file
    /// system meanwhile. If the kernel flushes data to the image while it is being copied, the copy is retried.
    pub(crate) fn copy(&self) -> Result<PathBuf, String> {
        let copy = self.image.with_extension("cut");
        for _ in 0..COPY_ATTEMPTS {
            let before = self.writes()?;
            run(Command::new("cp").arg("--sparse=always").arg(&self.image).arg(&copy))?;
            if self.writes()? == before {
                return Ok(copy);
            }
            thread::sleep(COPY_RETRY_DELAY);
        }
        Err(format!("{} was written to during each of {COPY_ATTEMPTS} copies", self.image.display()))
    }

    /// Replaces the disk image with `copy`, and remounts it. The node must not be running.
    pub(crate) fn replace_with(&self, copy: &Path) -> Result<(), String> {
        self.unmount()?;
        fs::rename(copy, &self.image).map_err(|error| format!("{}: {error}", copy.display()))?;
        self.mount()
    }

    /// Writes a canary file without syncing it. The next power cut should lose the file.
    pub(crate) fn write_unsynced(&self) -> Result<(), String> {
        let file = self.unsynced();
        fs::write(&file, UNSYNCED).map_err(|error| format!("{}: {error}", file.display()))
    }

    /// Returns whether the unsynced canary file lost its contents or disappeared. Removes the file if it still exists.
    pub(crate) fn has_lost_unsynced(&self) -> Result<bool, String> {
        let found = fs::read(self.unsynced());
        if found.is_ok() {
            fs::remove_file(self.unsynced()).map_err(|error| format!("{}: {error}", self.unsynced().display()))?;
        }
        // The directory entry may have survived without the contents.
        Ok(found.ok().as_deref() != Some(UNSYNCED))
    }

    fn unsynced(&self) -> PathBuf {
        self.mounted_at.join("unsynced")
    }

    /// Returns the loop device's number of completed writes, and its number of in-flight requests.
    fn writes(&self) -> Result<(u64, u64), String> {
        let device = rustix::fs::stat(&self.mounted_at).map_err(|error| error.to_string())?.st_dev;
        let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
        let path = format!("/sys/dev/block/{major}:{minor}/stat");
        let text = fs::read_to_string(&path).map_err(|error| format!("{path}: {error}"))?;
        let fields: Vec<u64> = text.split_whitespace().filter_map(|word| word.parse().ok()).collect();
        match fields.as_slice() {
            [_, _, _, _, writes, _, _, _, under_way, ..] => Ok((*writes, *under_way)),
            _ => Err(format!("{path} has an unexpected format")),
        }
    }
}

/// Unmounts the disks left behind by killed runs. A run counts as killed if the process named in its directory's pid
/// file no longer exists.
pub(crate) fn clear_leftovers() {
    let mounts = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    for mounted_at in leftovers(&mounts, |directory| owner_pid(directory).is_some_and(|id| !is_alive(id))) {
        // The loop device is removed too, once no process has a file open on it.
        let _gone = run(Command::new("umount").arg("--lazy").arg(&mounted_at));
    }
}

/// Parses the mount table `mounts`, and returns the mount points of the node disks that abandoned runs left behind.
/// `is_left` decides whether a run's directory is abandoned.
fn leftovers(mounts: &str, is_left: impl Fn(&Path) -> bool) -> Vec<PathBuf> {
    let loops = mounts.lines().filter(|line| line.starts_with("/dev/loop"));
    let places = loops.filter_map(|line| Some(PathBuf::from(line.split(' ').nth(1)?)));
    let is_of_a_left_run = |place: &PathBuf| {
        let data = place.parent().filter(|data| data.ends_with("data"));
        data.and_then(Path::parent).is_some_and(&is_left)
    };
    places.filter(is_of_a_left_run).collect()
}

/// Returns the id of the process that created the run directory, read from its pid file.
fn owner_pid(directory: &Path) -> Option<u32> {
    fs::read_to_string(directory.join(PID_FILE)).ok()?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_disks_of_abandoned_runs_are_unmounted() {
        let directory = tempfile::tempdir().unwrap();
        let run = |name: &str, maker: &str| {
            let run = directory.path().join(name);
            fs::create_dir(&run).unwrap();
            fs::write(run.join(PID_FILE), maker).unwrap();
            run
        };
        // Process ids never exceed 2^22.
        let left = run("left", "99999999\n");
        let runs = run("runs", &std::process::id().to_string());
        let mounts = format!(
            "/dev/vda / ext4 rw 0 0\n/dev/loop1 {0}/data/2 ext4 rw 0 0\n/dev/loop2 {1}/data/1 ext4 rw 0 0\n\
             /dev/loop3 {0}/else/1 ext4 rw 0 0\n/dev/loop4 /mnt/data/1 ext4 rw 0 0\n/dev/vdb {0}/data/3 ext4 rw 0 0\n",
            left.display(),
            runs.display()
        );
        let found = leftovers(&mounts, |directory| owner_pid(directory).is_some_and(|id| !is_alive(id)));
        assert_eq!(found, [left.join("data").join("2")]);
    }
}
