//! Gives each node its own network namespace, connected by a bridge, so that packets can be dropped between any two
//! nodes.
//!
//! The clients stay in this process's namespace, and reach the nodes over the bridge. All names contain the process id,
//! so concurrent runs don't collide. The namespaces are removed on drop. If a run is killed, the next run cleans up
//! after it.

use std::{
    fs,
    path::Path,
    process::Command,
    sync::{Arc, Mutex, PoisonError},
};

use super::tools::{Tool, capture_output, is_alive, run};

/// Prefix for all namespace and interface names. It is short, so that names with a process id and a node number fit the
/// 15-character limit for interface names.
const PREFIX: &str = "kvc";

/// Owns the network namespaces of a run, and removes them on drop.
#[derive(Debug)]
pub(crate) struct Namespaces {
    network: Network,
}

/// A handle to a run's namespaced network. It provides the nodes' addresses, and manages the firewall rules that drop
/// packets.
#[derive(Clone, Debug)]
pub(crate) struct Network {
    nodes: usize,
    /// The first three octets of the /24 subnet that all addresses are in.
    network: String,
    /// Serializes changes to firewall rules. iptables looks up a rule and then deletes it by position, so a concurrent
    /// deletion could shift the rule in between.
    rules: Arc<Mutex<()>>,
}

impl Namespaces {
    /// Checks that network namespaces and firewall rules work on this machine, by trying them out. Even root may not
    /// have the permission inside a container.
    pub(crate) fn check_available() -> Result<(), String> {
        let tried = Self::new(1)?;
        let network = tried.network();
        let rule = network.loss_rule(1, 0.5);
        network.add_rule(&rule).and_then(|()| network.remove_rule(&rule))
    }

    /// Creates a network namespace for each of `nodes` nodes, and a bridge that connects them.
    pub(crate) fn new(nodes: usize) -> Result<Self, String> {
        clear_leftovers();
        let id = std::process::id();
        // Use a subnet from the range reserved for network benchmarks (RFC 2544).
        let network = format!("198.{}.{}", 18 + id / 256 % 2, id % 256);
        let created = Self { network: Network { nodes, network, rules: Arc::default() } };
        let bridge = bridge(id);
        ip(&["link", "add", &bridge, "type", "bridge"])?;
        ip(&["addr", "add", &format!("{}.1/24", created.network.network), "dev", &bridge])?;
        ip(&["link", "set", &bridge, "up"])?;
        for node in 1..=nodes {
            created.network.add(node)?;
        }
        Ok(created)
    }

    /// Kills all processes in the run's network namespaces.
    pub(crate) fn kill_all(&self) {
        for node in 1..=self.network.nodes {
            kill_all_in(&self.network.name(node));
        }
    }

    /// Returns the handle to the namespaces' addresses and firewall rules.
    pub(crate) fn network(&self) -> &Network {
        &self.network
    }
}

/// An iptables rule that drops packets in one node's network namespace.
#[derive(Clone, Debug)]
pub(crate) struct Rule {
    node: usize,
    words: Vec<String>,
}

impl Network {
    fn add(&self, node: usize) -> Result<(), String> {
        let name = self.name(node);
        let bridge = bridge(std::process::id());
        let outside = format!("{name}o");
        let inside = format!("{name}i");
        ip(&["netns", "add", &name])?;
        ip(&["link", "add", &outside, "type", "veth", "peer", "name", &inside])?;
        ip(&["link", "set", &outside, "master", &bridge])?;
        ip(&["link", "set", &outside, "up"])?;
        ip(&["link", "set", &inside, "netns", &name])?;
        ip(&["-n", &name, "addr", "add", &format!("{}/24", self.address(node)), "dev", &inside])?;
        ip(&["-n", &name, "link", "set", &inside, "up"])?;
        ip(&["-n", &name, "link", "set", "lo", "up"])
    }

    /// Returns a node's IP address.
    pub(crate) fn address(&self, node: usize) -> String {
        format!("{}.{}", self.network, 10 + node)
    }

    fn name(&self, node: usize) -> String {
        name(std::process::id(), node)
    }

