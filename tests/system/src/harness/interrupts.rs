//! The signals that ask a program to end.

use futures_util::future::select_all;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// Ctrl-C, Ctrl-\, SIGTERM and the loss of the terminal. Once this exists, they no longer end the process.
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

    /// Waits for the next one.
    pub(crate) async fn next(&mut self) {
        select_all(self.0.iter_mut().map(|signal| Box::pin(signal.recv()))).await;
    }
}

/// Whether the program runs under `nohup`. SIGHUP is the lowest bit of the mask.
fn ignores_hangups() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    mask.is_some_and(|mask| mask & 1 == 1)
}
