//! Decides which of a replica's files to compact. Sizes are uncompressed unless they are called *stored*.
//!
//! A *minor compaction* combines about eight adjacent deltas of similar size into one delta. As a result, both the
//! number of files and the write amplification grow logarithmically with the data. A *major compaction* rewrites
//! everything into a new base. It is due when it would free about a quarter of the state's size, when the deltas are
//! larger than the base, or when a split child's records were dropped. On a full disk it is due as soon as it would
//! free a twentieth.
//!
//! A compressed base costs more CPU to rewrite and takes less disk space, so under sustained writes its compaction
//! waits for twice as many obsolete bytes. A node that has not written an uncompressed delta for a while is *at rest*.
//! It then rewrites a compressed base if that shrinks the stored files by about a fifth, which also compresses the
//! deltas that were left uncompressed.
//!
//! Major compactions account for most of the cost of overwriting large values. Under sustained writes of large values,
//! a node with little data and plenty of free disk space therefore defers them until up to four times as many bytes are
//! obsolete.
//!
//! Invariant: no compaction has inputs on both sides of the confirmed checkpoint. Otherwise the replica would have no
//! checkpoint to send to a lagging peer, and if another replica were lost, no checkpoint could ever be confirmed again.
//!
//! Invariant: no minor compaction includes a file at or below a *pin*, a checkpoint whose files are being read by name.
//! This matters because the output delta takes the name of its newest input. The one exception is deltas that a split's
//! copy has already *passed*, which are compacted with each other: a split's pin advances with each checkpoint, so they
//! would otherwise pile up.

use std::ops::Range;

use xxhash_rust::xxh3::xxh3_64;

use super::{ChainFile, replica_files::ReplicaFiles};
use crate::model::types::{LogIndex, ReplicaId};

const MIB: u64 = 1024 * 1024;

/// Number of similarly sized deltas that triggers a minor compaction.
pub const COMPACTION_WIDTH: usize = 8;
/// Number of deltas at which the smallest adjacent ones are compacted even if their sizes differ.
pub const COMPACTION_TRIGGER_FILES: usize = 32;
/// Maximum number of checkpoint files per replica. At this limit, the replica writes no new checkpoint until some files
/// are compacted, because a checkpoint with many more files could not be sent to a peer as a Raft snapshot.
pub const FILES_MAX: usize = 60;
/// Maximum number of a replica's files that a long-running task should pin (protect from compaction). This is far
/// enough below [`FILES_MAX`] that new checkpoints and minor compactions can continue while the task runs.
const PINNED_FILES_MAX: usize = FILES_MAX - 2 * COMPACTION_WIDTH;
/// Minimum size of the deltas or obsolete records for which a major compaction is worth its fsyncs.
const MAJOR_COMPACTION_BYTES_MIN: u64 = 4 * MIB;
/// A lower size threshold for major compactions, used if most of a shard's data was deleted or the node is at rest (not
/// under sustained writes).
const EAGER_COMPACTION_BYTES_MIN: u64 = MIB;
/// Input size above which a compaction can count as long-running. A smaller compaction finishes before new checkpoints
/// pile up.
const LARGE_COMPACTION_BYTES: u64 = 64 * MIB;
/// Files below this size are all treated as similarly sized when choosing compaction inputs.
const TINY_FILE_BYTES: u64 = 64 * 1024;
/// The amount of obsolete data that triggers a major compaction, as a percentage of the state's size. Each replica uses
/// its own value from this range, so that evenly loaded shards don't all compact at the same time.
const OBSOLETE_PERCENT: Range<u64> = 22..33;

