//! Decides which files of a replica to merge. Sizes are those before compression, unless they are called *stored*.
//!
//! A *small merge* makes one delta of about eight adjacent deltas of similar size. So the number of files, and the
//! number of times that a byte is rewritten, grow with the logarithm of the data. A *base merge* rewrites everything. It
//! is due when it frees about a quarter of the state's size, when the deltas outweigh the base, or when a split child
//! was dropped. On a full disk it is due as soon as it frees a twentieth.
//!
//! A compressed base costs more CPU to rewrite, and takes less room. So under sustained writes it waits for twice as
//! many obsolete bytes. A node that has left no delta raw for a while is *at rest*. It rewrites such a base if that
//! shrinks the stored files by about a fifth, which also compresses the deltas that stayed raw.
//!
//! Base merges are most of the cost of overwriting long values. So under sustained writes of such values, a node with
//! little data and a roomy disk lets a base wait for up to four times as many obsolete bytes.
//!
//! Invariant: no merge has sources on both sides of the confirmed checkpoint. Otherwise the replica would have nothing
//! to give to a peer that lags, and if another replica were lost, no checkpoint could ever be confirmed again.
//!
//! Invariant: no small merge takes a file at or below a *pin*, a checkpoint whose files somebody reads by their names.
//! The merged delta takes the name of its newest source. Only the deltas that the copy of a split has *passed* are
//! merged among themselves: its pin follows the checkpoints, so they would pile up.

use std::ops::Range;

use xxhash_rust::xxh3::xxh3_64;

use super::{ChainFile, replica_files::ReplicaFiles};
use crate::model::types::{LogIndex, ReplicaId};

const MIB: u64 = 1024 * 1024;

/// So many deltas of similar size are merged.
pub const COMPACTION_WIDTH: usize = 8;
/// With so many deltas, the smallest are merged even if their sizes differ.
pub const COMPACTION_TRIGGER_FILES: usize = 32;
/// With this many files, a replica writes no further checkpoint until some of them are merged, because more could not
/// be offered to a peer.
pub const FILES_MAX: usize = 60;
/// A long task should pin no more files than this, so that checkpoints and small merges can go on above them.
const PINNED_FILES_MAX: usize = FILES_MAX - 2 * COMPACTION_WIDTH;
/// Fewer bytes of deltas or of obsolete records are not worth the syncs of a base merge.
const MAJOR_COMPACTION_BYTES_MIN: u64 = 4 * MIB;
/// The same for a shard of which most was deleted, and for a node at rest.
const EAGER_COMPACTION_BYTES_MIN: u64 = MIB;
/// A merge of fewer bytes ends before checkpoints have piled up.
const LARGE_COMPACTION_BYTES: u64 = 64 * MIB;
/// All files below this size count as similar.
const TINY_FILE_BYTES: u64 = 64 * 1024;
/// The obsolete bytes at which a base merge is due, in percent of the state. Each replica has its own value, so that
/// shards under an even load don't merge at the same time.
const OBSOLETE_PERCENT: Range<u64> = 22..33;

/// Under sustained writes, a compressed base waits for so many times those bytes. Such a base takes at most half of its
/// logical size, so its chain still takes less room than an uncompressed one.
const COMPRESSED_DEFERRAL_FACTOR: u64 = 2;
/// The most [`busy_deferral_factor`]. A base then waits until about half of its chain is obsolete.
const BUSY_DEFERRAL_FACTOR_MAX: u64 = 4;
/// That patience lets about so many obsolete bytes pile up on a node, at most.
const BUSY_OBSOLETE_BYTES_MAX: u64 = 1_024 * MIB;
/// At rest, deltas of less than this share of the state are left as they are, in percent. Otherwise a trickle of writes
/// would rewrite a base the more often the better it compresses.
const AT_REST_DELTAS_PERCENT: u64 = 10;
/// The obsolete bytes at which a base merge is due while the disk has no room for puts, in percent of the state.
const FULL_DISK_PERCENT: u64 = 5;
/// The same in spite of a pin. A move under writes at a quarter of its rate ends at about half of this.
const PINNED_PERCENT: u64 = 200;
/// For each so many percent beyond [`OBSOLETE_PERCENT`], checkpoints leave one more turn to a base merge. Memtables then fill, and slow the
/// clients down by degrees. All turns at once would nearly stop a shard that is just a little late.
const URGENCY_STEP_PERCENT: u64 = 3;
/// Most such turns. That is about twice the work which merges have with each record, so they catch up.
const URGENCY_MAX: u64 = 15;

