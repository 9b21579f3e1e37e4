//! Corrupts data on disk: bits, sectors and whole files of WALs and checkpoints, as well as stored key indexes.
//!
//! A WAL is corrupted while its node is down, since it is read only at startup. The corruption is any number of flipped
//! bits, sectors that are zeroed or hold other or older data, and segments that are truncated or lost. The result is
//! checked immediately, on copies of the disk: either the WAL is rejected, or it returns everything that it returned
//! before.
//!
//! There is exactly one exception, the known gap in the WAL's rule for torn writes. If one sector of a block and every
//! sector after that block lost their stamps, the WAL ends there as if the block were torn, and the node loses data
//! that it had acknowledged. Such a node is removed from the run, since none of its responses could be trusted. An
//! operator who knew about the corruption would have to do the same. The exception does not cover corruption that
//! leaves the stamps intact, even in the very last block: a WAL that ends there discards a block that it could have
//! known was synced.
//!
//! Checkpoint files are also corrupted on running nodes. Stored key indexes are read only at startup.
//!
//! *Not covered*: corrupt identity files; a disk that lies about syncs; and an old image of a whole disk that no peer
//! can distinguish from the current disk (`bootstrap/restored_disks.rs` covers other old images). kv does not survive
//! the last two. They make a node lose acknowledged entries and votes with no sign that it could detect on its own. One
//! such node and one crash elsewhere can lose an acknowledged write, so no number of intact replicas makes them safe.
//!
//! A write can be lost even without a crash elsewhere. Suppose that one of three nodes loses an entry that it had
//! acknowledged, and the other node that holds the entry is partitioned. The first node and the third, which never had
//! the entry, then elect a leader without it. Similarly, a node that loses its vote may vote twice in a term. The loss
//! is harmless only if nothing that was lost ever counted: no vote, and no entry that needed this node for its quorum.
//! Such a node is equivalent to one that has been down since then, which every run covers.

use fastrand::Rng;
use kv_core::{
    log::{Log, LogError, LogSettings, record::Recovered},
    types::{ReplicaId, ShardId},
};

use crate::{
    disk::{SECTOR_BYTES, SimDisk},
    simulator::world::{World, faults::injector::FaultKind},
};

/// Size of the stamp at the start of each WAL sector, in bytes. The stamp holds the segment number, the block number
/// and a checksum.
const STAMP_BYTES: usize = 16;
/// Approximate size of the headers at the start of a WAL block, in bytes: the first sector's own header (its stamp),
/// plus the block header.
const BLOCK_HEADER_BYTES: usize = 48;

/// The header at the start of every WAL sector: the segment's number (its epoch) and the block number.
type Stamp = (u64, u32);

fn stamp(sector: &[u8]) -> Stamp {
    let epoch = sector[..8].try_into();
    let number = sector[8..12].try_into();
    (epoch.map_or(0, u64::from_le_bytes), number.map_or(0, u32::from_le_bytes))
}

/// A WAL sector that holds data, as its file path, its sector number, and the segment and block numbers from its
/// header.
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

/// The path prefix that matches the checkpoint files of every replica.
pub(crate) const ANY_REPLICA: &str = "files/r";