/// Factor by which a compressed base file raises the amount of obsolete data that triggers a major compaction. It only
/// applies under sustained writes.
///
/// A base counts as compressed if it takes at most half its uncompressed size. So even with the extra obsolete data,
/// the replica's files use less disk space than they would without compression.
const COMPRESSED_DEFERRAL_FACTOR: u64 = 2;
/// Upper limit of [`busy_deferral_factor`]. At this factor, a major compaction waits until about half of the chain is
/// obsolete.
const BUSY_DEFERRAL_FACTOR_MAX: u64 = 4;
/// Approximate limit on the obsolete bytes that deferring major compactions may accumulate on a node.
const BUSY_OBSOLETE_BYTES_MAX: u64 = 1_024 * MIB;
/// Minimum total size of a replica's delta files before a mostly idle node compacts them to save disk space, as a
/// percentage of the live data. Without this minimum, a trickle of writes would cause frequent rewrites of a
/// well-compressed base file.
const AT_REST_DELTAS_PERCENT: u64 = 10;
/// The amount of obsolete data that triggers a major compaction while the disk is too full to accept puts, as a
/// percentage of the state's size.
const FULL_DISK_PERCENT: u64 = 5;
/// The amount of obsolete data that forces a major compaction even though the files are pinned, as a percentage of the
/// replica's live data.
///
/// For example, a replica move pins the files that it sends. If writes arrive at a quarter of the move's transfer rate,
/// about half of this amount accumulates during the move.
const PINNED_PERCENT: u64 = 200;
/// Controls how quickly an overdue major compaction gains priority over checkpoint writes, with which it shares a
/// thread. Each time the obsolete data grows by this many percentage points beyond its allowance, the compaction gets
/// one more step of work for each step of a checkpoint write.
///
/// Slower checkpoints let the memtables fill up, which gradually throttles clients. Giving the compaction full priority
/// immediately would nearly stall a shard whose compaction is only slightly late.
const URGENCY_STEP_PERCENT: u64 = 3;
/// Maximum number of times that a checkpoint write yields the thread to compactions between two of its own steps. This
/// is about twice the share that compactions need to keep pace with the writes, so a backlog shrinks.
const URGENCY_MAX: u64 = 15;

/// The per-replica file counts that trigger compactions: [`COMPACTION_TRIGGER_FILES`] and [`FILES_MAX`], or lower
/// values in simulations.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CompactionThresholds {
    deltas: usize,
    large_bytes: u64,
    pub(crate) files_max: usize,
}

/// The state of free disk space, as an input to the compaction policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DiskState {
    Ample,
    /// The disk is so full that the node rejects puts.
    NoSpaceForPuts,
    /// A compaction of this replica recently ran out of disk space. Only minor compactions are allowed.
    NoSpaceForCompaction,
}

/// The state of compression for a node's new files, as an input to the compaction policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CompressionState {
    Off,
    /// The node is under sustained writes: it recently skipped compression for a large delta file.
    UnderLoad,
    /// The node is not under sustained writes: it has not skipped compression for a large delta file in a while.
    /// `free_bytes` is the free space on its disk.
    AtRest {
        free_bytes: u64,
    },
}

/// Controls how much longer than usual a replica's major compaction is deferred while the replica receives sustained
/// writes of large values.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CompactionDeferral {
    /// How many times more obsolete data than usual may accumulate before a major compaction, as computed by
    /// [`busy_deferral_factor`].
    pub(crate) factor: u64,
    /// Whether the replica is receiving sustained writes of large values.
    pub(crate) is_busy: bool,
}

/// The compactions that are due for a replica. Each is given as the range of its input files in
/// [`ReplicaFiles::files`].
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct DueCompactions {
    /// The input files of the long-running compaction that is due, if any. This is either a major compaction or a
    /// compaction of very large delta files. Minor compactions must be able to run concurrently with it.
    pub(crate) long: Option<Range<usize>>,
    pub(crate) minor: Option<Range<usize>>,
    /// The priority of the major compaction: how many times a checkpoint write yields the thread to it between steps,
    /// so that the disk doesn't fill up.
    pub(crate) urgency: u32,
}

impl CompactionThresholds {
    /// Creates thresholds that trigger a compaction once a replica has `deltas` delta files. The limit on the total
    /// number of files is scaled in proportion.
    pub(crate) fn of(deltas: usize) -> Self {
        let deltas = deltas.clamp(2, COMPACTION_TRIGGER_FILES);
        // Simulations never produce files as large as the usual threshold.
        let large_bytes = if deltas == COMPACTION_TRIGGER_FILES { LARGE_COMPACTION_BYTES } else { 0 };
        Self { deltas, large_bytes, files_max: (deltas * FILES_MAX).div_ceil(COMPACTION_TRIGGER_FILES) }
    }