/// The numbers of files at which merges are due: [`COMPACTION_TRIGGER_FILES`] and [`FILES_MAX`], or fewer in simulations.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CompactionThresholds {
    deltas: usize,
    large_bytes: u64,
    pub(crate) files_max: usize,
}

/// The room on the disk, as far as it decides about merges.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DiskState {
    Ample,
    /// The node refuses puts.
    NoSpaceForPuts,
    /// A merge of this replica has just filled the disk. Only small merges go on.
    NoSpaceForCompaction,
}

/// The compression of a node's new files, as far as it decides about merges.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CompressionState {
    Off,
    /// Sustained writes have recently left a delta raw.
    UnderLoad,
    /// It has written no raw delta for a while, and its disk has so much free space.
    AtRest {
        free_bytes: u64,
    },
}

/// The delay of a replica's base merge under sustained writes of long values.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CompactionDeferral {
    /// The node's [`busy_deferral_factor`].
    pub(crate) factor: u64,
    /// Whether the replica gets such writes.
    pub(crate) is_busy: bool,
}

/// The merges that are due, as ranges of [`ReplicaFiles::files`].
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct DueCompactions {
    /// A base merge, or one of deltas so large that small merges must go on beside it.
    pub(crate) long: Option<Range<usize>>,
    pub(crate) minor: Option<Range<usize>>,
    /// The turns that a checkpoint leaves to the base merge for each of its own, so that the disk does not fill.
    pub(crate) urgency: u32,
}

impl CompactionThresholds {
    /// Bounds with this number of deltas, and a number of files in the same proportion.
    pub(crate) fn of(deltas: usize) -> Self {
        let deltas = deltas.clamp(2, COMPACTION_TRIGGER_FILES);
        // Simulations have no files of that size.
        let large_bytes = if deltas == COMPACTION_TRIGGER_FILES { LARGE_COMPACTION_BYTES } else { 0 };
        Self { deltas, large_bytes, files_max: (deltas * FILES_MAX).div_ceil(COMPACTION_TRIGGER_FILES) }
    }

