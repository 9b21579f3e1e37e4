//! SIGINT and SIGTERM. They end the process, unless the command listens for them.
//!
//! Linux gives the first process of a container only the signals for which it has a handler. So there a thread stands in
//! for the kernel. Commands listen through this module, which tells that thread.

use std::{
    io,
    sync::atomic::{AtomicU64, Ordering},
};

use tokio::signal::unix::{Signal, SignalKind, signal};

/// A bit for each signal that the command has listened for. As the handler does, it stays for good.
static HANDLED_SIGNALS: AtomicU64 = AtomicU64::new(0);

fn bit(kind: SignalKind) -> u64 {
    1 << kind.as_raw_value()
}

/// Listens for a signal, which from now on does not end the process.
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

/// Waits for SIGINT or SIGTERM, and returns the code that a shell reports for a process which that signal has ended.
pub(crate) async fn exit_code() -> u8 {
    tokio::select! {
        () = ctrl_c() => 130,
        () = received(SignalKind::terminate()) => 143,
    }
}

async fn received(kind: SignalKind) {
    match listen(kind) {
        Ok(mut signal) => _ = signal.recv().await,
        // Then the signal ends the process.
        Err(_) => std::future::pending().await,
    }
}

/// Lets the two signals end the first process of a container as they end any other.
pub(crate) fn emulate_default_handlers() -> io::Result<()> {
    if std::process::id() != 1 {
        return Ok(());
    }

    // It has a runtime of its own, since a question to the user blocks that of the command.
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
