//! Extends the harness's cluster with the environment of each node: its network, disk and clock, and which server
//! binary it runs.
//!
//! If a node exits on its own, that is a violation, unless an injected fault was supposed to make it exit.

use std::{
    fs,
    net::SocketAddr,
    ops::{Deref, DerefMut},
    path::{Path, PathBuf},
    process::Command,
};

use super::{
    access::Access,
    client_proxies::ClientProxies,
    disks::Disk,
    links::Links,
    namespaces::{Namespaces, Network},
    tools::Tool,
};
use crate::harness::{Addresses, LocalCluster, SyscallInjector, last_lines};

/// The client port of a node in a network namespace. Ports can be fixed there, because nothing else is listening.
const CLIENT_PORT: u16 = 7101;
const PEER_PORT: u16 = 7201;
const HTTP_PORT: u16 = 7401;
/// Base port for the peer proxies inside a network namespace. Each proxy listens on this port plus the number of its
/// target node.
const PROXY_PORT: u16 = 7300;
/// Number of lines from the end of a node's log to show when it exits.
const SHOWN_LINES: usize = 2;

/// Configuration of the cluster for a chaos run.
#[derive(Clone, Debug)]
pub(crate) struct Setup {
    pub(crate) server: PathBuf,
    /// An older server binary that all nodes run initially, instead of `server`.
    pub(crate) older: Option<PathBuf>,
    /// The directory that holds all files of the run.
    pub(crate) directory: PathBuf,
    /// Number of nodes that bootstrap the cluster.
    pub(crate) nodes: usize,
    /// Number of spare machines, for nodes that join later.
    pub(crate) spares: usize,
    pub(crate) shards: u32,
    /// Whether each node runs in its own network namespace.
    pub(crate) namespaces: bool,
    /// Whether connections between nodes go through proxies.
    pub(crate) proxies: bool,
    /// Whether the nodes' client ports are behind proxies. The proxies carry the traffic of the application under test,
    /// and the calls that nodes forward to each other.
    pub(crate) client_proxies: bool,
    /// Whether the nodes allow reading and writing keys over HTTP.
    pub(crate) http_data: bool,
    /// Whether each node has its own disk image, mounted through a loop device.
    pub(crate) disks: bool,
    /// Whether nodes get their wall clock from libfaketime.
    pub(crate) clocks: bool,
    /// Whether every WAL sync is replaced by a no-op that reports success. This is a deliberate bug, which the
    /// simulated power cuts must expose.
    pub(crate) fake_syncs: bool,
    /// Whether the nodes require TLS and authentication.
    pub(crate) secure: bool,
    /// Extra command-line flags for every server.
    pub(crate) flags: Vec<String>,
}

/// The nodes of a chaos run. Dereferences to [`LocalCluster`], which manages their processes and files. Dropping it
/// kills the nodes, unmounts their disks and removes their network.
pub(crate) struct Cluster {
    setup: Setup,
    pub(crate) access: Access,
    pub(crate) client_proxies: ClientProxies,
    local: LocalCluster,
    nodes: Vec<Node>,
    disks: Vec<Disk>,
    /// The nodes' network namespaces, if any. Must be dropped after the processes in them have exited.
    namespaces: Option<Namespaces>,
}

struct Node {
    fake_syncs: Option<SyscallInjector>,
    /// Whether the node runs the older server binary.
    is_older: bool,
    /// The node's id in the cluster, or 0 while it is joining. An initial member's id equals its machine number.
    id: u64,
    /// Whether the machine is a spare, which currently has no node.
    is_spare: bool,
}

impl Cluster {
    /// Sets up a cluster and the links between its nodes, without starting the nodes. Must be called from within a
    /// Tokio runtime.
    pub(crate) fn prepare(setup: Setup) -> Result<(Self, Links), String> {
        let machines = setup.nodes + setup.spares;
        let namespaces = setup.namespaces.then(|| Namespaces::new(machines)).transpose()?;

        let mut access = Access::Plain;
        if setup.secure {
            let mut hosts = vec!["127.0.0.1".to_owned()];
            if let Some(namespaces) = &namespaces {
                hosts.extend((1..=machines).map(|node| namespaces.network().address(node)));
            }
            access = Access::secure(&setup.server, setup.directory.join("certificates"), hosts)?;
        }

        let flags = access.server_flags();
        let flags: Vec<_> = flags.iter().chain(&setup.flags).map(String::as_str).collect();
        let local = LocalCluster::new(&setup.directory, &flags).with_builder(access.admin());

        let client_proxies = ClientProxies::default();
        let mut cluster =
            Self { setup, access, client_proxies, local, nodes: Vec::new(), disks: Vec::new(), namespaces };
        for node in 1..=machines {
            cluster.add_machine(node)?;
        }
        let links = cluster.link()?;
        Ok((cluster, links))
    }

