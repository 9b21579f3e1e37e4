//! Fits a start to the limits of the node's last run.
//!
//! A start loads all live entries of the log, and the last run's budget has decided how many there are. If they alone
//! exceed a lowered budget, the start is refused: a container of twice the budget would kill it without a word. Only a
//! running node can shrink its log, since that takes checkpoints which a majority confirms.
//!
//! Invariant: only a budget that is known to be lower than the last is refused. An outage can swell the log of any
//! node, which must still start as it has run.

use kv_core::{io::Input, log::LogSettings};

use crate::{
    config::Config,
    shared::{Shared, run_limits::RunLimits},
    support::stop::{Failure, Trouble},
};

const MIB: usize = 1024 * 1024;
/// Short entries take up to about so many times more memory than disk space.
const MEMORY_PER_LOG_BYTE: u64 = 4;

/// The settings with which the log is opened.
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

/// The refusal of a log whose entries take so many bytes. Its figures are for the whole process, as the flag is.
pub(super) fn budget_too_small(entry_bytes: usize, shared: &Shared) -> Failure {
    let members = shared.host.count();
    let budget_mib = (shared.memory.budget_bytes * members).div_ceil(MIB);
    let needed_mib = (entry_bytes * members).div_ceil(MIB);

    // The margin is for the rest of the node, and for members with longer logs. A node keeps about a seventh of its
    // budget as log, so a budget that just holds the entries makes it give up most of them.
    let step_mib = (needed_mib + needed_mib / 4).next_multiple_of(64);
    let message = format!(
        "the log of the last run needs about {needed_mib} MiB of memory, more than the new budget of {budget_mib} MiB. \
         Lower the budget in steps: start with `--memory-bytes {step_mib}MiB` and {} MiB of memory, let the node serve \
         for a minute so that its log shrinks, and then restart it with {budget_mib} MiB",
        2 * step_mib
    );
    Failure::new(Trouble::Configuration, message)
}

/// The inputs that tell the core which room to keep on the disk. `compaction_bytes` is the size of the largest replica.
pub(super) fn headroom_inputs(last: Option<RunLimits>, config: &Config, compaction_bytes: u64) -> Vec<Input> {
    let wanted = config.reserves_compaction_headroom().then_some(Input::ReserveCompactionHeadroom);
    let resumed = last.map(|last| Input::RestoreHeadroom { saved: last.headroom, compaction_bytes });
    wanted.into_iter().chain(resumed).collect()
}