    /// Returns the compactions that are due for a replica. `pin` is the log index of the newest checkpoint whose files
    /// are in use and should be protected from compaction, if any.
    pub(crate) fn due(
        self,
        replica: ReplicaId,
        replica_files: &ReplicaFiles,
        pin: Option<LogIndex>,
        disk: DiskState,
        compressing: CompressionState,
        allowed: CompactionDeferral,
    ) -> DueCompactions {
        let has_free_space = disk != DiskState::NoSpaceForCompaction;
        let files = &replica_files.files;
        let confirmed = replica_files.confirmed_files();
        let is_full = files.len() >= self.files_max;
        let unpinned = files.partition_point(|file| Some(file.index) <= pin);

        // While no file is confirmed, compact only if the chain has reached the file limit.
        let Some((base, deltas)) = confirmed.split_first() else {
            return DueCompactions {
                long: (is_full && has_free_space).then_some(0..files.len()),
                ..DueCompactions::default()
            };
        };

        // Minor compactions take confirmed deltas above the pin. Prefer runs of similar size, which rewrite the fewest
        // bytes for their benefit. If the chain is crowded and has no such run, fall back to the cheapest run.
        let is_crowded = deltas.len() >= self.deltas;
        let free = unpinned.clamp(1, confirmed.len())..confirmed.len();
        let large = self.similar_sized_runs(files, free.clone()).next().filter(|run| self.is_large(files, run));
        let minor = match self.similar_sized_runs(files, free.clone()).find(|run| !self.is_large(files, run)) {
            None if is_crowded => {
                self.cheapest_run(files, free, is_full).filter(|run| is_full || !self.is_large(files, run))
            }
            // Unconfirmed deltas have filled the chain. They can be compacted, but only with each other.
            None if is_full => Some(unpinned.max(confirmed.len())..files.len()).filter(|above| above.len() > 1),
            similar => similar,
        };

        // A major compaction frees whatever the confirmed files hold beyond the live state. The dropped records of
        // split children don't count as obsolete: they don't grow, so they don't justify overriding a pin or throttling
        // checkpoints. Deletion rows count as live until they are forgotten.
        let newest = deltas.last().unwrap_or(base);
        let live = replica_files.confirmed_size().live_bytes.saturating_add(newest.deletion_bytes);
        let dropped = newest.dropped_bytes.saturating_sub(base.dropped_bytes);
        let obsolete = bytes(confirmed).saturating_sub(live).saturating_sub(dropped);
        let frees = |percent: u64| obsolete > (live / 100 * percent).max(MAJOR_COMPACTION_BYTES_MIN);
        let frees_space_for_puts = disk == DiskState::NoSpaceForPuts && frees(FULL_DISK_PERCENT);

        let is_compressed = compressing != CompressionState::Off && 2 * base.description.bytes <= base.logical_bytes;
        let busy_factor = if allowed.is_busy { allowed.factor } else { 1 };
        let deferral = busy_factor.max(if is_compressed { COMPRESSED_DEFERRAL_FACTOR } else { 1 });

        let is_splitting = !replica_files.footer.header.offshoots.is_empty();
        let is_due = if pin.is_some() {
            // Overriding the pin forces a receiver to fetch the new base, or a split to copy it. Still, neither may be
            // allowed to fill the disk.
            let deferred_percent = OBSOLETE_PERCENT.end * (busy_factor - 1);
            frees(PINNED_PERCENT + deferred_percent) || (is_full && minor.is_none())
        } else {
            let spread = xxh3_64(&replica.0.to_le_bytes()) % (OBSOLETE_PERCENT.end - OBSOLETE_PERCENT.start);

            // Small deltas don't justify the fsyncs of a major compaction, unless a compaction of deltas would incur
            // them anyway. A node at rest can afford them sooner, which gets a small shard's uncompressed deltas
            // compressed.
            let has_raw_delta = deltas.iter().any(|delta| delta.description.bytes == delta.logical_bytes);
            let worthwhile = match compressing {
                _ if minor.is_some() || large.is_some() => 0,
                CompressionState::AtRest { .. } if has_raw_delta => EAGER_COMPACTION_BYTES_MIN,
                _ => MAJOR_COMPACTION_BYTES_MIN,
            };

            // Compact if the deltas are larger than the base, except during a restore. A restore only adds keys, so
            // this rule would rewrite the base every time the shard doubles in size.
            let base_weight = base.logical_bytes * busy_factor.div_ceil(2);
            let is_outweighed = bytes(deltas) > base_weight.max(worthwhile) && !replica_files.footer.header.is_closed();

            // Use a much higher threshold between a split and the drop of the child's records, since the drop causes a
            // major compaction anyway.
            let percent = if is_splitting { 100 } else { OBSOLETE_PERCENT.start + spread };
            let frees_enough = match compressing {
                CompressionState::AtRest { free_bytes } if is_compressed => {
                    frees(percent) || frees_enough_disk_space(confirmed, live, percent, free_bytes)
                }
                _ => frees(percent * deferral),
            };

            frees_enough
                || newest.dropped_children > base.dropped_children
                || obsolete > (2 * live).max(EAGER_COMPACTION_BYTES_MIN)
                || is_outweighed
                || frees_space_for_puts
        };

        // A long-running compaction pins its inputs. If few file slots remained above them, writes would soon stall
        // until it finished.
        let is_near_file_limit = confirmed.len() > PINNED_FILES_MAX && minor.is_some();
        let base =
            (is_due && has_free_space && !is_near_file_limit && !deltas.is_empty()).then_some(0..confirmed.len());
        point!(CompactionForAFullDisk if base.is_some() && frees_space_for_puts);

        // The major compaction includes these deltas, so a minor compaction would be wasted work. However, the major
        // compaction may be queued behind those of other replicas, and a crowded chain can't wait that long.
        let minor = minor.filter(|_| base.is_none() || is_crowded || is_full);

        // The further the obsolete data is past the compaction threshold, the more checkpoints are throttled. A few MiB
        // are no risk to the disk, however small the state is. The deferral factor also applies at rest. Otherwise a
        // pause in writes would make a compaction overdue that wasn't even due before. For the same reason, the data
        // that accumulated while a split pinned the files doesn't make a compaction overdue.
        let percent =
            if obsolete > 4 * MAJOR_COMPACTION_BYTES_MIN { obsolete / ((live + dropped) / 100).max(1) } else { 0 };
        let usual_percent = OBSOLETE_PERCENT.end * deferral.max(allowed.factor);
        let follows_split = pin.is_none() && (is_splitting || dropped > 0);
        let late_percent = percent.saturating_sub(if follows_split { PINNED_PERCENT } else { usual_percent });
        let urgency = (late_percent / URGENCY_STEP_PERCENT).min(URGENCY_MAX) as u32;
        DueCompactions {
            urgency: if base.is_some() { urgency } else { 0 },
            long: base.or(large.filter(|_| has_free_space && !is_near_file_limit)),
            minor,
        }
    }

