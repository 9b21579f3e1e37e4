//! The processes of a command.
//!
//! On Linux `kv` adopts those whose parent ends, and /proc shows all. Elsewhere `ps` shows them, and a process is known only
//! if its parent lived when `kv` last looked.
//!
//! Several commands may run at once. An adopted process then shows whose it is by a variable in its environment.
//! If the process has cleared that variable, `KV_COMMAND_ID`, it is not ended.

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

/// The variable that tells the processes of one command from those of another.
const MARK_VARIABLE: &str = "KV_COMMAND_ID";

/// `wait` gives the end of any child, so all families share what it tells.
static COMMANDS: Mutex<Commands> = Mutex::new(Commands { running: BTreeMap::new(), started: 0, families: 0 });

struct Commands {
    /// The place for the fate of each command that runs, by its id.
    running: BTreeMap<u32, Arc<OnceLock<Termination>>>,
    /// The number of all commands so far, and of the families that are not dropped yet.
    started: u64,
    families: usize,
}

impl Commands {
    fn lock() -> MutexGuard<'static, Self> {
        COMMANDS.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes the fates of the commands that have ended, and clears adopted processes away. Returns whether a child is left.
    fn reap(&mut self) -> bool {
        loop {
            let (id, status) = match wait(WaitOptions::NOHANG) {
                Ok(Some(ended)) => ended,
                Ok(None) => return true,
                Err(_) => {
                    std::mem::take(&mut self.running)
                        .into_values()
                        .for_each(|fate| _ = fate.set(Termination::Exited(1)));
                    return false;
                }
            };
            let ended =
                status.exit_status().map(Termination::Exited).or(status.terminating_signal().map(Termination::Killed));
            if let Some(ended) = ended
                && let Some(fate) = self.running.remove(&id.as_raw_nonzero().get().cast_unsigned())
            {
                fate.get_or_init(|| ended);
            }
        }
    }
}

/// A command with all its descendants.
#[derive(Debug)]
pub(crate) struct ProcessTree {
    /// Its id is not given to another process while it has no fate.
    command: u32,
    /// Its place among all commands, from 1.
    number: u64,
    termination: Arc<OnceLock<Termination>>,
    /// Ids with the start time of their process, which tells it from a later one with the same id.
    members: BTreeMap<u32, String>,
    /// The children that `kv` had before, as after `exec` in a shell. `None` if it adopts no processes, or if another
    /// command ran then.
    preexisting_children: Option<BTreeMap<u32, Process>>,
}

/// The end of a process.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Termination {
    Exited(i32),
    /// By the signal with this number. Real-time signals have no name.
    Killed(i32),
}

impl Termination {
    /// The status that a shell shows.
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

/// A process that has not ended.
#[derive(Debug)]
struct Process {
    parent: u32,
    started: String,
}

impl ProcessTree {
    pub(crate) fn start(command: &mut Command) -> io::Result<Self> {
        let mut commands = Commands::lock();
        let is_alone = adopt_orphans() && commands.families == 0;
        let preexisting_children = is_alone.then(|| if commands.reap() { all() } else { BTreeMap::new() });

        let number = commands.started + 1;
        let id = command.env(MARK_VARIABLE, mark(number)).spawn()?.id();
        let termination = Arc::default();
        commands.running.insert(id, Arc::clone(&termination));
        commands.started = number;
        commands.families += 1;
        Ok(Self { command: id, number, termination, members: BTreeMap::new(), preexisting_children })
    }

    /// How the command has ended, if it has. Adopted processes that have ended are cleared away.
    pub(crate) fn termination(&mut self) -> Option<Termination> {
        Commands::lock().reap();
        self.termination.get().copied()
    }

    /// Sends a signal to the command. Its descendants are noted first, because the signal may make them orphans.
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

    /// Whether a member lives. One look may miss a process that starts another and ends meanwhile.
    pub(super) fn is_alive(&mut self) -> bool {
        self.termination().is_none() || self.refresh_members() || self.refresh_members()
    }

    /// Returns whether it has seen a member. New children become members, and stay so when their parent ends.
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

    /// Whether a child of `kv` comes from this command. If no other command has run beside it, every new child does, even
    /// one that has cleared its environment.
    fn is_own(&self, id: u32, process: &Process) -> bool {
        match &self.preexisting_children {
            Some(strangers) if Commands::lock().started == self.number => {
                strangers.get(&id).is_none_or(|old| old.started != process.started)
            }
            _ => {
                let own = format!("{MARK_VARIABLE}={}", mark(self.number));
                let environment = fs::read(format!("/proc/{id}/environ")).unwrap_or_default();
                environment.split(|byte| *byte == 0).any(|variable| variable == own.as_bytes())
            }
        }
    }
}

impl Drop for ProcessTree {
    fn drop(&mut self) {
        Commands::lock().families -= 1;
    }
}

fn mark(number: u64) -> String {
    format!("{}-{number}", std::process::id())
}

/// Returns whether this process is from now on the parent of descendants whose own parent ends.
fn adopt_orphans() -> bool {
    #[cfg(target_os = "linux")]
    return fs::exists("/proc/self/stat").unwrap_or(false) && nix::sys::prctl::set_child_subreaper(true).is_ok();
    #[cfg(not(target_os = "linux"))]
    false
}

/// All processes; none if neither /proc nor `ps` tells them.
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
    // The fields from the third on follow the name, which may hold anything.
    let fields: Vec<_> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    let process = Process { parent: fields.get(1)?.parse().ok()?, started: (*fields.get(19)?).to_owned() };
    (fields[0] != "Z").then_some(process)
}

fn by_ps() -> BTreeMap<u32, Process> {
    let listed = Command::new("ps").args(["-A", "-o", "pid=", "-o", "ppid=", "-o", "stat=", "-o", "lstart="]).output();
    let listed = listed.map(|output| output.stdout).unwrap_or_default();
    let parse = |line: &str| {
        let mut fields = line.split_whitespace();
        let id = fields.next()?.parse().ok()?;
        let parent = fields.next()?.parse().ok()?;
        fields.next().filter(|state| !state.starts_with('Z'))?;
        Some((id, Process { parent, started: fields.collect() }))
    };
    String::from_utf8_lossy(&listed).lines().filter_map(parse).collect()
}

/// Sends a signal to one process.
fn send(id: u32, signal: Signal) {
    if let Ok(id) = i32::try_from(id) {
        // It fails if the process has ended, or is another user's by now. Nothing can be done about either.
        let _sent = kill(Pid::from_raw(id), signal);
    }
}

/// Whether this process ignores a signal.
pub(super) fn is_ignored(signal: Signal) -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    mask.is_some_and(|mask| mask >> (signal as i32 - 1) & 1 == 1)
}

/// Whether the keys of a terminal send their signals to the group of this process.
pub(super) fn is_in_foreground() -> bool {
    let foreground = fs::File::open("/dev/tty").ok().and_then(|terminal| rustix::termios::tcgetpgrp(terminal).ok());
    foreground.is_some_and(|group| group.as_raw_nonzero().get() == getpgrp().as_raw())
}

/// This process, for people who look at the lock.
pub(super) fn own_name() -> String {
    let host = fs::read_to_string("/proc/sys/kernel/hostname").map(|host| format!(" on {}", host.trim()));
    format!("process {}{}", std::process::id(), host.unwrap_or_default())
}
