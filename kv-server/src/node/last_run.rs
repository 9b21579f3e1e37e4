//! Adapts a node's startup to the limits of its previous run.
//!
//! At startup, the node loads all live WAL entries, and how many there are depends on the previous run's memory budget.
//! If the budget was lowered and those entries alone exceed it, the node refuses to start, because a container sized at
//! twice the budget would be killed with no explanation. Only a running node can shrink its WAL, since that requires
//! checkpoints confirmed by a quorum.
//!
//! Invariant: a start is only refused if the budget is known to be lower than the previous one. An outage can inflate
//! any node's WAL, and that node must still be able to start with unchanged settings.

use kv_core::{io::Input, log::LogSettings};

use crate::{
    config::Config,
    shared::{Shared, run_limits::RunLimits},
    support::stop::{Failure, Trouble},
};

const MIB: usize = 1024 * 1024;
/// Approximate upper bound on the bytes of memory needed to load one byte of the WAL from disk. The bound is reached
/// when the entries are small.
const MEMORY_PER_LOG_BYTE: u64 = 4;

/// Returns the settings for opening the WAL. If the memory budget was lowered since the last run, the settings cap the
/// total size of the loaded WAL entries at the new budget.
pub(super) fn log_settings(last: Option<RunLimits>, shared: &Shared) -> LogSettings {
    let budget_bytes = shared.memory.budget_bytes;
    let is_lowered = last.is_some_and(|last| budget_bytes < last.budget_bytes);
    LogSettings {
        level_max: shared.identity.level,
        single_pass_bytes_max: budget_bytes as u64 / MEMORY_PER_LOG_BYTE,
        entry_bytes_max: if is_lowered { budget_bytes } else { usize::MAX },
        ..LogSettings::default()
    }
}

/// Builds the startup error for a WAL whose entries need more memory (`entry_bytes`) than the node's budget. The sizes
/// in the message are totals over all nodes in the process, to match the `--memory-bytes` flag.
pub(super) fn budget_too_small(entry_bytes: usize, shared: &Shared) -> Failure {
    let members = shared.host.count();
    let budget_mib = (shared.memory.budget_bytes * members).div_ceil(MIB);
    let needed_mib = (entry_bytes * members).div_ceil(MIB);

    // The margin is for the rest of the node, and for members with larger WALs. A node keeps about a seventh of its
    // budget as log entries, so a budget that barely fits the entries makes it truncate most of them.
    let step_mib = (needed_mib + needed_mib / 4).next_multiple_of(64);
    let message = format!(
        "the log of the last run needs about {needed_mib} MiB of memory, more than the new budget of {budget_mib} MiB. \
         Lower the budget in steps: start with `--memory-bytes {step_mib}MiB` and {} MiB of memory, let the node serve \
         for a minute so that its log shrinks, and then restart it with {budget_mib} MiB",
        2 * step_mib
    );
    Failure::new(Trouble::Configuration, message)
}

/// Returns the startup inputs that tell kv-core how much free disk space to reserve for compactions. `compaction_bytes`
/// is the size of the largest replica.
pub(super) fn headroom_inputs(last: Option<RunLimits>, config: &Config, compaction_bytes: u64) -> Vec<Input> {
    let wanted = config.reserves_compaction_headroom().then_some(Input::ReserveCompactionHeadroom);
    let resumed = last.map(|last| Input::RestoreHeadroom { saved: last.headroom, compaction_bytes });
    wanted.into_iter().chain(resumed).collect()
}