    /// Returns the priority of compactions for a replica that has `files` checkpoint files. The priority is the number
    /// of times that a checkpoint write yields the thread to compactions between two of its own steps.
    ///
    /// This priority grows with the file count, whereas [`DueCompactions::urgency`] grows with the obsolete data. A
    /// shard that only receives new keys has no obsolete data, yet compactions rewrite each of its bytes several times.
    /// Without extra priority, they would fall behind until the replica reached its file limit and writes stalled.
    pub(crate) fn chain_urgency(self, files: usize) -> u32 {
        let usual_files = self.deltas + 1;
        let excess = files.clamp(usual_files, self.files_max) - usual_files;
        (URGENCY_MAX as usize * excess / (self.files_max - usual_files)) as u32
    }

    /// Returns the input files of a minor compaction that can run during a shard split, if one is due. Only considers
    /// the delta files that the split has already copied, which are those up to log index `passed`. The compaction
    /// preserves the checkpoint at `passed`.
    pub(crate) fn due_up_to(self, replica_files: &ReplicaFiles, passed: LogIndex) -> Option<Range<usize>> {
        let files = replica_files.confirmed_files();
        let end = files.partition_point(|file| file.index <= passed);
        self.cheapest_run(files, 1..end, false).filter(|run| files.len() > self.deltas && !self.is_large(files, run))
    }

    /// Returns whether a run of files is so large that many checkpoints could be written while it is compacted.
    fn is_large(self, files: &[ChainFile], run: &Range<usize>) -> bool {
        let newest = files.last().map_or(0, |file| file.logical_bytes);
        bytes(&files[run.clone()]) > (2 * self.width() as u64 * newest).max(self.large_bytes)
    }

    fn width(self) -> usize {
        self.deltas.min(COMPACTION_WIDTH)
    }

