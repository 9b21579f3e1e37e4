//! Tracks a child command and all of its descendant processes.
//!
//! On Linux, `kv` becomes a subreaper that adopts orphaned descendants, and lists processes through /proc. Elsewhere it
//! uses `ps`, and can track a process only if its parent was still alive when `kv` last listed the processes.
//!
//! Several commands can run concurrently. An adopted process is then attributed to its command by the environment
//! variable `KV_COMMAND_ID`. A process that cleared this variable is not terminated.

use std::{
    collections::BTreeMap,
    fs, io,
    process::Command,
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError},
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::{Pid, getpgrp},
};
use rustix::process::{WaitOptions, wait};

/// The environment variable that `kv` sets to a unique id for each command it spawns. Descendant processes inherit it,
/// which lets `kv` trace them back to their command.
const COMMAND_ID_VARIABLE: &str = "KV_COMMAND_ID";

/// Process-wide registry of the running child commands. It is shared by all process trees, because `wait` can return
/// the exit status of any child.
static COMMANDS: Mutex<Commands> = Mutex::new(Commands { running: BTreeMap::new(), started: 0, live_trees: 0 });

struct Commands {
    /// The running child commands by process id, each with a cell that is set to its exit status when it is reaped.
    running: BTreeMap<u32, Arc<OnceLock<Termination>>>,
    /// Number of child commands that this process has started so far. `live_trees` counts those whose `ProcessTree` has
    /// not been dropped yet.
    started: u64,
    live_trees: usize,
}

impl Commands {
    fn lock() -> MutexGuard<'static, Self> {
        COMMANDS.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reaps all exited children, including adopted ones, and records the exit status of those that are commands.
    /// Returns whether any child process remains.
    fn reap(&mut self) -> bool {
        loop {
            let (id, status) = match wait(WaitOptions::NOHANG) {
                Ok(Some(ended)) => ended,
                Ok(None) => return true,
                Err(_) => {
                    std::mem::take(&mut self.running)
                        .into_values()
                        .for_each(|exit_slot| _ = exit_slot.set(Termination::Exited(1)));
                    return false;
                }
            };
            let ended =
                status.exit_status().map(Termination::Exited).or(status.terminating_signal().map(Termination::Killed));
            if let Some(ended) = ended
                && let Some(exit_slot) = self.running.remove(&id.as_raw_nonzero().get().cast_unsigned())
            {
                exit_slot.get_or_init(|| ended);
            }
        }
    }
}

/// A child command and all of its descendant processes.
#[derive(Debug)]
pub(crate) struct ProcessTree {
    /// The process id of the child command. The OS can't reuse the id until the command is reaped, so it is valid as
    /// long as `termination` is unset.
    command: u32,
    /// The command's sequence number among all commands started by this process, counting from 1.
    number: u64,
    termination: Arc<OnceLock<Termination>>,
    /// The known processes of the tree, as a map from process id to start time. The start time guards against process
    /// id reuse.
    members: BTreeMap<u32, String>,
    /// The processes that already existed when the command started. They are used to recognize children of `kv` that
    /// don't belong to the command, for example ones inherited through a shell's `exec`. The map is empty if `kv` had
    /// no children at that time.
    ///
    /// `None` if `kv` can't adopt orphaned processes, or if another command was running at the time.
    preexisting_children: Option<BTreeMap<u32, Process>>,
}

/// How a process terminated.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Termination {
    Exited(i32),
    /// The process was killed by the signal with this number. The number is kept raw because real-time signals have no
    /// name.
    Killed(i32),
}

impl Termination {
    /// Returns the exit status as a shell would report it: the exit code, or 128 plus the signal number.
    pub(crate) fn code(self) -> u8 {
        match self {
            Self::Exited(code) => u8::try_from(code).unwrap_or(1),
            Self::Killed(signal) => u8::try_from(128 + signal).unwrap_or(1),
        }
    }

    pub(super) fn is_by_signal(self) -> bool {
        matches!(self, Self::Killed(_))
    }
}

/// A live process from the system's process list.
#[derive(Debug)]
struct Process {
    parent: u32,
    started: String,
}

impl ProcessTree {
    pub(crate) fn start(command: &mut Command) -> io::Result<Self> {
        let mut commands = Commands::lock();
        let is_alone = adopt_orphans() && commands.live_trees == 0;
        let preexisting_children = is_alone.then(|| if commands.reap() { all() } else { BTreeMap::new() });

        let number = commands.started + 1;
        let id = command.env(COMMAND_ID_VARIABLE, command_id(number)).spawn()?.id();
        let termination = Arc::default();
        commands.running.insert(id, Arc::clone(&termination));
        commands.started = number;
        commands.live_trees += 1;
        Ok(Self { command: id, number, termination, members: BTreeMap::new(), preexisting_children })
    }

    /// Returns how the command terminated, or `None` if it is still running. Also reaps any exited orphan processes
    /// that `kv` adopted as a subreaper.
    pub(crate) fn termination(&mut self) -> Option<Termination> {
        Commands::lock().reap();
        self.termination.get().copied()
    }

    /// Sends a signal to the command's own process. Records its descendants first, because the signal may orphan them.
    pub(super) fn send_to_command(&mut self, signal: Signal) {
        self.refresh_members();
        if self.termination.get().is_none() {
            send(self.command, signal);
        }
    }

