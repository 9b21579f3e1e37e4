//! Follows the advice printed by `kv-server`, `kv` and `kv doctor` as an operator would, running the suggested commands
//! as real processes.

use std::{fs, path::PathBuf, process::Command, time::Duration};

use kv_tests::harness::{Process, free_ports, last_lines, until};
use tempfile::TempDir;

use crate::programs;

const TIMEOUT: Duration = Duration::from_secs(90);

/// Three simulated machines, indexed from 0, each running at most one server process. When they bootstrap a cluster
/// together, they become nodes 1 to 3.
struct Machines {
    processes: [Option<Process>; 3],
    ports: [u16; 6],
    directory: TempDir,
}

impl Machines {
    fn new() -> Self {
        // Build the binaries first, since the ports might not stay free for the duration of a build.
        programs::directory();
        let mut ports = free_ports().unwrap();
        ports.sort_unstable();
        Self { processes: Default::default(), ports, directory: TempDir::new().unwrap() }
    }

    /// Bootstraps a three-node cluster and writes one key to it. `line` returns the server command for each machine.
    async fn bootstrap(line: fn(&Self, usize) -> String) -> Self {
        let mut machines = Self::new();
        (0..3).for_each(|machine| machines.start(machine, &line(&machines, machine)));
        machines.until_output("kv init -o table", "OK").await;
        machines.until_output("kv put key kept -o table", "OK").await;
        machines.wait_until_healthy().await;
        machines
    }

    fn peer(&self, machine: usize) -> String {
        format!("127.0.0.1:{}", self.ports[machine])
    }

    fn client(&self, machine: usize) -> String {
        format!("127.0.0.1:{}", self.ports[3 + machine])
    }

    fn data(&self, machine: usize) -> PathBuf {
        self.directory.path().join(format!("data/{}", machine + 1))
    }

    fn log(&self, machine: usize) -> PathBuf {
        self.directory.path().join(format!("{machine}.log"))
    }

    fn with_peers(&self, _machine: usize) -> String {
        let peers = [0, 1, 2].map(|machine| self.peer(machine)).join(",");
        format!("kv-server serve --peers {peers} --peer HOST:PORT --data DIR")
    }

    fn with_ids(&self, machine: usize) -> String {
        let members = [0, 1, 2].map(|machine| format!("{}={}", machine + 1, self.peer(machine))).join(",");
        format!("kv-server serve --node {} --cluster {members} --data DIR", machine + 1)
    }

    fn command(&self, line: &str) -> Command {
        let mut words = line.split_whitespace();
        let mut command = Command::new(programs::directory().join(words.next().unwrap()));
        command.args(words).current_dir(&self.directory).env_clear().env("KV_ENDPOINTS", self.client(0));
        command
    }

    /// Substitutes the placeholders in a command line and starts it on `machine`, replacing any process already running
    /// there.
    fn start(&mut self, machine: usize, line: &str) {
        let line = line
            .replace("--peer HOST:PORT", &format!("--peer {}", self.peer(machine)))
            .replace("--client HOST:PORT", &format!("--client {}", self.client(machine)))
            .replace("HOST:PORT", &self.peer(0))
            .replace("DIR", &format!("data/{}", machine + 1));
        let mut command = self.command(&line);
        command.env("KV_CLIENT", self.client(machine)).env("KV_SHARDS", "1").env("KV_SHARDS_PER_NODE", "0");

        self.processes[machine] = None;
        self.processes[machine] = Some(Process::spawn_logged(&mut command, &self.log(machine)).unwrap());
    }

    fn wipe(&mut self, machine: usize) {
        self.processes[machine] = None;
        fs::remove_dir_all(self.data(machine)).unwrap();
    }

    /// Waits for the server on `machine` to exit, asserts that its last log line contains `words`, and returns that
    /// line.
    async fn exits_with(&mut self, machine: usize, words: &str) -> String {
        let process = self.processes[machine].as_mut().unwrap();
        until(TIMEOUT, async || process.exit_status().ok_or("it still runs")).await.unwrap();
        let message = last_lines(&self.log(machine), 1);
        assert!(message.contains(words), "{message}");
        message
    }

