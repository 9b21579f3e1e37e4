//! Golden scripts for cluster bootstrap. At this stage there is no consensus yet, and each member only has an identity
//! file.
//!
//! | command | effect |
//! |---|---|
//! | `founders 3` | creates 3 initial members without starting them |
//! | `start 1`, `crash 1`, `wipe 1` | starts the process; terminates it; terminates it and empties its data directory |
//! | `init 2` | makes one call of `kv init` on a member, with its current token |
//! | `hold disk 1`, `release disk 1` | suspends disk writes; lets them sync |
//! | `cut 1->2`, `heal` | cuts a link, so that it drops messages; heals all links |
//! | `tick 3` | delivers 3 ticks to all running members |
//! | `expect 1 founded`, `unfounded`, `stopped`, `down` | asserts the state of a member |
//! | `expect one cluster` | asserts that all bootstrapped members have the same bootstrap record |
//! | `expect saw ...`, `not`, `order` | as in [`super::expect`] |

use std::collections::{BTreeMap, BTreeSet};

use kv_core::{
    bootstrap::{
        BootstrapMessage, BootstrapOutput, BootstrapParams, BootstrapRecord, BootstrapRefusal, BootstrapSettings,
        Bootstrapper, IdentityFile,
    },
    types::{Incarnation, NodeId},
};

use super::{
    commands::{number, parsed},
    expect::check_trace,
    format::intern,
};

/// A deterministic in-memory set of nodes that run the cluster bootstrap protocol, driven by a golden script.
#[derive(Debug)]
pub struct BootstrapCluster {
    members: BTreeMap<NodeId, Member>,
    in_flight: Vec<(NodeId, NodeId, BootstrapMessage)>,
    cut: BTreeSet<(NodeId, NodeId)>,
    held_disks: BTreeSet<NodeId>,
    incarnations: Vec<Incarnation>,
    starts: u128,
    trace: Vec<String>,
}

#[derive(Debug, Default)]
struct Member {
    disk: Option<IdentityFile>,
    writing: Option<IdentityFile>,
    bootstrapper: Option<Bootstrapper>,
    bootstrapped: Option<BootstrapRecord>,
    is_stopped: bool,
}

impl BootstrapCluster {
    /// Creates `count` initial members with empty data directories, without starting them.
    #[must_use]
    pub fn new(count: u64) -> Self {
        Self {
            members: (1..=count).map(|id| (NodeId(id), Member::default())).collect(),
            in_flight: Vec::new(),
            cut: BTreeSet::new(),
            held_disks: BTreeSet::new(),
            incarnations: Vec::new(),
            starts: 0,
            trace: Vec::new(),
        }
    }

    /// Runs one bootstrap script command, already split into words.
    ///
    /// # Errors
    /// Fails if the command is invalid.
    pub fn command(&mut self, words: &[&str]) -> Result<(), String> {
        match *words {
            ["start", node] => self.start(NodeId(parsed(node)?))?,
            ["crash" | "wipe", node] => {
                let node = NodeId(parsed(node)?);
                let is_wiped = words[0] == "wipe";
                let disk = self.member(node)?.disk.take().filter(|_| !is_wiped);
                *self.member(node)? = Member { disk, ..Member::default() };
                self.trace.push(format!("n{node} {}", if is_wiped { "is wiped" } else { "crashes" }));
            }
            ["init", node] => {
                let node = NodeId(parsed(node)?);
                let bootstrapper = self.member(node)?.bootstrapper.as_mut().ok_or("it is down")?;
                let outputs = bootstrapper.init(bootstrapper.init_token().ok_or("it is not ready for that")?);
                self.perform(node, outputs);
            }
            ["hold", "disk", node] => drop(self.held_disks.insert(NodeId(parsed(node)?))),
            ["release", "disk", node] => drop(self.held_disks.remove(&NodeId(parsed(node)?))),
            ["cut", link] => {
                let (from, to) = link.split_once("->").ok_or("a link is 1->2")?;
                self.cut.insert((NodeId(parsed(from)?), NodeId(parsed(to)?)));
            }
            ["heal"] => self.cut.clear(),
            ["tick", _] => {
                for _ in 0..number(words, 1)? {
                    self.tick();
                }
            }
            _ => return Err("there is no such command".to_owned()),
        }
        Ok(())
    }

    fn member(&mut self, node: NodeId) -> Result<&mut Member, String> {
        self.members.get_mut(&node).ok_or_else(|| format!("there is no member {node}"))
    }

    fn start(&mut self, node: NodeId) -> Result<(), String> {
        self.starts += 1;
        let members = self.members.keys().map(|id| (*id, format!("n{id}:7201"))).collect();
        let start = BootstrapParams {
            node,
            settings: BootstrapSettings::new(members),
            zone: String::new(),
            weight: 1,
            level: kv_core::level::Level::NEWEST,
            on_disk: self.member(node)?.disk.clone(),
            entropy: self.starts,
        };
        let (bootstrapper, outputs) = Bootstrapper::new(start).map_err(|error| error.to_string())?;
        self.member(node)?.bootstrapper = Some(bootstrapper);
        self.trace.push(format!("n{node} starts"));
        self.perform(node, outputs);
        Ok(())
    }

    fn tick(&mut self) {
        for node in self.members.keys().copied().collect::<Vec<_>>() {
            if let Some(bootstrapper) = self.members.get_mut(&node).and_then(|member| member.bootstrapper.as_mut()) {
                let outputs = bootstrapper.tick();
                self.perform(node, outputs);
            }
        }
        self.run();
    }

    /// Runs the bootstrapping nodes until they are idle, and returns the trace since the last call. Writes to disks
    /// that the script has suspended stay pending.
    pub fn settle(&mut self) -> Vec<String> {
        self.run();
        std::mem::take(&mut self.trace)
    }

