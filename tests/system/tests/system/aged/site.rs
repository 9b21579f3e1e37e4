//! The machines of a test, and the steps that an operator takes on them.

use std::{
    collections::BTreeMap,
    fs,
    net::SocketAddr,
    path::PathBuf,
    process::{Command, ExitStatus},
    sync::Arc,
    time::Duration,
};

use kv_client::{
    Client,
    transport::{self, pem::Pem},
};
use kv_tests::harness::{self, AGING_FLAGS, Addresses, Process, free_ports, last_lines, until};
use rustix::process::Signal;
use rustls::ClientConfig;
use tempfile::TempDir;

use crate::programs;

/// Timeout for calls and waits. Only a failing test should reach it.
const TIMEOUT: Duration = Duration::from_mins(2);
/// Number of machines that a test may use.
const MACHINES: usize = 5;
/// Short ticks shorten the waits for leadership transfers and repairs. The election timeout is a full second, so that a
/// busy machine causes few elections, each of which writes to a log. Without periodic checkpoints, aging can empty the
/// meta shard's log.
const TIMING_FLAGS: &str = "--tick-ms 20 --heartbeat-ticks 10 --election-ticks 50 --checkpoint-ticks 100000";

/// How [`Site::stop`] ends a server.
#[derive(Clone, Copy, Debug)]
pub(super) enum Stop {
    Terminate,
    Kill,
}

/// A machine that runs at most one server.
pub(super) struct Machine {
    pub(super) addresses: Addresses,
    /// The data directory, relative to the directory in which all commands run.
    pub(super) data: String,
    /// The flags of `kv-server serve`, other than those for its addresses, data directory and timing.
    pub(super) flags: String,
    process: Option<Process>,
}

/// Five machines, numbered from 1, that share a temporary directory. The first three bootstrap the cluster.
pub(super) struct Site {
    machines: Vec<Machine>,
    /// The keys and values that the cluster should have.
    pub(super) keys: BTreeMap<String, String>,
    /// The directory of the certificates with which clients connect, or `None` for plaintext.
    pub(super) certificates: Option<&'static str>,
    directory: TempDir,
}

impl Site {
    /// Starts three nodes with `--peers` and the extra `flags`, writes keys to all shards, and ages the cluster.
    pub(super) async fn aged(flags: &str) -> Self {
        // Build the binaries first, since the ports might not stay free for the duration of a build.
        programs::directory();
        // Initial members get their ids in address order.
        let mut addresses: Vec<_> = (0..MACHINES).map(|_| Addresses::free().unwrap()).collect();
        addresses.sort_by_key(|addresses| addresses.peer);
        let peers: Vec<_> = addresses[..3].iter().map(|addresses| addresses.peer.to_string()).collect();
        let flags = format!("--peers {} {} {flags}", peers.join(","), AGING_FLAGS.join(" "));

        let machine = |(number, addresses)| Machine {
            addresses,
            data: format!("data/{number}"),
            flags: flags.clone(),
            process: None,
        };
        let machines = (1..).zip(addresses).map(machine).collect();
        let mut site = Self { machines, keys: BTreeMap::new(), certificates: None, directory: TempDir::new().unwrap() };

        site.bootstrap().await;
        site.write("orders/", "first").await;
        site.write("users/", "first").await;
        site.settle().await;
        site.age().await;
        site
    }

    /// Starts a new cluster on the first three machines.
    pub(super) async fn bootstrap(&mut self) {
        (1..=3).for_each(|machine| self.start(machine));
        self.run_until_success("kv init").await;
        self.wait_until_ready().await;
        // On a busy machine, the detection of slow nodes would write to the shards. A new cluster rejects settings
        // until its level has risen.
        self.run_until_success("kv config set slow-ms 0").await;
    }

    pub(super) fn machine(&mut self, machine: usize) -> &mut Machine {
        &mut self.machines[machine - 1]
    }

    pub(super) fn path(&self, relative: &str) -> PathBuf {
        self.directory.path().join(relative)
    }

    /// Returns the numbers of the machines whose servers are running.
    pub(super) fn running(&self) -> Vec<usize> {
        (1..=MACHINES).filter(|machine| self.machines[machine - 1].process.is_some()).collect()
    }

    fn running_addresses(&self) -> impl Iterator<Item = Addresses> {
        self.machines.iter().filter(|machine| machine.process.is_some()).map(|machine| machine.addresses)
    }