    /// Reruns a command until its output contains `words`, and returns the stdout and stderr of that run.
    async fn until_output(&self, line: &str, words: &str) -> String {
        let check = async || {
            let ran = self.command(line).output().unwrap();
            let output = String::from_utf8([ran.stdout, ran.stderr].concat()).unwrap();
            if output.contains(words) {
                return Ok(output);
            }
            // Poll slowly, because each attempt spawns a process.
            tokio::time::sleep(Duration::from_millis(300)).await;
            Err(output)
        };
        until(TIMEOUT, check).await.unwrap_or_else(|output| {
            let logs = [0, 1, 2].map(|machine| last_lines(&self.log(machine), 4)).join("\n\n");
            panic!("`{line}` does not say {words:?}: {output}\n{logs}")
        })
    }

    /// Waits until every machine serves the test key and the cluster can tolerate one node failure.
    async fn wait_until_healthy(&self) {
        for machine in 0..3 {
            self.until_output(&format!("kv get key --endpoints {}", self.client(machine)), "kept").await;
        }
        self.until_output("kv status --settled --wait 30s -o table", "can lose now: 1 node").await;
    }
}

/// Extracts the command that starts with `beginning` from a message, where it appears either in backticks or on its own
/// line.
#[track_caller]
fn quoted<'a>(message: &'a str, beginning: &str) -> &'a str {
    let mut parts = message.split(['`', '\n']).map(str::trim);
    parts.find(|part| part.starts_with(beginning)).unwrap_or_else(|| panic!("no `{beginning}` in {message}"))
}

