//! Catches the signals that request a process to terminate.

use futures_util::future::select_all;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// Listens for SIGINT (Ctrl-C), SIGQUIT (Ctrl-\), SIGTERM and SIGHUP. Once this is created, those signals no longer
/// terminate the process.
pub(crate) struct Interrupts(Vec<Signal>);

impl Interrupts {
    pub(crate) fn catch() -> Result<Self, String> {
        let mut kinds = vec![SignalKind::interrupt(), SignalKind::quit(), SignalKind::terminate()];
        if !ignores_hangups() {
            kinds.push(SignalKind::hangup());
        }
        let signals: Result<_, _> = kinds.into_iter().map(signal).collect();
        signals.map(Self).map_err(|error| format!("signals can't be caught: {error}"))
    }

    /// Waits for the next termination signal.
    pub(crate) async fn next(&mut self) {
        select_all(self.0.iter_mut().map(|signal| Box::pin(signal.recv()))).await;
    }
}

/// Returns whether this process ignores SIGHUP, as it does under `nohup`. SIGHUP is the lowest bit of the ignored
/// signal mask.
fn ignores_hangups() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    mask.is_some_and(|mask| mask & 1 == 1)
}