    fn run(&mut self) {
        loop {
            let arriving = std::mem::take(&mut self.in_flight);
            let mut has_moved = !arriving.is_empty();
            for (from, to, message) in arriving {
                let Some(bootstrapper) = self.members.get_mut(&to).and_then(|member| member.bootstrapper.as_mut())
                else {
                    continue;
                };
                let outputs = bootstrapper.message(from, message);
                self.perform(to, outputs);
            }
            for node in self.members.keys().copied().collect::<Vec<_>>() {
                has_moved |= !self.held_disks.contains(&node) && self.sync(node);
            }
            if !has_moved {
                return;
            }
        }
    }

    fn sync(&mut self, node: NodeId) -> bool {
        let Some(member) = self.members.get_mut(&node) else { return false };
        let (Some(bootstrapper), Some(file)) = (&mut member.bootstrapper, member.writing.take()) else { return false };
        member.disk = Some(file.clone());
        let outputs = bootstrapper.persisted();
        let what = self.file(&file);
        self.trace.push(format!("n{node} syncs {what}"));
        self.perform(node, outputs);
        true
    }

    fn perform(&mut self, node: NodeId, outputs: Vec<BootstrapOutput>) {
        for output in outputs {
            match output {
                BootstrapOutput::Send { to, message } => {
                    let is_cut = self.cut.contains(&(node, to));
                    let words = self.message(&message);
                    self.trace.push(format!("n{node} -> n{to} {words}{}", if is_cut { " (lost)" } else { "" }));
                    if !is_cut {
                        self.in_flight.push((node, to, message));
                    }
                }
                BootstrapOutput::Persist(file) => {
                    self.members.get_mut(&node).expect("it is a member").writing = Some(file);
                }
                BootstrapOutput::Bootstrapped(record) => {
                    self.trace.push(format!("n{node} is founded"));
                    self.members.get_mut(&node).expect("it is a member").bootstrapped = Some(record);
                }
                BootstrapOutput::Waiting(sentence) => self.trace.push(format!("n{node} is {sentence}")),
                BootstrapOutput::Stop(sentence) => {
                    self.trace.push(format!("n{node} stops: {sentence}"));
                    self.members.get_mut(&node).expect("it is a member").is_stopped = true;
                }
            }
        }
    }

    fn message(&mut self, message: &BootstrapMessage) -> String {
        match message {
            BootstrapMessage::Announcement(unfounded) => {
                let bound = unfounded.lowest.map_or_default(|lowest| {
                    let lowest = self.incarnation(lowest);
                    format!(", bound to {lowest}")
                });
                let asks = if unfounded.bind { ", bind to me" } else { "" };
                format!("I am {}, unfounded{bound}{asks}", self.incarnation(unfounded.incarnation))
            }
            BootstrapMessage::Init(token) => format!("init {}", self.incarnation(*token)),
            BootstrapMessage::Offer(record) => format!("take {}", self.record(record)),
            BootstrapMessage::Refusal { incarnation, reason } => {
                let why = match reason {
                    BootstrapRefusal::Wiped { known } => format!("I know you as {}", self.incarnation(*known)),
                    BootstrapRefusal::NotNamed { .. } => "you are no member".to_owned(),
                    BootstrapRefusal::OtherConfiguration { .. } => "you were started otherwise".to_owned(),
                };
                format!("{} can't join: {why}", self.incarnation(*incarnation))
            }
        }
    }

    fn file(&mut self, file: &IdentityFile) -> String {
        let own = self.incarnation(file.incarnation);
        match (&file.record, file.lowest) {
            (Some(record), _) => self.record(record),
            (None, Some(lowest)) => {
                let lowest = self.incarnation(lowest);
                format!("incarnation {own}, bound to {lowest}")
            }
            (None, None) => format!("incarnation {own}"),
        }
    }

    fn record(&mut self, record: &BootstrapRecord) -> String {
        let members: Vec<_> = record.members.iter().map(|member| self.incarnation(member.incarnation)).collect();
        format!("the record of {}", members.join(" "))
    }

    /// Returns a one-letter name for an incarnation id (the random id of a data directory). Letters are assigned in
    /// order of first appearance: A, B, and so on.
    fn incarnation(&mut self, incarnation: Incarnation) -> String {
        let at = intern(&mut self.incarnations, incarnation);
        char::from(b'A' + u8::try_from(at % 26).expect("below 26")).to_string()
    }

    /// Evaluates an `expect` assertion of a bootstrap script. `line` excludes the leading `expect`.
    ///
    /// # Errors
    /// Fails if the assertion doesn't hold.
    pub fn expect(&self, line: &str, output: &[String]) -> Result<(), String> {
        if let Some(verdict) = check_trace(line, output) {
            // This was an assertion about the trace. Others, such as `one cluster` and `1 founded`, are handled below.
            return verdict;
        }
        if line == "one cluster" {
            let records: Vec<_> = self.members.values().filter_map(|member| member.bootstrapped.as_ref()).collect();
            let is_one = !records.is_empty() && records.array_windows().all(|[a, b]| a == b);
            return if is_one { Ok(()) } else { Err(format!("{} members are founded", records.len())) };
        }
        let (node, wanted) = line.split_once(' ').ok_or("this can't be expected")?;
        let member = self.members.get(&NodeId(parsed(node)?)).ok_or("there is no such member")?;
        let found = match member {
            Member { is_stopped: true, .. } => "stopped",
            Member { bootstrapper: None, .. } => "down",
            Member { bootstrapped: Some(_), .. } => "founded",
            _ => "unfounded",
        };
        if found == wanted { Ok(()) } else { Err(format!("it is {found}")) }
    }
}