    /// Returns the candidate inputs for a compaction, oldest first. Each is a run of adjacent files that has enough
    /// files to compact, none of them much larger than the others.
    fn similar_sized_runs(self, files: &[ChainFile], within: Range<usize>) -> impl Iterator<Item = Range<usize>> {
        within.clone().filter_map(move |start| {
            let mut sum = 0;
            let mut largest = 0;
            let mut run = None;
            for (file, count) in files[start..within.end].iter().zip(1..) {
                let bytes = file.logical_bytes.max(TINY_FILE_BYTES);
                sum += bytes;
                largest = largest.max(bytes);

                // The run's total size must be at least three quarters of `width` times its largest file. Every input
                // thus ends up in a file several times its size, which bounds write amplification. The longest such run
                // wins.
                if count >= self.width() && 4 * sum >= 3 * largest * self.width() as u64 {
                    run = Some(start..start + count);
                }
            }
            run
        })
    }

    /// Returns the run of adjacent files that is cheapest to compact, meaning the one with the fewest bytes. If the
    /// replica is blocked at its file limit (`is_full`), a run may be as short as two files.
    fn cheapest_run(self, files: &[ChainFile], within: Range<usize>, is_full: bool) -> Option<Range<usize>> {
        let width = if is_full { within.len().clamp(2, self.width()) } else { self.width() };
        let runs = within.clone().map(|start| start..start + width).filter(|run| run.end <= within.end);
        runs.min_by_key(|run| bytes(&files[run.clone()]))
    }
}

/// Returns the factor by which sustained writes of large values raise the amount of obsolete data that triggers a major
/// compaction. The factor shrinks as the node's data grows or its disk fills up, and drops to 1 before the data
/// outgrows memory.
pub(crate) fn busy_deferral_factor(live_bytes: u64, memory_bytes: u64, free_bytes: u64) -> u64 {
    let obsolete_bytes_max = BUSY_OBSOLETE_BYTES_MAX.min(memory_bytes / 4).min(free_bytes / 8);
    let usual_bytes = (live_bytes / 4).max(1);
    (obsolete_bytes_max / usual_bytes).clamp(1, BUSY_DEFERRAL_FACTOR_MAX)
}

/// Returns the total uncompressed size of `files`. The result is compared with the size of the live data, which is also
/// uncompressed. Using on-disk sizes would hide the obsolete data in compressed files.
fn bytes(files: &[ChainFile]) -> u64 {
    files.iter().map(|file| file.logical_bytes).sum()
}