    /// Returns the path of the file that refers to a node's network namespace.
    pub(crate) fn file(&self, node: usize) -> String {
        format!("/var/run/netns/{}", self.name(node))
    }

    /// Returns a command that runs `program` in a node's network namespace. No wrapper process remains, so the child's
    /// process id is that of `program`.
    pub(crate) fn command(&self, node: usize, program: &Path) -> Command {
        let mut command = Command::new(Tool::Nsenter.path().unwrap_or_else(|| "nsenter".into()));
        command.arg(format!("--net={}", self.file(node))).arg("--").arg(program);
        command
    }

    /// Builds a rule that drops all packets from `from` to `to`, where `None` stands for the clients. Returns `None` if
    /// both are `None`.
    pub(crate) fn block_rule(&self, from: Option<usize>, to: Option<usize>) -> Option<Rule> {
        let address =
            |node: Option<usize>| node.map_or_else(|| format!("{}.1", self.network), |node| self.address(node));
        let (node, chain, flag, other) = match (from, to) {
            (from, Some(to)) => (to, "INPUT", "-s", address(from)),
            (Some(from), None) => (from, "OUTPUT", "-d", address(None)),
            (None, None) => return None,
        };
        Some(Rule { node, words: [chain, flag, &other, "-j", "DROP"].map(str::to_owned).to_vec() })
    }

    /// Builds a rule that drops each incoming packet at `node` with the given probability.
    pub(crate) fn loss_rule(&self, node: usize, probability: f64) -> Rule {
        let probability = format!("{probability:.3}");
        let words = ["INPUT", "-m", "statistic", "--mode", "random", "--probability", &probability, "-j", "DROP"];
        Rule { node, words: words.map(str::to_owned).to_vec() }
    }

    /// Installs a firewall rule, which starts dropping packets.
    pub(crate) fn add_rule(&self, rule: &Rule) -> Result<(), String> {
        self.iptables("-A", rule)
    }

    /// Removes a firewall rule that was installed with `add_rule`.
    pub(crate) fn remove_rule(&self, rule: &Rule) -> Result<(), String> {
        self.iptables("-D", rule)
    }

    fn iptables(&self, what: &str, rule: &Rule) -> Result<(), String> {
        let program = Tool::Iptables.path().ok_or_else(|| Tool::Iptables.missing().unwrap_or_default())?;
        let _alone = self.rules.lock().unwrap_or_else(PoisonError::into_inner);
        run(self.command(rule.node, &program).args(["-w", what]).args(&rule.words))
    }

    /// Returns the number of packets dropped by `rule` and by any identical rules. Identical rules are included because
    /// the kernel counts each packet only against the first rule that matches.
    pub(crate) fn dropped(&self, rule: &Rule) -> Result<u64, String> {
        let program = Tool::Iptables.path().ok_or_else(|| Tool::Iptables.missing().unwrap_or_default())?;
        let listed = capture_output(self.command(rule.node, &program).args(["-w", "-nvxL"]).args(&rule.words[..1]))?;
        Ok(dropped_in(&listed, &rule.words))
    }
}

/// Sums the packet counters for `rule` in an iptables listing, whose lines have the form
/// `packets bytes DROP all -- in out source destination ...`.
fn dropped_in(listed: &str, rule: &[String]) -> u64 {
    let is_random = rule.iter().any(|word| word == "statistic");
    let packets = listed.lines().filter_map(|line| {
        let words: Vec<_> = line.split_whitespace().collect();
        let is_drop = words.get(2) == Some(&"DROP");
        let is_rule = if is_random { words.contains(&"statistic") } else { words.contains(&rule[2].as_str()) };
        words.first().filter(|_| is_drop && is_rule)?.parse::<u64>().ok()
    });
    packets.sum()
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        remove(std::process::id(), self.network.nodes);
    }
}

fn ip(arguments: &[&str]) -> Result<(), String> {
    Tool::Ip.run(arguments)
}

fn name(id: u32, node: usize) -> String {
    format!("{PREFIX}{id}-{node}")
}

fn bridge(id: u32) -> String {
    format!("{PREFIX}{id}b")
}

