//! Damage to data on disks: bits, sectors and whole files of logs and checkpoints, and stored indexes.
//!
//! Logs are damaged while their node is down, since they are read only at a start. The damage is any number of flipped
//! bits, of sectors that are zeroed or hold other or older data, and of segments that are cut short or lost. The result
//! is judged at once, on copies: either the log is refused, or it returns all that it returned before. There is exactly
//! one exception, the known gap in the log's rule. If every sector behind some block has lost its stamp, and a sector
//! of that block too, the log ends there as if that block were torn, and the node has forgotten what it had
//! acknowledged. Such a node is taken out of the run, since none of its answers could be relied on; an operator who
//! knew of the damage would have to do the same. Damage that leaves the stamps intact is not covered by the exception,
//! not even in the very last block: a log that ends there has cut off a block that it could have known to be synced.
//!
//! Checkpoint files are damaged in running nodes too. Stored indexes are read only at a start.
//!
//! *Left out*: damage to identity files; a disk that lies about syncs, and an old image of a whole disk that no peer
//! can distinguish from the disk that went on (`bootstrap/restored_disks.rs` has the other old images). kv does not
//! survive these two. They make a node forget acknowledgements and votes without any sign that it could see by itself.
//! One such node and one crash elsewhere can lose an acknowledged write, so that no count of whole replicas allows
//! them.
//!
//! Even without a crash elsewhere a write can be lost. Suppose that one node of three has lost an entry which it had
//! acknowledged, and the node that holds the entry too is cut off. The first node and the third, which never had the
//! entry, then elect a leader without it. A node that has lost its vote may vote twice in a term. The loss is harmless
//! only if nothing lost was ever counted: no vote, and no entry that needs this node for its majority. Such a node
//! equals one that has been down since then, and every run has those.

use fastrand::Rng;
use kv_core::{
    log::{Log, LogError, LogSettings, record::Recovered},
    types::{ReplicaId, ShardId},
};

use crate::{
    disk::{SECTOR_BYTES, SimDisk},
    simulator::world::{World, faults::injector::FaultKind},
};

/// Bytes of a sector's stamp, its check included.
const STAMP_BYTES: usize = 16;
/// The approximate number of bytes that the stamp and the header take in a block's first sector.
const BLOCK_HEADER_BYTES: usize = 48;

/// Segment epoch and block number: the stamp with which every sector of a log begins.
type Stamp = (u64, u32);

fn stamp(sector: &[u8]) -> Stamp {
    let epoch = sector[..8].try_into();
    let number = sector[8..12].try_into();
    (epoch.map_or(0, u64::from_le_bytes), number.map_or(0, u32::from_le_bytes))
}

/// A sector of a log that holds data: its file, its number, its stamp.
type WrittenSector = (String, usize, Stamp);

fn written_sectors(disk: &SimDisk) -> Vec<WrittenSector> {
    let mut written = Vec::new();
    for path in disk.paths().into_iter().filter(|path| path.starts_with("log/")) {
        let content = disk.content(&path).unwrap_or_default();
        let sectors = content.chunks(SECTOR_BYTES).enumerate();
        let used = sectors.filter(|(_, sector)| sector.len() == SECTOR_BYTES && sector.iter().any(|byte| *byte != 0));
        written.extend(used.map(|(number, sector)| (path.clone(), number, stamp(sector))));
    }
    written
}

/// The prefix of the paths of all checkpoint files.
pub(crate) const ANY_REPLICA: &str = "files/r";

impl World {
    /// Stops the node, flips a bit or loses a sector, and starts it again. The node must repair the damage or refuse to
    /// start.
    pub(crate) fn inject_corruption(&mut self, node: usize, kind: FaultKind) {
        if !self.all_are_bootstrapped() {
            // The damage would count for members that have no data yet.
            return;
        }
        let is_log = kind == FaultKind::RotLog;
        if is_log && !self.atlas().admits_log(node) {
            return;
        }
        self.stop(node, true, "crashed before a bit of it rots");
        if is_log {
            self.corrupt_log_and_check(node, corrupt_log);
        } else {
            let what = self.corrupt_file(node, ANY_REPLICA, false);
            self.trace.log(self.now, || format!("rot on node {}: {what:?}", node + 1));
        }
        let after = self.restart_delay();
        self.schedule_start(node, after);
    }

