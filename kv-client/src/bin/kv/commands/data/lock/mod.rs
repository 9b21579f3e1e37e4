//! `lock`: runs a command while holding a distributed lock.
//!
//! The command stays in `kv`'s process group. That lets it use the terminal, and ensures that a signal to the group,
//! such as Ctrl-Z or a supervisor's SIGKILL, never stops the lock renewals while the command keeps running.
//!
//! A shell that is killed by a signal leaves its children running. So after the command is stopped by a signal, the
//! lock is held until all of its descendants have exited too.
//!
//! *Caveat*: a SIGKILL sent only to `kv` leaves the command running. Only the fencing token protects against that.

pub(crate) mod processes;

use std::{
    ffi::{OsStr, OsString},
    io,
    pin::pin,
    process::Command,
    time::Duration,
};

use futures_util::{StreamExt, stream};
use kv_client::{Client, ErrorKind, LockGuard, console::options};
use nix::sys::signal::Signal;
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::Notify,
    time::{Instant, sleep},
};

use self::processes::{ProcessTree, Termination};
use crate::output::{exit::Exit, shown};

/// The environment variable that passes the lock's fencing token to the command.
const TOKEN_VARIABLE: &str = "KV_LOCK_TOKEN";
/// Grace period between SIGTERM and SIGKILL when terminating a command.
const GRACE: Duration = Duration::from_secs(2);
/// How often to check whether the processes being terminated have exited.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The signals that `kv` forwards to the child command.
const FORWARDED_SIGNALS: [Signal; 6] =
    [Signal::SIGHUP, Signal::SIGINT, Signal::SIGQUIT, Signal::SIGTERM, Signal::SIGUSR1, Signal::SIGUSR2];