#[tokio::test]
#[ignore = "slow"]
async fn advice_leads_from_no_flag_to_three_nodes_and_through_the_loss_of_the_only_listed_one() {
    let mut machines = Machines::new();
    machines.start(0, "kv-server serve");
    let message = machines.exits_with(0, "no cluster").await;
    let first = format!("kv-server serve {}", quoted(&message, "--peers"));
    machines.start(0, &first);
    let advice = machines.until_output("kv status --timeout 500ms", "waiting for `kv init`").await;
    let init = format!("{} -o table", quoted(&advice, "kv init"));
    machines.until_output(&init, "created cluster").await;
    machines.until_output(&init, "already exists; nothing was changed").await;
    machines.until_output("kv put key kept -o table", "OK").await;

    for (machine, adviser) in [(1, "kv status -o table"), (2, "kv doctor -o table")] {
        let advice = machines.until_output(adviser, "kv-server serve").await;
        machines.start(machine, quoted(&advice, "kv-server serve --peers"));
    }
    machines.wait_until_healthy().await;

    machines.wipe(0);
    machines.start(0, &first);
    machines.until_output("kv status", "on a new directory, with only another member in --peers").await;
    machines.wipe(0);
    machines.start(0, &first.replace("--peers HOST:PORT", &format!("--peers {}", machines.peer(1))));
    machines.wait_until_healthy().await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_corrupt_and_a_removed_node_come_back_with_their_peers() {
    let mut machines = Machines::bootstrap(Machines::with_peers).await;
    let line = machines.with_peers(2);

    machines.processes[2] = None;
    fs::write(machines.data(2).join(kv_core::bootstrap::IDENTITY_PATH), "damaged").unwrap();
    machines.start(2, &line);
    machines.exits_with(2, "With --peers, start it as before on an empty data directory").await;
    machines.wipe(2);
    machines.start(2, &line);
    machines.wait_until_healthy().await;

    machines.until_output("kv node remove 2 --yes -o table", "removed").await;
    machines.exits_with(1, "on an empty data directory: with --peers as before").await;
    machines.wipe(1);
    machines.start(1, &line);
    machines.wait_until_healthy().await;
}

#[tokio::test]
#[ignore = "slow"]
async fn lost_nodes_with_ids_are_replaced_as_the_node_and_the_status_say() {
    let mut machines = Machines::bootstrap(Machines::with_ids).await;
    machines.wipe(2);
    machines.start(2, &machines.with_ids(2));
    let advice = machines.exits_with(2, "wiped or replaced").await;
    machines.until_output(&format!("{} -o table", quoted(&advice, "kv node remove")), "removed").await;
    machines.wipe(2);
    machines.start(2, &format!("kv-server serve {}", quoted(&advice, "--join")));
    machines.wait_until_healthy().await;

    // The next lost node is replaced by a machine with different addresses.
    machines.wipe(1);
    let advice = machines.until_output("kv status -o table", "node 2 is down. If").await;
    [machines.ports[1], machines.ports[4]] = free_ports().unwrap();
    machines.start(1, quoted(&advice, "kv-server serve --peers"));
    machines.until_output(&format!("{} -o table", quoted(&advice, "kv node remove 2")), "removed").await;
    machines.wait_until_healthy().await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_recovered_cluster_gets_a_new_node_and_one_that_was_left_behind() {
    let mut machines = Machines::bootstrap(Machines::with_peers).await;
    let line = machines.with_peers(0);
    machines.processes = Default::default();

    let report = machines.until_output("kv-server recover data/1", "--apply").await;
    let advice = machines.until_output(quoted(&report, "kv-server recover data/1"), "The cluster continues").await;
    machines.start(0, &line);
    machines.wipe(1);
    machines.start(1, quoted(&advice, "kv-server serve --peers"));

    machines.start(2, &line);
    machines.exits_with(2, "on an empty data directory: with --peers as before").await;
    machines.wipe(2);
    machines.start(2, &line);
    machines.wait_until_healthy().await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_lone_survivor_that_lists_only_itself_grows_to_three_nodes_without_a_restart() {
    let mut machines = Machines::bootstrap(Machines::with_ids).await;
    (1..3).for_each(|machine| machines.wipe(machine));
    machines.processes = Default::default();

    let report = machines.until_output("kv-server recover data/1", "--apply").await;
    machines.until_output(quoted(&report, "kv-server recover data/1"), "The cluster continues").await;
    (0..3).for_each(|machine| machines.start(machine, "kv-server serve --peers HOST:PORT --peer HOST:PORT --data DIR"));
    machines.wait_until_healthy().await;
}

#[tokio::test]
#[cfg(target_os = "linux")]
#[ignore = "slow"]
async fn a_name_that_resolves_to_loopback_is_reported_to_clients_with_a_flag_to_fix_it() {
    // kv treats `127.0.257` as a hostname, and the resolver turns it into 127.0.1.1 without using /etc/hosts or DNS.
    // The peers connect to 127.0.0.1.
    let mut machines = Machines::new();
    let line = format!("{} --peer 127.0.257:{}", machines.with_ids(0), machines.ports[0]);
    machines.start(0, &line);
    (1..3).for_each(|machine| machines.start(machine, &machines.with_ids(machine)));

    let cause = "resolves to the loopback address 127.0.1.1";
    machines.until_output("kv doctor --timeout 500ms", cause).await;
    let advice = machines.until_output("kv status --timeout 500ms", cause).await;

    // Tests must not expose ports to other machines.
    let flag = quoted(&advice, "--peer-listen").replace("0.0.0.0", "127.0.0.1");
    machines.start(0, &format!("{line} {flag}"));
    machines.until_output("kv init -o table", "OK").await;
    machines.until_output("kv put key kept -o table", "OK").await;
}

#[tokio::test]
#[cfg(target_os = "linux")]
#[ignore = "slow"]
async fn an_initial_member_or_joiner_that_waits_for_a_name_mentions_loopback() {
    let mut machines = Machines::new();
    let name = format!("127.1:{}", machines.ports[1]);
    for peers in [format!("{},{name}", machines.peer(0)), name] {
        machines.start(0, &format!("kv-server serve --peers {peers} --peer HOST:PORT --data DIR"));
        machines.until_output("kv status --timeout 500ms", "maps a node's name to 127.0.1.1").await;
        machines.wipe(0);
    }
}
