//! Handles SIGINT and SIGTERM, which terminate the process unless the running command listens for them.
//!
//! Linux delivers a signal to a container's init process (PID 1) only if that process has installed a handler. So when
//! `kv` runs as PID 1, a thread handles both signals and emulates the default action. Commands must listen for signals
//! through this module, so that the thread knows which signals they handle.

use std::{
    io,
    sync::atomic::{AtomicU64, Ordering},
};

use tokio::signal::unix::{Signal, SignalKind, signal};

/// A bitmask of the signals for which a `kv` subcommand installed a handler. Bits are never cleared, because handlers
/// are never uninstalled.
static HANDLED_SIGNALS: AtomicU64 = AtomicU64::new(0);

fn bit(kind: SignalKind) -> u64 {
    1 << kind.as_raw_value()
}

/// Starts listening for a signal. From then on, that signal no longer terminates the process.
pub(crate) fn listen(kind: SignalKind) -> io::Result<Signal> {
    signal(kind).inspect(|_| _ = HANDLED_SIGNALS.fetch_or(bit(kind), Ordering::Relaxed))
}

/// Waits for SIGINT.
pub(crate) async fn ctrl_c() {
    received(SignalKind::interrupt()).await;
}

/// Waits for SIGINT or SIGTERM.
pub(crate) async fn interrupted() {
    exit_code().await;
}

/// Waits for SIGINT or SIGTERM, and returns the exit code that a shell reports for a process killed by that signal.
pub(crate) async fn exit_code() -> u8 {
    tokio::select! {
        () = ctrl_c() => 130,
        () = received(SignalKind::terminate()) => 143,
    }
}

async fn received(kind: SignalKind) {
    match listen(kind) {
        Ok(mut signal) => _ = signal.recv().await,
        // Without a handler, the signal simply terminates the process.
        Err(_) => std::future::pending().await,
    }
}

/// If `kv` runs as PID 1 in a container, makes SIGINT and SIGTERM terminate it as they would any other process.
pub(crate) fn emulate_default_handlers() -> io::Result<()> {
    if std::process::id() != 1 {
        return Ok(());
    }

    // Use a separate runtime, because a confirmation prompt blocks the command's runtime.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    for kind in [SignalKind::interrupt(), SignalKind::terminate()] {
        let mut signal = runtime.block_on(async { signal(kind) })?;
        runtime.spawn(async move {
            while signal.recv().await.is_some() {
                if HANDLED_SIGNALS.load(Ordering::Relaxed) & bit(kind) == 0 {
                    std::process::exit(128 + kind.as_raw_value());
                }
            }
        });
    }
    std::thread::Builder::new().spawn(move || runtime.block_on(std::future::pending::<()>())).map(drop)
}
