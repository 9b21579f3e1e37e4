//! `lock`: runs a command while a lock is held.
//!
//! The command stays in the process group of `kv`. So it can use the terminal, and a signal to the group, such as Ctrl-Z
//! or a supervisor's SIGKILL, never stops the renewals and leaves the command running.
//!
//! *Caveat*: a SIGKILL to `kv` alone does just that. Only the fencing number protects against it.

mod processes;

use std::{
    ffi::OsString,
    io,
    os::unix::process::ExitStatusExt,
    process::{Child, Command, ExitStatus},
    time::Duration,
};

use futures_util::{StreamExt, stream};
use kv_client::{Client, ErrorKind, LockGuard, console::options};
use nix::sys::signal::Signal;
use tokio::{
    signal::unix::{SignalKind, signal},
    time::{Instant, sleep},
};

use self::processes::Family;
use crate::{exit::Exit, output::shown};

/// The variable in which the command finds the fencing number.
const TOKEN_VARIABLE: &str = "KV_LOCK_TOKEN";
/// The time between SIGTERM and SIGKILL when the lock is lost.
const GRACE: Duration = Duration::from_secs(2);
/// The signals that `kv` passes on to the command.
const PASSED: [Signal; 6] =
    [Signal::SIGHUP, Signal::SIGINT, Signal::SIGQUIT, Signal::SIGTERM, Signal::SIGUSR1, Signal::SIGUSR2];

/// Runs a command while a lock is held.
#[derive(Debug, clap::Args)]
#[command(after_help = ENDS)]
#[group(skip)]
pub(crate) struct Lock {
    #[command(flatten)]
    options: options::Lock,
    /// The command and its arguments, behind --
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

const ENDS: &str = "\
The command finds the fencing number in KV_LOCK_TOKEN; each later holder of the lock gets a greater one.
kv exits with the command's status. It exits with 4 if it did not get the lock, and the command did not run.
If the lock is lost, the command gets SIGTERM, and SIGKILL 2 s later; kv then exits with 8.";

/// Takes the lock, runs the command, and releases the lock.
pub(crate) async fn run(client: Client, lock: Lock) -> Result<(), Exit> {
    let name = shown(lock.options.name.as_encoded_bytes());
    let guard = lock.options.take(&client, processes::own_name()).await.map_err(|error| {
        let advice = match error.kind() {
            ErrorKind::Conflict => " `kv get` of the lock's name shows its holder; --wait allows more time.",
            _ => "",
        };
        Exit::stopped(error, format!("The command did not run.{advice}"))
    })?;
    let ended = supervise(&lock.command, &guard).await;
    // The release finds a loss that no renewal has noticed yet.
    let released = if guard.is_lost() { None } else { Some(guard.release().await) };
    match released {
        Some(Ok(())) => {}
        Some(Err(error)) if error.kind() != ErrorKind::Conflict => {
            eprintln!("kv: the lock \"{name}\" may stay until its time to live ends: {error}");
        }
        _ => {
            let fate = if ended?.is_none() { "was ended" } else { "has run to its end" };
            return Err(Exit::Status(8, Some(format!("the lock \"{name}\" was lost, and the command {fate}"))));
        }
    }
    match ended?.and_then(|status| status.code().or(status.signal().map(|signal| 128 + signal))) {
        Some(0) => Ok(()),
        code => Err(Exit::Status(code.and_then(|code| u8::try_from(code).ok()).unwrap_or(1), None)),
    }
}

/// Runs the command to its end. `None` if it was ended because the lock is lost.
async fn supervise(command: &[OsString], guard: &LockGuard) -> Result<Option<ExitStatus>, Exit> {
    let failure = |error: io::Error| Exit::Failure(format!("the command can't be watched: {error}"));
    // A signal that `kv` ignores, as under nohup, stays ignored by the command only if it gets no handler.
    let mut signals = stream::SelectAll::new();
    for kind in PASSED.into_iter().filter(|kind| !processes::is_ignored(*kind)).chain([Signal::SIGCHLD]) {
        let mut received = signal(SignalKind::from_raw(kind as i32)).map_err(failure)?;
        signals.push(stream::poll_fn(move |context| received.poll_recv(context).map(|_| Some(kind))));
    }
    let mut child = start(command, guard)?;
    loop {
        if let Some(status) = child.try_wait().map_err(failure)? {
            return Ok(Some(status));
        }
        tokio::select! {
            Some(kind) = signals.next() => match kind {
                Signal::SIGCHLD => {}
                // The terminal has sent it to the command too, and many commands take a second one as "at once".
                Signal::SIGINT | Signal::SIGQUIT if processes::is_in_foreground() => {}
                _ => processes::send(child.id(), kind),
            },
            () = guard.lost() => {
                end(&mut child).await;
                return Ok(None);
            }
        }
    }
}

fn start(command: &[OsString], guard: &LockGuard) -> Result<Child, Exit> {
    let (program, arguments) = command.split_first().ok_or_else(|| Exit::Usage("the command is missing".to_owned()))?;
    Command::new(program).args(arguments).env(TOKEN_VARIABLE, guard.token().to_string()).spawn().map_err(|error| {
        // The codes of a shell.
        let code = if error.kind() == io::ErrorKind::NotFound { 127 } else { 126 };
        Exit::Status(code, Some(format!("{} can't be run: {error}", shown(program.as_encoded_bytes()))))
    })
}

/// Ends the command and the processes that it has started.
async fn end(child: &mut Child) {
    let mut family = Family::of(child.id());
    family.send(Signal::SIGTERM);
    let until = Instant::now() + GRACE;
    while (family.lives() || matches!(child.try_wait(), Ok(None))) && Instant::now() < until {
        sleep(Duration::from_millis(20)).await;
    }
    family.send(Signal::SIGKILL);
    // Without /proc the family is empty. This fails only if the command has ended.
    let _ended = child.kill();
}