    /// The merges that are due for a replica, whose newest pin is given.
    pub(crate) fn due(
        self,
        replica: ReplicaId,
        known: &ReplicaFiles,
        pin: Option<LogIndex>,
        disk: DiskState,
        compressing: CompressionState,
        allowed: CompactionDeferral,
    ) -> DueCompactions {
        let has_free_space = disk != DiskState::NoSpaceForCompaction;
        let files = &known.files;
        let confirmed = known.confirmed_files();
        let is_full = files.len() >= self.files_max;
        let unpinned = files.partition_point(|file| Some(file.index) <= pin);

        // As long as none of the files is confirmed, they are merged only when the chain has no room for another.
        let Some((base, deltas)) = confirmed.split_first() else {
            return DueCompactions {
                long: (is_full && has_free_space).then_some(0..files.len()),
                ..DueCompactions::default()
            };
        };

        // Merges of deltas take confirmed ones above the pin. Runs of similar size come first, because they rewrite the
        // fewest bytes for their gain. A crowded chain without such a run settles for the cheapest one.
        let is_crowded = deltas.len() >= self.deltas;
        let free = unpinned.clamp(1, confirmed.len())..confirmed.len();
        let large = self.similar_sized_runs(files, free.clone()).next().filter(|run| self.is_large(files, run));
        let minor = match self.similar_sized_runs(files, free.clone()).find(|run| !self.is_large(files, run)) {
            None if is_crowded => {
                self.cheapest_run(files, free, is_full).filter(|run| is_full || !self.is_large(files, run))
            }
            // Unconfirmed deltas have filled the chain. They may be merged, but only among themselves.
            None if is_full => Some(unpinned.max(confirmed.len())..files.len()).filter(|above| above.len() > 1),
            similar => similar,
        };

        // A base merge frees whatever the confirmed files hold beyond the live state. Dropped records don't count as
        // obsolete: they don't grow, so they are no reason to break a pin or to slow checkpoints down.
        let live = known.confirmed_size().live_bytes;
        let newest = deltas.last().unwrap_or(base);
        let dropped = newest.dropped_bytes.saturating_sub(base.dropped_bytes);
        let obsolete = bytes(confirmed).saturating_sub(live).saturating_sub(dropped);
        let frees = |percent: u64| obsolete > (live / 100 * percent).max(MAJOR_COMPACTION_BYTES_MIN);
        let frees_space_for_puts = disk == DiskState::NoSpaceForPuts && frees(FULL_DISK_PERCENT);

        let is_compressed = compressing != CompressionState::Off && 2 * base.description.bytes <= base.logical_bytes;
        let busy_factor = if allowed.is_busy { allowed.factor } else { 1 };
        let deferral = busy_factor.max(if is_compressed { COMPRESSED_DEFERRAL_FACTOR } else { 1 });

        let is_due = if pin.is_some() {
            // A receiver would have to fetch the new base, and a split to copy it. But neither may fill the disk.
            let deferred_percent = OBSOLETE_PERCENT.end * (busy_factor - 1);
            frees(PINNED_PERCENT + deferred_percent) || (is_full && minor.is_none())
        } else {
            let spread = xxh3_64(&replica.0.to_le_bytes()) % (OBSOLETE_PERCENT.end - OBSOLETE_PERCENT.start);

            // Small deltas alone are not worth the syncs of a base merge, unless a merge of deltas would cost those
            // syncs anyway. A node at rest can afford them sooner, and so compresses the raw deltas of a small shard.
            let has_raw_delta = deltas.iter().any(|delta| delta.description.bytes == delta.logical_bytes);
            let worthwhile = match compressing {
                _ if minor.is_some() || large.is_some() => 0,
                CompressionState::AtRest { .. } if has_raw_delta => EAGER_COMPACTION_BYTES_MIN,
                _ => MAJOR_COMPACTION_BYTES_MIN,
            };

            // A restore only adds keys, so this rule would rewrite the base each time that the shard has doubled.
            let base_weight = base.logical_bytes * busy_factor.div_ceil(2);
            let is_outweighed = bytes(deltas) > base_weight.max(worthwhile) && !known.footer.header.is_closed();

            // Between a cut and the drop of its child the threshold is much higher, since the drop will have the base
            // rewritten anyway.
            let percent = if known.footer.header.offshoots.is_empty() { OBSOLETE_PERCENT.start + spread } else { 100 };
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

        // A long merge pins its sources. With few places left above them, writes would soon wait for its end.
        let is_near_file_limit = confirmed.len() > PINNED_FILES_MAX && minor.is_some();
        let base =
            (is_due && has_free_space && !is_near_file_limit && !deltas.is_empty()).then_some(0..confirmed.len());
        point!(CompactionForAFullDisk if base.is_some() && frees_space_for_puts);

        // The base merge takes these deltas too, so a small merge would be wasted. But the base merge may have to wait
        // for those of other replicas, and a crowded chain can't wait so long.
        let minor = minor.filter(|_| base.is_none() || is_crowded || is_full);

        // The further the obsolete bytes are past the point at which the merge was due, the more checkpoints are slowed
        // down. A few MiB don't endanger the disk, however small the state is. The patience counts at rest too, or a
        // pause of the writes would make a merge late that was not even due.
        let percent =
            if obsolete > 4 * MAJOR_COMPACTION_BYTES_MIN { obsolete / ((live + dropped) / 100).max(1) } else { 0 };
        let late_percent = percent.saturating_sub(OBSOLETE_PERCENT.end * deferral.max(allowed.factor));
        let urgency = (late_percent / URGENCY_STEP_PERCENT).min(URGENCY_MAX) as u32;
        DueCompactions {
            urgency: if base.is_some() { urgency } else { 0 },
            long: base.or(large.filter(|_| has_free_space && !is_near_file_limit)),
            minor,
        }
    }

    /// The turns that a checkpoint leaves to merges for each of its own, while a chain of so many files waits for one.
    ///
    /// A growing shard has no obsolete bytes, so [`DueCompactions::urgency`] stays 0. But merges rewrite each of its bytes several
    /// times. With only every other turn they would fall behind, until a full chain stops the shard's writes.
    pub(crate) fn chain_urgency(self, files: usize) -> u32 {
        let usual_files = self.deltas + 1;
        let excess = files.clamp(usual_files, self.files_max) - usual_files;
        (URGENCY_MAX as usize * excess / (self.files_max - usual_files)) as u32
    }

    /// The small merge that is due among the deltas up to a checkpoint, which stays.
    pub(crate) fn due_up_to(self, known: &ReplicaFiles, passed: LogIndex) -> Option<Range<usize>> {
        let files = known.confirmed_files();
        let end = files.partition_point(|file| file.index <= passed);
        self.cheapest_run(files, 1..end, false).filter(|run| files.len() > self.deltas && !self.is_large(files, run))
    }

    /// Whether many checkpoints could come during the merge of a run.
    fn is_large(self, files: &[ChainFile], run: &Range<usize>) -> bool {
        let newest = files.last().map_or(0, |file| file.logical_bytes);
        bytes(&files[run.clone()]) > (2 * self.width() as u64 * newest).max(self.large_bytes)
    }

    fn width(self) -> usize {
        self.deltas.min(COMPACTION_WIDTH)
    }

    /// The runs of enough files in which none is much larger than the others, the oldest first.
    fn similar_sized_runs(self, files: &[ChainFile], within: Range<usize>) -> impl Iterator<Item = Range<usize>> {
        within.clone().filter_map(move |start| {
            let mut sum = 0;
            let mut largest = 0;
            let mut run = None;
            for (file, count) in files[start..within.end].iter().zip(1..) {
                let bytes = file.logical_bytes.max(TINY_FILE_BYTES);
                sum += bytes;
                largest = largest.max(bytes);

                // The run must weigh at least three quarters of `width` files like its largest. So every source ends up
                // in a file several times its size, which bounds how often a byte is rewritten. The longest such run
                // wins.
                if count >= self.width() && 4 * sum >= 3 * largest * self.width() as u64 {
                    run = Some(start..start + count);
                }
            }
            run
        })
    }

    /// The run with the fewest bytes. If the replica can't go on without a merge, two files are enough.
    fn cheapest_run(self, files: &[ChainFile], within: Range<usize>, is_full: bool) -> Option<Range<usize>> {
        let width = if is_full { within.len().clamp(2, self.width()) } else { self.width() };
        let runs = within.clone().map(|start| start..start + width).filter(|run| run.end <= within.end);
        runs.min_by_key(|run| bytes(&files[run.clone()]))
    }
}

/// The factor by which sustained writes of long values put off base merges, on a node with so much data, memory and free
/// disk space. It falls step by step as the data grow or the disk fills, and is 1 before the data outgrow the memory.
pub(crate) fn busy_deferral_factor(live_bytes: u64, memory_bytes: u64, free_bytes: u64) -> u64 {
    let obsolete_bytes_max = BUSY_OBSOLETE_BYTES_MAX.min(memory_bytes / 4).min(free_bytes / 8);
    let usual_bytes = (live_bytes / 4).max(1);
    (obsolete_bytes_max / usual_bytes).clamp(1, BUSY_DEFERRAL_FACTOR_MAX)
}

/// The size of a state is logical too. Compressed files would seem to have no obsolete bytes beside it.
fn bytes(files: &[ChainFile]) -> u64 {
    files.iter().map(|file| file.logical_bytes).sum()
}

/// Whether a chain takes so many percent more room than a base of its live bytes would. The estimate assumes that the
/// deltas compress as well as the old base. Nothing needs this merge, so it must leave half of the free space even if
/// they don't compress at all.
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

    /// A shard of constant size, whose deltas never share a key. Each merge happens as soon as it is due.
    #[derive(Default)]
    struct Model {
        known: ReplicaFiles,
        live_bytes: u64,
        pin: Option<LogIndex>,
        /// `None` stands for [`CompressionState::Off`].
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
    fn few_puts_never_rewrite_a_large_base_but_deletes_do() {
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
    fn a_dropped_half_is_compacted_immediately_but_not_urgently_or_against_a_pin() {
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
    fn a_major_compaction_leaves_file_slots_for_concurrent_checkpoints() {
        // A pin that follows the checkpoints, as those of moves and splits do.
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

    /// A base of 900 MiB that takes so many on the disk, and a raw delta of overwrites.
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
    fn pinned_files_stay_until_the_disk_has_three_times_the_state() {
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