/// Returns whether a major compaction is worthwhile just to save disk space. That is the case if the current files are
/// at least `percent` percent larger than the compacted file would be. The estimate assumes that the deltas compress as
/// well as the current base file.
///
/// This compaction is optional, so it is skipped if it could use more than half of the free disk space. That check
/// assumes that the deltas don't compress at all.
fn frees_enough_disk_space(files: &[ChainFile], live_bytes: u64, percent: u64, free_bytes: u64) -> bool {
    let Some((base, deltas)) = files.split_first() else { return false };
    let stored_per_mille = (1_000 * base.description.bytes).div_ceil(base.logical_bytes.max(1));
    let compacted_bytes = live_bytes / 1_000 * stored_per_mille;

    let stored_bytes: u64 = files.iter().map(|file| file.description.bytes).sum();
    let freed_bytes = stored_bytes.saturating_sub(compacted_bytes);

    freed_bytes > (compacted_bytes / 100 * percent).max(EAGER_COMPACTION_BYTES_MIN)
        && bytes(deltas) > live_bytes / 100 * AT_REST_DELTAS_PERCENT
        && compacted_bytes + bytes(deltas) < free_bytes / 2
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        checkpoint::{
            format::{FileKind, stored_index::StateSize},
            job::FileDescription,
        },
        model::{backup::Restore, types::Digest},
    };

    const AT_REST: CompressionState = CompressionState::AtRest { free_bytes: u64::MAX };

    /// Models a shard of constant size whose deltas never share a key. Each compaction runs as soon as it is due.
    #[derive(Default)]
    struct Model {
        known: ReplicaFiles,
        live_bytes: u64,
        pin: Option<LogIndex>,
        /// The compression state passed to the policy. `None` means [`CompressionState::Off`].
        compressing: Option<CompressionState>,
        deferral: Option<CompactionDeferral>,
        written: u64,
        most_files: usize,
        most_bytes: u64,
    }

    impl Model {
        fn of(live_bytes: u64) -> Self {
            let mut model = Self { live_bytes, ..Self::default() };
            model.checkpoint(live_bytes);
            Self { written: 0, ..model }
        }

        fn due(&self, pin: Option<LogIndex>, disk: DiskState, compressing: CompressionState) -> DueCompactions {
            CompactionThresholds::of(COMPACTION_TRIGGER_FILES).due(
                ReplicaId(7),
                &self.known,
                pin,
                disk,
                compressing,
                self.deferral.unwrap_or(CompactionDeferral { factor: 1, is_busy: false }),
            )
        }

        fn file(&mut self, index: LogIndex, bytes: u64) -> ChainFile {
            self.written += bytes;
            let description = FileDescription { name: String::new(), bytes: bytes / 3, hash: 0 };
            let size = Some(StateSize { data_bytes: 0, live_bytes: self.live_bytes });
            ChainFile {
                description,
                logical_bytes: bytes,
                kind: FileKind::Delta,
                index,
                digest: Digest(0),
                size,
                dropped_children: 0,
                dropped_bytes: 0,
                deletion_bytes: 0,
            }
        }

        fn checkpoint(&mut self, delta_bytes: u64) {
            self.known.confirmed = self.known.confirmed.next();
            let file = self.file(self.known.confirmed, delta_bytes);
            self.known.files.push(file);
            self.most_files = self.most_files.max(self.known.files.len());
            self.most_bytes = self.most_bytes.max(bytes(&self.known.files));
            loop {
                let due = self.due(self.pin, DiskState::Ample, self.compressing.unwrap_or(CompressionState::Off));
                let Some(run) = due.long.or(due.minor) else { return };
                let bytes = if run.start == 0 { self.live_bytes } else { bytes(&self.known.files[run.clone()]) };
                let file = self.file(self.known.files[run.end - 1].index, bytes);
                self.known.files.splice(run, [file]);
            }
        }
    }

    #[test]
    fn overwrites_are_written_at_most_nine_times_into_few_files_at_any_size() {
        let sizes = [(40, 2_000), (400, 2_000), (4_096, 10_000), (4_096, 1_000)];
        for (compressing, tenths_max) in [(CompressionState::Off, 14), (AT_REST, 14), (CompressionState::UnderLoad, 18)]
        {
            for (shard_mib, delta_kib) in sizes {
                let mut model = Model { compressing: Some(compressing), ..Model::of(shard_mib * MIB) };
                let mut put = 0_u64;
                while put < 2 * model.live_bytes {
                    let bytes = delta_kib * (512 + xxh3_64(&put.to_le_bytes()) % 1_024);
                    model.checkpoint(bytes);
                    put += bytes;
                }

                assert!(model.written <= 9 * put, "{compressing:?}, {shard_mib} MiB: {} for {put}", model.written);
                assert!(model.most_files <= COMPACTION_TRIGGER_FILES + 1);
                assert!(model.most_bytes < model.live_bytes / 10 * tenths_max);
            }
        }
    }

    #[test]
    fn deferred_compaction_writes_an_overwrite_about_twice() {
        let mut model =
            Model { deferral: Some(CompactionDeferral { factor: 4, is_busy: true }), ..Model::of(50 * MIB) };
        (0..100).for_each(|_| model.checkpoint(10 * MIB));

        assert!(model.written <= 2_000 * MIB, "{}", model.written);
        assert!(model.most_bytes <= 120 * MIB, "{}", model.most_bytes);
    }

    #[test]
    fn a_deferred_compaction_is_not_urgent_after_a_pause_or_a_restart() {
        let mut model =
            Model { deferral: Some(CompactionDeferral { factor: 4, is_busy: true }), ..Model::of(100 * MIB) };
        model.checkpoint(80 * MIB);
        model.deferral = Some(CompactionDeferral { factor: 4, is_busy: false });

        let due = model.due(None, DiskState::Ample, CompressionState::Off);
        assert_eq!(due, DueCompactions { long: Some(0..2), minor: None, urgency: 0 });
    }

    #[test]
    fn deferral_ends_with_much_data_little_memory_or_little_free_space() {
        let deferral = |live, memory, free| busy_deferral_factor(live * MIB, memory * MIB, free * MIB);
        assert_eq!([0, 1_000, 2_000, 2_100].map(|live| deferral(live, 99_000, 99_000)), [4, 4, 2, 1]);
        assert_eq!([2_000, 1_000, 900].map(|memory| deferral(500, memory, 99_000)), [4, 2, 1]);
        assert_eq!([4_000, 2_000, 1_900].map(|free| deferral(500, 99_000, free)), [4, 2, 1]);
    }

    #[test]
    fn deletes_trigger_a_rewrite_of_a_large_base_but_a_few_puts_do_not() {
        let mut model = Model::of(424 * MIB);
        (0..500).for_each(|_| model.checkpoint(700));
        assert!(model.written < 5 * MIB, "{}", model.written);
        model.live_bytes = 300 * MIB;
        model.checkpoint(700);
        assert_eq!(bytes(&model.known.files), 300 * MIB);
    }

    #[test]
    fn a_restore_rewrites_the_base_only_after_its_end() {
        let mut model = Model::of(MIB);
        model.known.footer.header.notes.restore = Restore { number: 1, backup: 7, progress: Restore::WRITING };
        for _ in 0..200 {
            model.live_bytes += 5 * MIB;
            model.checkpoint(5 * MIB);
        }
        assert_eq!(model.known.files[0].logical_bytes, MIB);
        assert!(model.most_files <= COMPACTION_TRIGGER_FILES + 1);

        model.known.footer.header.notes.restore.progress = Restore::ENDED;
        model.checkpoint(700);
        assert_eq!(model.known.files.len(), 1);
    }

    #[test]
    fn a_dropped_half_is_compacted_immediately_without_urgency_unless_pinned() {
        let mut model = Model::of(1_000 * MIB);
        model.live_bytes = 490 * MIB;
        model.known.confirmed = LogIndex(2);
        let delta = ChainFile { dropped_children: 1, dropped_bytes: 510 * MIB, ..model.file(LogIndex(2), 700) };
        model.known.files.push(delta);
        let due = |pin| model.due(pin, DiskState::Ample, CompressionState::Off);
        assert_eq!(due(None), DueCompactions { long: Some(0..2), ..DueCompactions::default() });
        assert_eq!(due(Some(LogIndex(2))), DueCompactions::default());
    }

    #[test]
    fn overwrites_during_a_split_do_not_throttle_checkpoints_afterwards() {
        let urgency = |overwritten_mib| {
            let mut model = Model::of(1_000 * MIB);
            model.live_bytes = 500 * MIB;
            model.known.confirmed = LogIndex(2);
            let delta = model.file(LogIndex(2), overwritten_mib * MIB);
            model.known.files.push(ChainFile { dropped_children: 1, dropped_bytes: 500 * MIB, ..delta });
            let due = model.due(None, DiskState::Ample, CompressionState::Off);
            assert_eq!(due.long, Some(0..2));
            due.urgency
        };
        assert_eq!([800, 2_000, 2_300].map(urgency), [0, 0, 10]);
    }

    #[test]
    fn a_major_compaction_leaves_file_slots_for_concurrent_checkpoints() {
        // Model a pin that advances with each checkpoint, as the pins of moves and splits do.
        let mut model = Model { pin: Some(LogIndex(u64::MAX)), ..Model::of(1_000 * MIB) };
        (2..FILES_MAX).for_each(|_| model.checkpoint(10 * MIB));
        let due = model.due(None, DiskState::Ample, CompressionState::Off);
        assert!(due.long.is_none(), "{due:?}");
        assert!(due.minor.is_some(), "{due:?}");
        let passed =
            |index| CompactionThresholds::of(COMPACTION_TRIGGER_FILES).due_up_to(&model.known, LogIndex(index));
        assert_eq!((passed(8), passed(9)), (None, Some(1..9)));
        model.pin = None;
        model.checkpoint(MIB);
        assert_eq!(model.known.files.len(), 1);
    }

    #[test]
    fn checkpoints_gradually_yield_to_an_overdue_compaction() {
        let urgency = |obsolete_mib| {
            let mut model = Model { pin: Some(LogIndex(1)), ..Model::of(1_000 * MIB) };
            model.checkpoint(obsolete_mib * MIB);
            model.due(None, DiskState::Ample, CompressionState::Off).urgency
        };
        assert_eq!([340, 400, 600, 900].map(urgency), [0, 2, 9, 15]);
    }

    #[test]
    fn on_a_full_disk_a_major_compaction_is_due_once_it_frees_a_twentieth() {
        let is_due = |obsolete_mib, disk| {
            let mut model = Model::of(1_000 * MIB);
            model.checkpoint(obsolete_mib * MIB);
            model.due(None, disk, CompressionState::Off).long.is_some()
        };
        assert!(!is_due(49, DiskState::NoSpaceForPuts));
        assert!(is_due(51, DiskState::NoSpaceForPuts));
        assert!(!is_due(51, DiskState::Ample));
    }

    /// Returns a model of a shard with two files: a base with 900 MiB of data that is compressed to `stored_mib` MiB,
    /// and an uncompressed delta with `delta_mib` MiB of overwrites.
    fn overwritten(stored_mib: u64, delta_mib: u64) -> Model {
        let mut model = Model { pin: Some(LogIndex(1)), ..Model::of(900 * MIB) };
        model.checkpoint(delta_mib * MIB);
        model.known.files[0].description.bytes = stored_mib * MIB;
        model.known.files[1].description.bytes = delta_mib * MIB;
        model
    }

    #[test]
    fn under_load_a_compressed_base_waits_for_twice_the_obsolete_bytes() {
        let due = |stored_mib, delta_mib| {
            overwritten(stored_mib, delta_mib).due(None, DiskState::Ample, CompressionState::UnderLoad)
        };
        assert_eq!(due(300, 390), DueCompactions::default());
        assert_eq!(due(300, 600), DueCompactions { long: Some(0..2), ..DueCompactions::default() });
        assert_eq!(due(300, 650).urgency, 2);

        assert!(due(451, 300).long.is_some(), "this base saves too little room for that");

        let on_a_full_disk = overwritten(300, 50).due(None, DiskState::NoSpaceForPuts, CompressionState::UnderLoad);
        assert!(on_a_full_disk.long.is_some());
    }

    #[test]
    fn at_rest_a_compressed_base_is_compacted_based_on_stored_bytes() {
        let is_due = |stored_mib, delta_mib, pin, compressing| {
            overwritten(stored_mib, delta_mib).due(pin, DiskState::Ample, compressing).long.is_some()
        };
        assert!(is_due(300, 100, None, AT_REST));
        assert!(!is_due(450, 95, None, AT_REST), "the merge would free too little");

        assert!(!is_due(500, 170, None, AT_REST), "these data compress too little");
        assert!(!is_due(18, 80, None, AT_REST), "the merge would rewrite too much for so few writes");
        assert!(!is_due(300, 100, None, CompressionState::Off), "the new base would be larger");
        assert!(!is_due(300, 100, Some(LogIndex(2)), AT_REST), "a receiver builds on the files");
        assert!(!is_due(300, 100, None, CompressionState::AtRest { free_bytes: 700 * MIB }), "it might fill the disk");
    }

    #[test]
    fn a_pause_in_writes_makes_no_compaction_urgent() {
        let due = overwritten(300, 500).due(None, DiskState::Ample, AT_REST);
        assert_eq!(due, DueCompactions { long: Some(0..2), ..DueCompactions::default() });
    }

    #[test]
    fn at_rest_the_raw_deltas_of_a_small_shard_are_compacted() {
        let mut model = Model::of(1_000);
        model.live_bytes += 2 * MIB;
        model.checkpoint(2 * MIB);
        assert_eq!(model.due(None, DiskState::Ample, AT_REST).long, None, "this delta is compressed already");

        model.known.files[1].description.bytes = 2 * MIB;
        assert_eq!(model.due(None, DiskState::Ample, CompressionState::UnderLoad).long, None);
        assert_eq!(model.due(None, DiskState::Ample, AT_REST).long, Some(0..2));
    }

    #[test]
    fn minor_compactions_continue_while_large_deltas_are_compacted() {
        let mut model = Model { pin: Some(LogIndex(u64::MAX)), ..Model::of(4_000 * MIB) };
        [[100; 8], [2; 8]].concat().into_iter().for_each(|mib| model.checkpoint(mib * MIB));
        let due = model.due(None, DiskState::Ample, CompressionState::Off);
        assert_eq!((due.long, due.minor), (Some(1..17), Some(9..17)));
    }

    #[test]
    fn pinned_files_are_kept_until_disk_usage_is_three_times_the_state_size() {
        let mut model = Model::of(400 * MIB);
        (0..5).for_each(|_| model.checkpoint(MIB));
        let pinned = model.known.files.clone();
        model.pin = Some(model.known.confirmed);
        (0..790).for_each(|_| model.checkpoint(MIB));
        assert!(model.known.files.starts_with(&pinned));
        assert!(model.most_files <= COMPACTION_TRIGGER_FILES);
        (0..10).for_each(|_| model.checkpoint(MIB));
        assert!(bytes(&model.known.files) < 410 * MIB);
    }
}