/// Removes the namespaces and interfaces of the run with process id `id`, ignoring any that are already gone.
fn remove(id: u32, nodes: usize) {
    for node in 1..=nodes {
        // Deleting the namespace would also remove the veth pair, but only after the last process in it exits.
        let _gone = ip(&["link", "del", &format!("{}o", name(id, node))]);
        let _gone = ip(&["netns", "del", &name(id, node)]);
    }
    let _gone = ip(&["link", "del", &bridge(id)]);
}

/// Cleans up after killed runs, by killing the processes in their namespaces and removing the namespaces and
/// interfaces.
pub(crate) fn clear_leftovers() {
    for name in leftovers_in("/var/run/netns") {
        kill_all_in(&name);
        let _gone = ip(&["netns", "del", &name]);
    }
    // The veth pair may already have been removed along with its namespace.
    for link in leftovers_in("/sys/class/net") {
        let _gone = ip(&["link", "del", &link]);
    }
}

/// Returns the names of the entries in `directory` that were created by runs whose process no longer exists.
fn leftovers_in(directory: &str) -> Vec<String> {
    let names = fs::read_dir(directory).into_iter().flatten().flatten();
    let names = names.filter_map(|entry| entry.file_name().into_string().ok());
    names.filter(|name| owner_pid(name).is_some_and(|id| !is_alive(id))).collect()
}

/// Extracts the process id from a name that a run created, such as the namespace `kvc7-1`, its interfaces `kvc7-1o` and
/// `kvc7-1i`, or the bridge `kvc7b`. Returns `None` for any other name.
fn owner_pid(name: &str) -> Option<u32> {
    let rest = name.strip_prefix(PREFIX)?;
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let id = match rest.split_once('-') {
        Some((id, node)) => is_number(node.trim_suffix(['o', 'i'])).then_some(id)?,
        None => rest.strip_suffix('b')?,
    };
    is_number(id).then(|| id.parse().ok())?
}

fn kill_all_in(namespace: &str) {
    let Some(program) = Tool::Ip.path() else { return };
    let Ok(output) = Command::new(program).args(["netns", "pids", namespace]).output() else { return };
    for id in String::from_utf8_lossy(&output.stdout).split_whitespace() {
        let Some(id) = id.parse().ok().and_then(rustix::process::Pid::from_raw) else { continue };
        let _ended = rustix::process::kill_process(id, rustix::process::Signal::KILL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_created_by_runs_have_an_owner() {
        for ours in ["kvc7-1", "kvc7-12o", "kvc7-1i", "kvc7b"] {
            assert_eq!(owner_pid(ours), Some(7), "{ours}");
        }
        for other in
            ["kvc", "kvc7", "kvcb", "kvc-1", "kvc7-", "kvc7-o", "kvc7-1x", "kvc7-1-2", "kvc7bb", "kvc+7b", "eth0", "lo"]
        {
            assert_eq!(owner_pid(other), None, "{other}");
        }
    }

    #[test]
    fn dropped_packets_are_parsed_from_the_rule_listing() {
        let listed = "Chain INPUT (policy ACCEPT 15 packets, 812 bytes)\n    \
                      pkts      bytes target     prot opt in     out     source               destination         \n       \
                      3      180 DROP       0    --  *      *       198.18.7.12          0.0.0.0/0           \n       \
                      2      120 DROP       0    --  *      *       198.18.7.12          0.0.0.0/0           \n      \
                      40     2100 DROP       0    --  *      *       198.18.7.1           0.0.0.0/0           \n       \
                      5      300 DROP       0    --  *      *       0.0.0.0/0            0.0.0.0/0            statistic mode random\n";
        let network = Network { nodes: 3, network: "198.18.7".to_owned(), rules: Arc::default() };
        let dropped = |rule: Rule| dropped_in(listed, &rule.words);
        assert_eq!(dropped(network.block_rule(Some(2), Some(1)).unwrap()), 5);
        assert_eq!(dropped(network.block_rule(None, Some(1)).unwrap()), 40);
        assert_eq!(dropped(network.block_rule(Some(3), Some(1)).unwrap()), 0);
        assert_eq!(dropped(network.loss_rule(1, 0.3)), 5);
    }
}