/// Arguments of `kv lock`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXIT_HELP)]
#[group(skip)]
pub(crate) struct LockCommand {
    #[command(flatten)]
    options: options::Lock,
    /// The command to run and its arguments, after --
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

const EXIT_HELP: &str = "\
The command finds the fencing token in KV_LOCK_TOKEN; each later holder of the lock gets a greater one.

kv exits with the command's status. It exits with 4 if it did not get the lock, and the command did not run.

kv passes signals on. If one ends the command, its remaining processes get SIGTERM, and the lock is held until \
they end. If the lock is lost, the command gets SIGTERM, and SIGKILL 2 s later; kv then exits with 8.";

/// Acquires the lock, runs the command, and releases the lock.
pub(crate) async fn run(client: Client, lock: LockCommand) -> Result<(), Exit> {
    let name = shown(lock.options.name.as_encoded_bytes());
    // Install the signal handlers before trying to acquire the lock. A signal that killed `kv` outright could leave the
    // lock held.
    let mut signals = listen()?;
    let guard = acquire(&client, &lock.options, &mut signals).await?;
    let ended = supervise(&lock.command, &guard, &mut signals).await;
    // Releasing the lock also detects a loss that no renewal has noticed yet.
    let released = if guard.is_lost() { None } else { Some(guard.release().await) };
    match released {
        Some(Ok(())) => {}
        Some(Err(error)) if error.kind() != ErrorKind::Conflict => {
            eprintln!("kv: the lock \"{name}\" may stay until its time to live expires: {error}");
        }
        _ => {
            let outcome = if ended?.is_none() { "was terminated" } else { "ran to completion" };
            return Err(Exit::Status(8, Some(format!("the lock \"{name}\" was lost, and the command {outcome}"))));
        }
    }
    match ended?.map_or(1, Termination::code) {
        0 => Ok(()),
        code => Err(Exit::Status(code, None)),
    }
}

/// A stream of the signals that ask `kv` to exit. A signal that arrives while the stream is not being polled is
/// buffered.
pub(crate) type Signals = stream::BoxStream<'static, Signal>;

/// Returns a stream of the received signals that should be forwarded to a child command. Signals that `kv` already
/// ignores, as under `nohup`, get no handler, so that the command ignores them too.
pub(crate) fn listen() -> Result<Signals, Exit> {
    let mut signals = stream::SelectAll::new();
    for kind in FORWARDED_SIGNALS.into_iter().filter(|kind| !processes::is_ignored(*kind)) {
        let mut received = crate::signals::listen(SignalKind::from_raw(kind as i32))
            .map_err(|error| Exit::Failure(format!("can't install signal handlers: {error}")))?;
        signals.push(stream::poll_fn(move |context| received.poll_recv(context).map(|_| Some(kind))));
    }
    Ok(signals.chain(stream::pending()).boxed())
}

/// Waits to acquire the lock, unless a signal arrives first. On the first signal, waits for any acquisition attempt in
/// flight, and releases the lock if that attempt succeeded. A second signal aborts immediately.
async fn acquire(client: &Client, options: &options::Lock, signals: &mut Signals) -> Result<LockGuard, Exit> {
    let stop = Notify::new();
    let mut code = None;
    let contender = client.lock(options.name.as_encoded_bytes()).ttl(options.ttl).wait(options.wait);
    let mut taking = pin!(contender.value(processes::own_name()).unless(stop.notified()));

    loop {
        tokio::select! {
            biased;
            Some(kind) = signals.next() => match code.replace(Termination::Killed(kind as i32).code()) {
                None => stop.notify_one(),
                Some(code) => return Err(Exit::Status(code, None)),
            },
            taken = &mut taking => return match taken {
                Ok(guard) => guard.ok_or(Exit::Status(code.unwrap_or(1), None)),
                Err(error) if error.kind() == ErrorKind::Conflict => {
                    Err(Exit::stopped(error, "The command did not run. `kv get` of the lock's name shows who set it."))
                }
                Err(error) => Err(Exit::stopped(error, "The command did not run.")),
            },
        }
    }
}

/// Runs the command until it exits, forwarding signals to it. Returns how it exited, or `None` if it was terminated
/// because the lock was lost.
async fn supervise(
    command: &[OsString],
    guard: &LockGuard,
    signals: &mut Signals,
) -> Result<Option<Termination>, Exit> {
    let failure = |error: io::Error| Exit::Failure(format!("can't wait for the command: {error}"));
    let mut children = signal(SignalKind::child()).map_err(failure)?;
    let mut process_tree = start(command, guard)?;

    let mut was_stopped = false;
    let mut is_cleaning_up = false;
    loop {
        if let Some(outcome) = process_tree.termination() {
            // A command that exits normally may leave a background service running on purpose.
            if !(was_stopped || outcome.is_by_signal()) || !process_tree.is_alive() {
                return Ok(Some(outcome));
            }
            if !is_cleaning_up {
                is_cleaning_up = true;
                process_tree.send_to_all(Signal::SIGTERM);
            }
        }

        tokio::select! {
            biased;
            () = guard.lost() => {
                terminate(&mut process_tree).await;
                return Ok(None);
            }
            Some(kind) = signals.next() => {
                was_stopped |= !matches!(kind, Signal::SIGUSR1 | Signal::SIGUSR2);
                match kind {
                    // The terminal already sent this signal to the command, and many commands treat a second one as a
                    // request to quit immediately.
                    Signal::SIGINT | Signal::SIGQUIT if processes::is_in_foreground() => {}
                    _ if is_cleaning_up => process_tree.send_to_all(kind),
                    _ => process_tree.send_to_command(kind),
                }
            }
            _ = children.recv() => {}
            () = sleep(POLL_INTERVAL), if is_cleaning_up => {}
        }
    }
}

fn start(command: &[OsString], guard: &LockGuard) -> Result<ProcessTree, Exit> {
    let (program, arguments) = command.split_first().ok_or_else(|| Exit::Usage("the command is missing".to_owned()))?;
    ProcessTree::start(Command::new(program).args(arguments).env(TOKEN_VARIABLE, guard.token().to_string()))
        .map_err(|error| not_started(program, &error))
}

/// Returns the error for a command that could not be started, using the shell's exit codes: 127 if it was not found,
/// and 126 otherwise.
pub(crate) fn not_started(program: &OsStr, error: &io::Error) -> Exit {
    let code = if error.kind() == io::ErrorKind::NotFound { 127 } else { 126 };
    Exit::Status(code, Some(format!("{} can't be run: {error}", shown(program.as_encoded_bytes()))))
}

/// Terminates the command and all its descendants, with SIGTERM first and SIGKILL after a grace period.
pub(crate) async fn terminate(process_tree: &mut ProcessTree) {
    process_tree.send_to_all(Signal::SIGTERM);
    let until = Instant::now() + GRACE;
    while process_tree.is_alive() && Instant::now() < until {
        sleep(POLL_INTERVAL).await;
    }
    process_tree.send_to_all(Signal::SIGKILL);
}