impl World {
    /// Crashes the node, corrupts its WAL or a checkpoint file by flipping a bit or zeroing a sector, and restarts it.
    /// The node must either repair the corruption or refuse to start.
    pub(crate) fn inject_corruption(&mut self, node: usize, kind: FaultKind) {
        if !self.all_are_bootstrapped() {
            // The corruption would count against members that have no data yet.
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

    /// Corrupts the WAL of a stopped node with `damage`, and checks that the corruption is either harmless or detected
    /// when the WAL is opened. If it looks like a torn write instead, the node is removed from the run.
    pub(crate) fn corrupt_log_and_check(
        &mut self,
        node: usize,
        damage: impl FnOnce(&SimDisk, &mut Rng) -> Option<String>,
    ) {
        if self.machines[node].refused.is_some() {
            return;
        }

        let disk = self.machines[node].disk.clone();
        // Corruption accumulates until a start checks the WAL: two flipped bits may look like a torn block even though
        // either alone would be rejected.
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

    /// Corrupts a random checkpoint file whose path starts with `prefix`. If `may_lose` is set, sometimes deletes the
    /// file instead. Does nothing if the file's shard would be left without a quorum of intact replicas. Returns a
    /// description of the injected fault.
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

    /// Marks the node's loaded replicas as intact once the checkpoint thread has verified their files. Until then, the
    /// fault injector assumes that earlier corruption of those files may remain.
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

    /// Checks whether a replica has no quorum-confirmed checkpoint because an injected fault destroyed the file that
    /// recorded the confirmation. Such a replica can't send a Raft snapshot to a lagging peer, even after a restart,
    /// until a quorum confirms another checkpoint.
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

/// Corrupts a written part of the WAL and returns a description of the fault. Either flips a bit or zeroes a whole
/// sector of the newest segment. Bit flips are biased towards sector and block headers, and towards the last written
/// sector.
pub(crate) fn corrupt_log(disk: &SimDisk, rng: &mut Rng) -> Option<String> {
    let mut written = written_sectors(disk);
    if rng.u32(..3) == 0 {
        // A recycled segment still has its old contents after the newest block.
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

/// Corrupts the WAL up to five times, each time in a randomly chosen way, and returns a description of the faults.
/// `older` is an earlier copy of the disk that supplies stale sectors.
pub(crate) fn corrupt_log_repeatedly(disk: &SimDisk, older: Option<&SimDisk>, rng: &mut Rng) -> Option<String> {
    let mut description = Vec::new();
    for _ in 0..rng.u32(1..6) {
        let written = written_sectors(disk);
        let (path, sector, _) = rng.choice(&written)?.clone();
        let (other, from, _) = rng.choice(&written)?.clone();

        description.push(match rng.u32(..12) {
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
                let description = format!("{path} is cut to {} bytes", content.len());
                disk.replace(&path, content);
                description
            }
            _ => {
                disk.lose_file(&path);
                format!("{path} is lost")
            }
        });
    }

    Some(description.join(", "))
}

fn sector_of(disk: &SimDisk, path: &str, sector: usize) -> Option<Vec<u8>> {
    let content = disk.content(path)?;
    content.get(sector * SECTOR_BYTES..(sector + 1) * SECTOR_BYTES).map(<[u8]>::to_vec)
}

/// The effect of injected corruption on reopening the WAL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CorruptionEffect {
    /// The WAL still returns everything that it returned before the corruption.
    Harmless,
    /// Opening the WAL detects the corruption and fails.
    Refused,
    /// The corruption is indistinguishable from a torn write, because the headers of all later sectors were destroyed
    /// too. Opening the WAL truncates it at that point.
    LooksTorn,
    /// The corruption had an effect that is not allowed. Holds a description of the effect.
    Wrong(String),
}

/// Classifies the effect of WAL corruption by opening copies of the disk from before and after it.
#[must_use]
pub fn classify_corruption(before: &SimDisk, after: &SimDisk, settings: &LogSettings) -> CorruptionEffect {
    let open = |disk: &SimDisk| Log::open(disk.fork().log(), settings.clone()).map(|(_, recovered)| recovered);
    let Ok(recovered_before) = open(before) else { return CorruptionEffect::Refused };
    let recovered_after = match open(after) {
        Ok(recovered_after) => recovered_after,
        Err(LogError::Corrupt { .. } | LogError::Format { .. }) => return CorruptionEffect::Refused,
        Err(error) => return CorruptionEffect::Wrong(format!("its start fails: {error}")),
    };
    if recovered_after == recovered_before {
        return CorruptionEffect::Harmless;
    }
    if allowed_truncations(before, after).iter().any(|end| open(end).is_ok_and(|shorter| shorter == recovered_after)) {
        return CorruptionEffect::LooksTorn;
    }
    CorruptionEffect::Wrong(format!(
        "the log says {} instead of {}",
        summarize(&recovered_after),
        summarize(&recovered_before)
    ))
}

/// Returns the truncated WALs that a node could legitimately recover from the corrupted disk `after`, because the
/// corruption looks like a torn write. Each is a copy of the uncorrupted disk `before`, truncated at one WAL block.
///
/// A block looks torn if one of its sectors, and every sector after the block, has lost its header.
pub(crate) fn allowed_truncations(before: &SimDisk, after: &SimDisk) -> Vec<SimDisk> {
    let mut sectors = written_sectors(before);
    // A recycled segment has older blocks after its own. They are not part of the WAL.
    sectors.retain(|(path, _, stamp)| path.ends_with(&format!("{:016x}", stamp.0)));
    // Keep the blocks in disk order, since a stamp may have been harmlessly corrupted earlier.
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