    /// Damages the log of a node that is down, and judges what the next start will find.
    pub(crate) fn corrupt_log_and_check(
        &mut self,
        node: usize,
        damage: impl FnOnce(&SimDisk, &mut Rng) -> Option<String>,
    ) {
        if self.machines[node].refused.is_some() {
            return;
        }

        let disk = self.machines[node].disk.clone();
        // Damage accumulates until a start checks the log: two flipped bits may look like a torn block where each alone
        // would be refused.
        let before = self.machines[node].before_corruption.get_or_insert_with(|| disk.fork()).fork();
        let what = damage(&disk, &mut self.injector.rng);
        self.trace.log(self.now, || format!("rot on node {}: {what:?}", node + 1));

        let settings = self.plan.log_settings();
        match classify_corruption(&before, &disk, &settings) {
            CorruptionEffect::Harmless | CorruptionEffect::Refused => {}
            CorruptionEffect::LooksTorn => {
                self.trace.log(self.now, || format!("n{} would forget what it acknowledged", node + 1));
                self.machines[node].refused = Some("its log looks torn by damage to its last blocks".to_owned());
            }
            CorruptionEffect::Wrong(what) => {
                self.fail("damage of a log is refused, or costs nothing", format!("node {}: {what}", node + 1));
            }
        }
    }

    /// Damages or loses a checkpoint file whose path begins with `prefix`, if the atlas allows it for the file's
    /// replica.
    pub(crate) fn corrupt_file(&mut self, node: usize, prefix: &str, may_lose: bool) -> Option<String> {
        self.atlas();
        let machine = &self.machines[node];
        let rng = &mut self.injector.rng;
        let disk = &machine.disk;
        let mut paths = disk.paths();
        paths.retain(|path| path.starts_with(prefix) && disk.content(path).is_some_and(|bytes| !bytes.is_empty()));
        let path = rng.choice(paths)?;
        let replica = path.strip_prefix("files/r")?.split('/').next()?.parse().ok().map(ReplicaId)?;
        let shard = self.injector.atlas.shard_of(replica)?;
        if !self.injector.atlas.admits_files(node, shard, machine.start) {
            return None;
        }
        self.damaged_paths.insert((node, path.trim_start_matches("files/").to_owned()));
        if may_lose && rng.u8(..3) == 0 {
            disk.lose_file(&path);
            return Some(format!("{path} is lost"));
        }
        disk.corrupt_any(&path, rng)
    }

    /// Tells the atlas of the loaded states whose files the checkpoint thread has now read. Until then they may be rotten.
    pub(crate) fn record_verifications(&mut self, node: usize) {
        let Some(process) = &mut self.machines[node].process else { return };
        let is_verified = |shard: &mut ShardId| {
            process
                .node
                .shard_status(*shard)
                .is_some_and(|status| status.live && process.worker.is_verified(status.replica))
        };
        for shard in process.unverified.extract_if(.., is_verified).collect::<Vec<_>>() {
            if !self.divergence.repaired.has_bad_checkpoint(node, shard) && !self.is_missing_confirmation(node, shard) {
                self.injector.atlas.record_verified(node, shard, self.machines[node].start);
            }
        }
    }

    /// Whether a replica has no confirmed checkpoint after a fault took a note of confirmation. No start fixes that: the
    /// replica has nothing to give to a peer that lags until a majority confirms another checkpoint.
    pub(crate) fn is_missing_confirmation(&self, node: usize, shard: ShardId) -> bool {
        self.machines[node].shard_status(shard).filter(|status| status.confirmed.is_none()).is_some_and(|status| {
            let directory = format!("r{}/", status.replica.0);
            let is_note = |path: &str| path.starts_with(&directory) && path.contains("/confirmed-");
            self.damaged_paths.iter().any(|(other, path)| *other == node && is_note(path))
        })
    }

    pub(crate) fn corrupt_store(&mut self, node: usize, kind: FaultKind) {
        self.stop(node, true, "crashed before its key index is damaged");
        if kind == FaultKind::StoreLost {
            self.machines[node].store.lose();
        } else {
            let _altered = self.machines[node].store.corrupt_stored_index(&mut self.injector.rng);
        }
        let after = self.restart_delay();
        self.schedule_start(node, after);
    }
}

/// Damages a log where it holds data. Flips a bit, often in the stamp or header at the beginning of a sector and often
/// at the very end, or loses a whole sector of the newest segment.
pub(crate) fn corrupt_log(disk: &SimDisk, rng: &mut Rng) -> Option<String> {
    let mut written = written_sectors(disk);
    if rng.u32(..3) == 0 {
        // A recycled segment still has its old contents behind the newest block.
        let path = written.last()?.0.clone();
        written.retain(|(other, _, _)| *other == path);
        let epoch = written.first()?.2.0;
        written.retain(|(_, _, stamp)| stamp.0 == epoch);
        let (path, sector, _) = rng.choice(written)?;
        disk.zero_sector(&path, sector as u64);
        return Some(format!("sector {sector} of {path}"));
    }
    let (path, sector, _) = if rng.bool() { written.pop() } else { rng.choice(written) }?;
    let within = if rng.bool() { SECTOR_BYTES } else { BLOCK_HEADER_BYTES };
    let bit = (sector * SECTOR_BYTES * 8 + rng.usize(..within * 8)) as u64;
    disk.flip_bit(&path, bit);
    Some(format!("bit {bit} of {path}"))
}