    pub(super) fn send_to_all(&mut self, signal: Signal) {
        self.send_to_command(signal);
        self.members.keys().filter(|id| **id != self.command).for_each(|id| send(*id, signal));
    }

    /// Returns whether any process in the tree is still running. Scans twice, because a single scan can miss a process
    /// that forks and exits during the scan.
    pub(super) fn is_alive(&mut self) -> bool {
        self.termination().is_none() || self.refresh_members() || self.refresh_members()
    }

    /// Rescans the process list to update the tree's members, and returns whether any are alive. New children of
    /// members are added, and remain members after their parent exits.
    fn refresh_members(&mut self) -> bool {
        let all = all();
        self.members.retain(|id, started| all.get(id).is_some_and(|process| process.started == *started));

        let adopted =
            all.iter().filter(|(id, process)| process.parent == std::process::id() && self.is_own(**id, process));
        let adopted: Vec<_> = adopted.map(|(id, process)| (*id, process.started.clone())).collect();
        self.members.extend(adopted);

        loop {
            let known = self.members.len();
            for (id, process) in &all {
                if (*id == self.command && self.termination.get().is_none())
                    || self.members.contains_key(&process.parent)
                {
                    self.members.insert(*id, process.started.clone());
                }
            }
            if self.members.len() == known {
                return known > 0;
            }
        }
    }

    /// Returns whether the given child process of `kv`, such as an adopted orphan, was spawned by this tree's command.
    ///
    /// If no other command has run concurrently, any child that is newer than the command qualifies. Otherwise the
    /// process must have the command's id in its environment.
    fn is_own(&self, id: u32, process: &Process) -> bool {
        match &self.preexisting_children {
            Some(preexisting) if Commands::lock().started == self.number => {
                preexisting.get(&id).is_none_or(|old| old.started != process.started)
            }
            _ => {
                let own = format!("{COMMAND_ID_VARIABLE}={}", command_id(self.number));
                let environment = fs::read(format!("/proc/{id}/environ")).unwrap_or_default();
                environment.split(|byte| *byte == 0).any(|variable| variable == own.as_bytes())
            }
        }
    }
}

impl Drop for ProcessTree {
    fn drop(&mut self) {
        Commands::lock().live_trees -= 1;
    }
}

fn command_id(number: u64) -> String {
    format!("{}-{number}", std::process::id())
}

/// Tries to make this process a subreaper, which becomes the parent of its orphaned descendants. Returns whether that
/// succeeded.
fn adopt_orphans() -> bool {
    #[cfg(target_os = "linux")]
    return fs::exists("/proc/self/stat").unwrap_or(false) && nix::sys::prctl::set_child_subreaper(true).is_ok();
    #[cfg(not(target_os = "linux"))]
    false
}

/// Lists all live processes on the system, keyed by process id. Returns an empty map if neither /proc nor `ps` is
/// available.
fn all() -> BTreeMap<u32, Process> {
    if in_proc(std::process::id()).is_none() {
        return by_ps();
    }
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let ids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    ids.filter_map(|id| Some((id, in_proc(id)?))).collect()
}

fn in_proc(id: u32) -> Option<Process> {
    let stat = fs::read(format!("/proc/{id}/stat")).ok()?;
    let stat = String::from_utf8_lossy(&stat);
    // The process name can contain any character, so split after its closing parenthesis. The third field comes next.
    let fields: Vec<_> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    let process = Process { parent: fields.get(1)?.parse().ok()?, started: (*fields.get(19)?).to_owned() };
    (fields[0] != "Z").then_some(process)
}

fn by_ps() -> BTreeMap<u32, Process> {
    let listed = Command::new("ps").args(["-A", "-o", "pid=", "-o", "ppid=", "-o", "stat=", "-o", "lstart="]).output();
    let listed = listed.map_or_default(|output| output.stdout);
    let parse = |line: &str| {
        let mut fields = line.split_whitespace();
        let id = fields.next()?.parse().ok()?;
        let parent = fields.next()?.parse().ok()?;
        fields.next().filter(|state| !state.starts_with('Z'))?;
        Some((id, Process { parent, started: fields.collect() }))
    };
    String::from_utf8_lossy(&listed).lines().filter_map(parse).collect()
}

/// Sends a signal to the process with this id, ignoring errors.
fn send(id: u32, signal: Signal) {
    if let Ok(id) = i32::try_from(id) {
        // This fails if the process has exited or now belongs to another user. Nothing can be done in either case.
        let _sent = kill(Pid::from_raw(id), signal);
    }
}

/// Returns whether this process is set to ignore `signal`.
pub(super) fn is_ignored(signal: Signal) -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    mask.is_some_and(|mask| mask >> (signal as i32 - 1) & 1 == 1)
}

/// Returns whether this process is in the terminal's foreground process group, which receives keyboard signals such as
/// Ctrl-C.
pub(super) fn is_in_foreground() -> bool {
    let foreground = fs::File::open("/dev/tty").ok().and_then(|terminal| rustix::termios::tcgetpgrp(terminal).ok());
    foreground.is_some_and(|group| group.as_raw_nonzero().get() == getpgrp().as_raw())
}

/// Returns this process's id and host name as text. It is stored as the lock's value, so that users can see who holds
/// the lock.
pub(super) fn own_name() -> String {
    let host = fs::read_to_string("/proc/sys/kernel/hostname").map(|host| format!(" on {}", host.trim()));
    format!("process {}{}", std::process::id(), host.unwrap_or_default())
}