    /// Starts the server on `machine`, without waiting for it.
    pub(super) fn start(&mut self, machine: usize) {
        let Machine { addresses: Addresses { client, peer, http }, data, flags, process } = &self.machines[machine - 1];
        assert!(process.is_none(), "machine {machine} already runs a server");
        let line = format!(
            "exec kv-server serve --peer {peer} --client {client} --http {http} --data {data} {flags} {TIMING_FLAGS}"
        );
        let process = Process::spawn_logged(&mut self.shell(&line), &self.log(machine)).unwrap();
        self.machine(machine).process = Some(process);
    }

    /// Stops the servers on `machines` at the same time, and waits until they have exited.
    pub(super) async fn stop(&mut self, machines: &[usize], stop: Stop) {
        let (signal, code) = match stop {
            Stop::Terminate => (Signal::TERM, Some(0)),
            Stop::Kill => (Signal::KILL, None),
        };
        for machine in machines {
            self.machine(*machine).process.as_mut().unwrap().signal(signal);
        }
        for machine in machines {
            assert_eq!(self.wait_for_exit(*machine).await.code(), code, "{}", self.logs());
        }
    }

    pub(super) async fn wait_for_exit(&mut self, machine: usize) -> ExitStatus {
        let mut process = self.machine(machine).process.take().unwrap();
        let exited = until(TIMEOUT, async || process.exit_status().ok_or(())).await;
        exited.unwrap_or_else(|()| panic!("machine {machine} keeps running\n{}", self.logs()))
    }

    /// Kills the server on `machine`, and deletes its data.
    pub(super) async fn lose(&mut self, machine: usize) {
        self.stop(&[machine], Stop::Kill).await;
        self.wipe(machine);
    }

    pub(super) fn wipe(&self, machine: usize) {
        fs::remove_dir_all(self.path(&self.machines[machine - 1].data)).unwrap();
    }

    /// Gives `machine` a new peer address.
    pub(super) fn change_peer_address(&mut self, machine: usize) {
        let [port] = free_ports().unwrap();
        self.machine(machine).addresses.peer.set_port(port);
    }

    /// Restarts one node as in the manual's rolling restart, and waits until it is ready.
    pub(super) async fn restart(&mut self, machine: usize, stop: Stop) {
        self.run(&format!("kv node can-stop {} --wait 2m", self.node(machine).await));
        self.stop(&[machine], stop).await;
        self.start(machine);
        self.wait_until_ready().await;
    }

    /// Restarts all nodes in turn, and applies `change` to the flags of all machines.
    pub(super) async fn rolling_restart(&mut self, change: impl Fn(&str) -> String) {
        for machine in &mut self.machines {
            machine.flags = change(&machine.flags);
        }
        for machine in self.running() {
            self.restart(machine, Stop::Terminate).await;
        }
    }

    /// Runs a shell command that must succeed, and returns its standard output and standard error.
    #[track_caller]
    pub(super) fn run(&self, line: &str) -> String {
        self.try_run(line).unwrap_or_else(|output| panic!("`{line}` failed: {output}\n{}", self.logs()))
    }

    /// Repeats a shell command until it succeeds, and returns its output.
    pub(super) async fn run_until_success(&self, line: &str) -> String {
        let attempt = async || {
            let result = self.try_run(line);
            if result.is_err() {
                // Poll slowly, because each attempt spawns processes.
                tokio::time::sleep(Duration::from_millis(300)).await;
            }
            result
        };
        until(TIMEOUT, attempt).await.unwrap_or_else(|output| panic!("`{line}` failed: {output}\n{}", self.logs()))
    }

    fn try_run(&self, line: &str) -> Result<String, String> {
        let mut shell = self.shell(line);
        shell.env("KV_ENDPOINTS", self.url()).env("KV_OUTPUT", "table").env("KV_TIMEOUT", "2m");
        let ran = shell.output().unwrap();
        let output = String::from_utf8_lossy_owned([ran.stdout, ran.stderr].concat());
        if ran.status.success() { Ok(output) } else { Err(output) }
    }

    fn shell(&self, line: &str) -> Command {
        let path = format!("{}:{}", programs::directory().display(), std::env::var("PATH").unwrap());
        let mut shell = Command::new("bash");
        shell.args(["-e", "-c", line]).current_dir(&self.directory);
        shell.env_clear().env("PATH", path).env("HOME", self.directory.path());
        shell
    }

    /// Returns the address of the cluster for clients, which lists all running nodes.
    fn url(&self) -> String {
        let endpoints: Vec<_> = self.running_addresses().map(|addresses| addresses.client.to_string()).collect();
        // `kv` rejects an empty list even in commands that don't connect.
        let endpoints =
            if endpoints.is_empty() { self.machines[0].addresses.client.to_string() } else { endpoints.join(",") };
        let Some(certificates) = self.certificates else { return endpoints };
        let path = self.path(certificates).display().to_string();
        format!("{endpoints}?tls={path}/ca.pem&cert={path}/user-admin.pem&key={path}/user-admin.key")
    }