/// Damages a log several times, in all possible ways; `older` is an earlier state of the disk.
pub(crate) fn corrupt_log_repeatedly(disk: &SimDisk, older: Option<&SimDisk>, rng: &mut Rng) -> Option<String> {
    let mut told = Vec::new();
    for _ in 0..rng.u32(1..6) {
        let written = written_sectors(disk);
        let (path, sector, _) = rng.choice(&written)?.clone();
        let (other, from, _) = rng.choice(&written)?.clone();

        told.push(match rng.u32(..12) {
            0..5 => corrupt_log(disk, rng)?,
            5..8 => {
                let bytes = sector_of(disk, &other, from)?;
                disk.misplace_sector(&path, sector as u64, &bytes);
                format!("sector {sector} of {path} holds sector {from} of {other}")
            }
            8..10 => match older.and_then(|older| sector_of(older, &path, sector)) {
                Some(bytes) => {
                    disk.misplace_sector(&path, sector as u64, &bytes);
                    format!("sector {sector} of {path} is an old one")
                }
                None => continue,
            },
            10 => {
                let mut content = disk.content(&path)?;
                content.truncate(rng.usize(..content.len()));
                let told = format!("{path} is cut to {} bytes", content.len());
                disk.replace(&path, content);
                told
            }
            _ => {
                disk.lose_file(&path);
                format!("{path} is lost")
            }
        });
    }

    Some(told.join(", "))
}

fn sector_of(disk: &SimDisk, path: &str, sector: usize) -> Option<Vec<u8>> {
    let content = disk.content(path)?;
    content.get(sector * SECTOR_BYTES..(sector + 1) * SECTOR_BYTES).map(<[u8]>::to_vec)
}

/// The effect of damage to a log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CorruptionEffect {
    /// The log returns all that it returned before.
    Harmless,
    /// The log is refused.
    Refused,
    /// The log looks torn at a place behind which all sectors have lost their stamps.
    LooksTorn,
    /// Any other effect.
    Wrong(String),
}

/// Judges the damage of a log by opening copies of the disk as it was before and after.
#[must_use]
pub fn classify_corruption(before: &SimDisk, after: &SimDisk, settings: &LogSettings) -> CorruptionEffect {
    let open = |disk: &SimDisk| Log::open(disk.fork().log(), settings.clone()).map(|(_, recovered)| recovered);
    let Ok(said) = open(before) else { return CorruptionEffect::Refused };
    let says = match open(after) {
        Ok(says) => says,
        Err(LogError::Corrupt { .. } | LogError::Format { .. }) => return CorruptionEffect::Refused,
        Err(error) => return CorruptionEffect::Wrong(format!("its start fails: {error}")),
    };
    if says == said {
        return CorruptionEffect::Harmless;
    }
    if allowed_truncations(before, after).iter().any(|end| open(end).is_ok_and(|shorter| shorter == says)) {
        return CorruptionEffect::LooksTorn;
    }
    CorruptionEffect::Wrong(format!("the log says {} instead of {}", summarize(&says), summarize(&said)))
}

/// Copies of the undamaged disk, cut in each way that the gap in the log's rule allows: at a block of which a sector
/// has lost its stamp, if all sectors behind it have lost theirs as well.
pub(crate) fn allowed_truncations(before: &SimDisk, after: &SimDisk) -> Vec<SimDisk> {
    let mut sectors = written_sectors(before);
    // A recycled segment has older blocks behind its own; they do not belong to the log.
    sectors.retain(|(path, _, stamp)| path.ends_with(&format!("{:016x}", stamp.0)));
    // In the order of their places: a stamp may have rotted before without harm.
    let mut blocks: Vec<Stamp> = sectors.iter().map(|(_, _, stamp)| *stamp).collect();
    blocks.dedup();

    let stamp_of = |disk, (path, sector, _): &WrittenSector| {
        sector_of(disk, path, *sector).map(|mut bytes| {
            bytes.truncate(STAMP_BYTES);
            bytes
        })
    };
    let is_lost = |sector: &WrittenSector| stamp_of(before, sector) != stamp_of(after, sector);

    let mut ends = Vec::new();
    let cut = before.fork();
    for block in blocks.into_iter().rev() {
        let of_block: Vec<&WrittenSector> = sectors.iter().filter(|(_, _, stamp)| *stamp == block).collect();
        let lost = of_block.iter().filter(|sector| is_lost(sector)).count();
        of_block.iter().for_each(|(path, sector, _)| cut.zero_sector(path, *sector as u64));
        if lost > 0 {
            ends.push(cut.fork());
        }
        if lost < of_block.len() {
            break;
        }
    }
    ends
}

fn summarize(recovered: &Recovered) -> String {
    let shard = |(shard, found): (&ShardId, &kv_core::log::record::RecoveredShard)| {
        let last = found.entries.last().map_or(found.boundary.index, |entry| entry.index);
        format!("shard {shard} {:?} {}..{last}", found.hard_state, found.boundary.index)
    };
    recovered.shards.iter().map(shard).collect::<Vec<_>>().join("; ")
}
