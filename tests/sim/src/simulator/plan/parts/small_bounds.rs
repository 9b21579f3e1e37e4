//! Lowers limits far enough that simulated runs reach them.
//!
//! Most production limits are far beyond what a few minutes of simulated time can reach: 256 MiB of memtables, 1 GiB of
//! WAL files, 4,096 inputs per event loop turn. The code that handles those limits is as error-prone as any other. A
//! third of all seeds therefore lower some of them, using a separate random stream so that all other choices are
//! unaffected.
//!
//! `draw.rs` and `clients.rs` lower other limits, each in some seeds: the chunk size for sending files, the number of
//! records per checkpoint thread step, the number of deltas that triggers a compaction, and the number of sessions and
//! outcomes that a shard retains. Work that takes many steps in production therefore takes many steps in these runs
//! too.
//!
//! *Never generated*: limits so low that no progress is possible (for example, a snapshot stream that times out before
//! one file is sent), and a limit on uncommitted bytes below the maximum entry size, which raft-rs rejects.

use fastrand::Rng;

use crate::simulator::plan::{Plan, mix};

/// Maximum total size of the values in one Raft entry, in bytes. A single entry can hold all the writes that arrive in
/// one iteration of the event loop, and it must fit in a WAL segment after the table of shards at that segment's start.
const VALUES_IN_FLIGHT_BYTES_MAX: usize = 100 * 1024;

impl Plan {
    /// Lowers a random subset of the plan's size and count limits, so that a short run can reach them. Only a third of
    /// all seeds are affected.
    pub(crate) fn tighten(&mut self) {
        let mut rng = Rng::with_seed(mix(self.seed, "tight bounds"));
        if rng.u32(..3) > 0 {
            return;
        }

        let mut chosen = || rng.u32(..4) == 0;
        let mut apply = Rng::with_seed(mix(self.seed, "applied in a turn"));
        let [sync, block, log, tables, node, stream, turn, wait, large] = std::array::from_fn(|_| chosen());
        let settings = &mut self.settings;

        if apply.u32(..4) == 0 {
            // Apply only one entry per shard in each turn, or just a few.
            settings.apply_bytes_max = [1, 2_000][apply.usize(..2)];
        }
        if sync {
            settings.async_bytes_max = [200, 1_000, 4_000][rng.usize(..3)];
        }
        if block {
            settings.block_bytes_max = [512, 4_096, 16_384][rng.usize(..3)];
        }

        if log {
            // Give the core the same limit as the WAL, as in production. If the core's limit were slightly lower, the
            // WAL could exceed it with nothing left to truncate.
            if self.workload.value_bytes_max <= 200 && !large {
                // The writes that clients send in one turn total about 20 KiB, so they fit in this segment.
                self.segment_bytes = 64 * 1024;
                settings.block_bytes_max = settings.block_bytes_max.min(16 * 1024);
            }
            self.log_bytes_max = self.segment_bytes * rng.u64(2..=4);
            settings.log_bytes_max = self.log_bytes_max;
        }

        if tables {
            settings.tables_bytes_max = [4, 16][rng.usize(..2)] * 1024;
        }
        if node {
            settings.kept_node_bytes_max = [64, 128, 256][rng.usize(..3)] * 1024;
        }
        if stream && self.costs.step_micros <= 1_000 && self.chunk_bytes_max > 2_048 {
            // A stream must be able to finish in time, and each file takes several checkpoint thread steps on both
            // nodes.
            settings.stream_ticks_max = rng.u64(60..=200);
        }

        if turn {
            self.inbox.turn_inputs_max = rng.usize(4..=24);
            self.inbox.turn_bytes_max = [2, 16][rng.usize(..2)] * 1024;
        }
        if wait {
            self.inbox.wait_micros_max = [1_000, 20_000][rng.usize(..2)];
        }

        if large {
            // Too large for a session to retain in the outcome of a write that requested the previous entry.
            self.workload.value_bytes_max = 6_000;
            let open = VALUES_IN_FLIGHT_BYTES_MAX / self.workload.value_bytes_max / self.workload.clients as usize;
            self.workload.open_max = self.workload.open_max.min(open.max(1));
        }
    }
}