    async fn try_client(&self) -> kv_client::Result<Client> {
        Client::builder().url(&self.url())?.token("").deadline(TIMEOUT).connect().await
    }

    pub(super) async fn client(&self) -> Client {
        self.try_client().await.unwrap_or_else(|error| panic!("{error}\n{}", self.logs()))
    }

    fn tls(&self) -> Option<Arc<ClientConfig>> {
        let directory = self.path(self.certificates?);
        let pem = |name| Pem::read(&directory.join(name)).unwrap();
        let own = pem("user-admin.pem").with_key(&pem("user-admin.key")).unwrap();
        Some(transport::client_config(pem("ca.pem").authorities().unwrap(), Some(own)))
    }

    /// Returns the id of the node on `machine`. A replacement has a higher id than the node whose address it took.
    pub(super) async fn node(&self, machine: usize) -> u64 {
        let address = self.machines[machine - 1].addresses.client.to_string();
        let status = self.client().await.status().await.unwrap();
        status.nodes.iter().filter(|node| node.address == address).map(|node| node.node.0).max().unwrap()
    }

    /// Sets 50 keys under `prefix` to `value`, which is enough to reach nearly all shards.
    pub(super) async fn write(&mut self, prefix: &str, value: &str) {
        let client = self.client().await;
        for number in 0..50 {
            let (key, value) = (format!("{prefix}{number}"), format!("{value} {number}"));
            client.put(&key, value.clone()).await.unwrap();
            self.keys.insert(key, value);
        }
    }

    pub(super) async fn age(&self) {
        let addresses: Vec<SocketAddr> = self.running_addresses().map(|addresses| addresses.http).collect();
        let aged = harness::age(&self.client().await, &addresses, self.tls().as_ref()).await;
        aged.unwrap_or_else(|error| panic!("{error}\n{}", self.logs()));
    }

    /// Waits until all running nodes are members and ready, and all moves, splits and leadership transfers are done.
    pub(super) async fn settle(&mut self) {
        self.wait_until_ready().await;
        self.run("kv status --wait 5m --settled");
    }

    /// Waits until every running node reports that it is ready.
    pub(super) async fn wait_until_ready(&mut self) {
        let check = async || {
            for machine in self.running() {
                if let Some(status) = self.machine(machine).process.as_mut().unwrap().exit_status() {
                    panic!("machine {machine} exited with {status}\n{}", self.logs());
                }
            }
            // Poll slowly, because each attempt connects to all nodes.
            tokio::time::sleep(Duration::from_millis(100)).await;
            let client = self.try_client().await.map_err(|error| error.to_string())?;
            let status = client.status().await.map_err(|error| error.to_string())?;
            for address in self.running_addresses().map(|addresses| addresses.client.to_string()) {
                let node = status.nodes.iter().rfind(|node| node.address == address);
                if !node.is_some_and(|node| node.report.as_ref().is_ok_and(|report| report.ready)) {
                    return Err(format!("the node at {address} is not ready: {node:?}"));
                }
            }
            Ok(())
        };
        until(TIMEOUT, check).await.unwrap_or_else(|error| panic!("{error}\n{}", self.logs()));
    }

    /// Requires, without writing anything, that all running nodes become ready, that each of them may be stopped, and
    /// that the cluster has exactly the expected keys.
    pub(super) async fn verify(&mut self) {
        self.wait_until_ready().await;
        self.run("kv status --wait 2m");
        for machine in self.running() {
            self.run(&format!("kv node can-stop {} --wait 2m", self.node(machine).await));
        }
        self.verify_keys().await;
    }

    /// Requires that the cluster has exactly the expected keys.
    pub(super) async fn verify_keys(&self) {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let entries = self.client().await.scan(..).await.unwrap();
        let found: BTreeMap<_, _> = entries.iter().map(|entry| (text(&entry.key), text(&entry.value))).collect();
        assert_eq!(found, self.keys);
    }

    /// [Verifies](Self::verify) the cluster, and only then checks that it accepts writes.
    pub(super) async fn finish(mut self) {
        self.verify().await;
        self.write("orders/", "last").await;
        self.verify_keys().await;
    }

    fn log(&self, machine: usize) -> PathBuf {
        self.path(&format!("{machine}.log"))
    }

    /// Returns the end of each machine's log, for the message of a failure.
    fn logs(&self) -> String {
        let log = |machine| format!("machine {machine}:\n{}\n", last_lines(&self.log(machine), 8));
        (1..=MACHINES).map(log).collect()
    }
}