    fn add_machine(&mut self, node: usize) -> Result<(), String> {
        let addresses = self.place(node)?;
        self.local.add(addresses)?;
        if self.setup.client_proxies {
            for port in [addresses.client, addresses.http] {
                self.client_proxies.add(port).map_err(|error| format!("a proxy can't be started: {error}"))?;
            }
        }

        let is_older = self.setup.older.is_some();
        self.nodes.push(Node { fake_syncs: None, is_older, id: node as u64, is_spare: node > self.setup.nodes });

        if self.setup.disks {
            let image = self.setup.directory.join(format!("disk-{node}.img"));
            self.disks.push(Disk::new(image, self.local.volume(node))?);
        }
        if self.setup.clocks {
            self.set_clock(node, 0)?;
        }
        Ok(())
    }

    fn place(&self, node: usize) -> Result<Addresses, String> {
        let Some(namespaces) = &self.namespaces else { return Addresses::free() };
        let address = |port: u16| {
            let text = format!("{}:{port}", namespaces.network().address(node));
            text.parse().map_err(|error| format!("{text}: {error}"))
        };
        Ok(Addresses { client: address(CLIENT_PORT)?, peer: address(PEER_PORT)?, http: address(HTTP_PORT)? })
    }

    /// Configures each initial member with the peer addresses of the others, going through proxies if those are
    /// enabled.
    fn link(&mut self) -> Result<Links, String> {
        let mut links = Links::default();
        for from in self.numbers() {
            let mut peers = Vec::new();
            for to in self.numbers() {
                peers.push(self.link_from(from, to, &mut links)?);
            }
            self.local.make_initial_member(from, &peers, &["--shards", &self.setup.shards.to_string()]);
        }
        Ok(links)
    }

    /// Returns the address that node `from` uses to reach node `to`. If proxies are enabled, starts one for that link.
    fn link_from(&self, from: usize, to: usize, links: &mut Links) -> Result<SocketAddr, String> {
        let target = self.local.addresses(to).peer;
        let port = u16::try_from(to).map_err(|error| error.to_string())? + PROXY_PORT;
        let loopback = |port| SocketAddr::from(([127, 0, 0, 1], port));
        match &self.namespaces {
            _ if !self.setup.proxies => Ok(target),
            Some(namespaces) => {
                // The address must be the same on all nodes, because each node also advertises the address that it has
                // for itself.
                if from != to {
                    links.add((from, to), loopback(port), target, Some(namespaces.network().file(from)))?;
                }
                Ok(loopback(port))
            }
            None if from != to => links.add((from, to), loopback(0), target, None),
            // This is the address that the node advertises to the others. Nothing listens on it, so no connection can
            // bypass a proxy.
            None => Ok(loopback(1)),
        }
    }

    /// Returns the numbers of all machines, including spares. Numbers start at 1.
    pub(crate) fn machines(&self) -> std::ops::RangeInclusive<usize> {
        1..=self.nodes.len()
    }

    /// Returns the numbers of the machines that currently have a node. The chaos runner identifies nodes by these
    /// numbers, rather than by their cluster ids.
    pub(crate) fn numbers(&self) -> Vec<usize> {
        self.machines().filter(|node| !self.nodes[node - 1].is_spare).collect()
    }

    /// Returns the number of a machine that has no node, if there is one.
    pub(crate) fn spare(&self) -> Option<usize> {
        self.machines().find(|node| self.nodes[node - 1].is_spare)
    }

    /// Marks a machine as a spare, after its node exited permanently.
    pub(crate) fn vacate(&mut self, node: usize) {
        self.nodes[node - 1].is_spare = true;
    }

    /// Returns one address per machine, at which the application under test should connect. `port` selects which of the
    /// machine's ports to use. If that port is behind a proxy, the proxy's address is returned.
    pub(crate) fn for_command(&self, port: fn(Addresses) -> SocketAddr) -> Vec<String> {
        let targets = self.machines().map(|node| port(self.addresses(node)));
        targets.map(|target| self.client_proxies.proxy_for(target).unwrap_or(target).to_string()).collect()
    }

    /// Returns the cluster's configuration.
    pub(crate) fn setup(&self) -> &Setup {
        &self.setup
    }

    /// Returns the namespaced network, or `None` if the nodes run on loopback.
    pub(crate) fn network(&self) -> Option<Network> {
        self.namespaces.as_ref().map(|namespaces| namespaces.network().clone())
    }

    /// Returns a node's disk image, or `None` if the nodes don't have their own disks.
    pub(crate) fn disk(&self, node: usize) -> Option<Disk> {
        self.disks.get(node - 1).cloned()
    }

    /// Returns the path of the file in which strace records a node's system calls.
    pub(crate) fn trace_file(&self, node: usize) -> PathBuf {
        self.setup.directory.join(format!("trace-{node}"))
    }

    fn clock_file(&self, node: usize) -> PathBuf {
        self.setup.directory.join(format!("clock-{node}"))
    }

    /// Offsets a node's wall clock from real time by `seconds`.
    pub(crate) fn set_clock(&self, node: usize, seconds: i64) -> Result<(), String> {
        let file = self.clock_file(node);
        fs::write(&file, format!("{seconds:+}s\n")).map_err(|error| format!("{}: {error}", file.display()))
    }

    /// Returns whether a node's process has libfaketime loaded, or `None` if the node isn't running.
    pub(crate) fn has_clock(&self, node: usize) -> Option<bool> {
        let maps = fs::read_to_string(Path::new("/proc").join(self.process(node)?.to_string()).join("maps")).ok()?;
        Some(maps.contains("libfaketime"))
    }

    /// Starts the process for a node, which must not be running.
    pub(crate) fn spawn(&mut self, node: usize) -> Result<(), String> {
        let older = self.setup.older.as_ref().filter(|_| self.nodes[node - 1].is_older);
        let server = older.unwrap_or(&self.setup.server).clone();

        // Have the kernel kill the node if this process is killed.
        let (program, words) = match Tool::Setpriv.path() {
            Some(setpriv) => (setpriv, ["--pdeathsig", "KILL", "--"].as_slice()),
            None => (server.clone(), [].as_slice()),
        };
        let mut command = match &self.namespaces {
            Some(namespaces) => namespaces.network().command(node, &program),
            None => Command::new(&program),
        };
        command.args(words);
        if !words.is_empty() {
            command.arg(&server);
        }

        // Pass these as environment variables, because an older server would reject unknown flags.
        if self.setup.http_data {
            command.env("KV_HTTP_DATA", "true");
        }
        if let Some(proxy) = self.client_proxies.proxy_for(self.addresses(node).client) {
            command.env("KV_CLIENT_ADDRESS", proxy.to_string());
        }

        if let Some(library) = Tool::Libfaketime.path().filter(|_| self.setup.clocks) {
            command
                .env("LD_PRELOAD", library)
                .env("FAKETIME_TIMESTAMP_FILE", self.clock_file(node))
                .env("FAKETIME_NO_CACHE", "1")
                .env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
        }

        let process = self.local.spawn_with(node, command)?;
        if self.setup.fake_syncs {
            self.nodes[node - 1].fake_syncs =
                Some(SyscallInjector::new(process, "fdatasync", "retval=0", self.trace_file(node))?);
        }
        Ok(())
    }

    /// Returns the node id that the cluster assigned to the node on machine `node`, or 0 while that node is joining.
    pub(crate) fn id(&self, node: usize) -> u64 {
        self.nodes[node - 1].id
    }

    /// Returns the machine number of the node with the given cluster id.
    pub(crate) fn node_of(&self, id: u64) -> Option<usize> {
        self.nodes.iter().position(|node| node.id == id && !node.is_spare).map(|position| position + 1)
    }

    /// Configures a machine to join the cluster as a new node the next time it starts.
    pub(crate) fn reset_as_joiner(&mut self, node: usize) {
        let others: Vec<_> = self.machines().filter(|other| *other != node).collect();
        self.local.make_joiner(node, &others);

        let place = &mut self.nodes[node - 1];
        place.id = 0;
        place.is_older = false;
        place.is_spare = false;
    }

    /// Records the id that the cluster assigned to a node that joined.
    pub(crate) fn set_id(&mut self, node: usize, id: u64) {
        self.nodes[node - 1].id = id;
    }

    /// Returns whether a node is set to run the older server binary.
    pub(crate) fn is_older(&self, node: usize) -> bool {
        self.nodes[node - 1].is_older
    }

    /// Selects whether a node runs the older or the newer server binary, from its next start.
    pub(crate) fn set_older(&mut self, node: usize, is_older: bool) {
        self.nodes[node - 1].is_older = is_older;
    }

    /// Returns the last few lines of a node's log.
    pub(crate) fn log_tail(&self, node: usize) -> String {
        last_lines(&self.log_file(node), SHOWN_LINES)
    }
}

impl Deref for Cluster {
    type Target = LocalCluster;

    fn deref(&self) -> &LocalCluster {
        &self.local
    }
}

impl DerefMut for Cluster {
    fn deref_mut(&mut self) -> &mut LocalCluster {
        &mut self.local
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let all: Vec<_> = (1..=self.nodes.len()).collect();
        let _ended = self.kill(&all);
        if let Some(namespaces) = &self.namespaces {
            namespaces.kill_all();
        }
        for disk in self.disks.drain(..) {
            if let Err(error) = disk.unmount() {
                eprintln!("chaos: {error}");
            }
        }
    }
}
