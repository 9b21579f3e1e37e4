//! The harness' cluster on the machines of a run: their networks, disks and clocks, and which server each runs.
//!
//! A node that ends by itself is a violation, unless a fault was made that has to end it.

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

/// Ports inside a namespace, where nobody else listens.
const CLIENT_PORT: u16 = 7101;
const PEER_PORT: u16 = 7201;
const HTTP_PORT: u16 = 7401;
/// The port of a proxy inside a namespace is this plus the number of the node behind it.
const PROXY_PORT: u16 = 7300;
/// Number of lines of a node's output that are shown if it ended by itself.
const SHOWN_LINES: usize = 2;

/// The settings of a cluster.
#[derive(Clone, Debug)]
pub(crate) struct Setup {
    pub(crate) server: PathBuf,
    /// The server that all nodes run at first, if not that one.
    pub(crate) older: Option<PathBuf>,
    /// The directory of the run, with all of its files.
    pub(crate) directory: PathBuf,
    /// Number of founders.
    pub(crate) nodes: usize,
    /// Number of further machines, for nodes that join.
    pub(crate) spares: usize,
    pub(crate) shards: u32,
    /// Whether each node has a network namespace.
    pub(crate) namespaces: bool,
    /// Whether connections between nodes go through proxies.
    pub(crate) proxies: bool,
    /// Whether the user's command and forwarded calls reach the nodes through proxies.
    pub(crate) client_proxies: bool,
    /// Whether the nodes serve keys over HTTP.
    pub(crate) http_data: bool,
    /// Whether each node has a disk of its own.
    pub(crate) disks: bool,
    /// Whether nodes get their wall clock from libfaketime.
    pub(crate) clocks: bool,
    /// Whether all syncs of all logs only pretend to sync. Power cuts must expose this planted bug.
    pub(crate) fake_syncs: bool,
    /// Whether nodes require TLS and users.
    pub(crate) secure: bool,
    /// Further flags of the server.
    pub(crate) flags: Vec<String>,
}

/// All nodes, with the methods of [`LocalCluster`] for their processes and files. Dropping it kills them, unmounts
/// their disks and removes their network.
pub(crate) struct Cluster {
    setup: Setup,
    pub(crate) access: Access,
    pub(crate) client_proxies: ClientProxies,
    local: LocalCluster,
    nodes: Vec<Node>,
    disks: Vec<Disk>,
    /// Dropped after the processes in the namespaces have ended.
    namespaces: Option<Namespaces>,
}

struct Node {
    fake_syncs: Option<SyscallInjector>,
    /// It runs the older server.
    is_older: bool,
    /// Its id in the cluster; 0 while it joins. A founder's is its number here.
    id: u64,
    /// The machine has no node now.
    is_spare: bool,
}

impl Cluster {
    /// Prepares a cluster whose nodes don't run yet, with the links between them. Must be called in a runtime.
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

    /// Gives every founder the addresses of the others, with proxies in between if they are asked for.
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

    /// The address at which a node reaches another.
    fn link_from(&self, from: usize, to: usize, links: &mut Links) -> Result<SocketAddr, String> {
        let target = self.local.addresses(to).peer;
        let port = u16::try_from(to).map_err(|error| error.to_string())? + PROXY_PORT;
        let loopback = |port| SocketAddr::from(([127, 0, 0, 1], port));
        match &self.namespaces {
            _ if !self.setup.proxies => Ok(target),
            Some(namespaces) => {
                // The address is the same on all nodes, since a node also tells the others the address that it has for
                // itself.
                if from != to {
                    links.add((from, to), loopback(port), target, Some(namespaces.network().file(from)))?;
                }
                Ok(loopback(port))
            }
            None if from != to => links.add((from, to), loopback(0), target, None),
            // A node announces this address of itself to the others. Nothing listens there, so that no connection
            // bypasses a proxy.
            None => Ok(loopback(1)),
        }
    }

    /// The numbers of all machines, from 1.
    pub(crate) fn machines(&self) -> std::ops::RangeInclusive<usize> {
        1..=self.nodes.len()
    }

    /// The numbers of the machines that have a node. This program knows a node by that number.
    pub(crate) fn numbers(&self) -> Vec<usize> {
        self.machines().filter(|node| !self.nodes[node - 1].is_spare).collect()
    }

    /// A machine without a node.
    pub(crate) fn spare(&self) -> Option<usize> {
        self.machines().find(|node| self.nodes[node - 1].is_spare)
    }

    /// The node has ended for good, and its machine is a spare one.
    pub(crate) fn vacate(&mut self, node: usize) {
        self.nodes[node - 1].is_spare = true;
    }

    /// The addresses at which the user's command reaches one of the ports of each machine.
    pub(crate) fn for_command(&self, port: fn(Addresses) -> SocketAddr) -> Vec<String> {
        let targets = self.machines().map(|node| port(self.addresses(node)));
        targets.map(|target| self.client_proxies.proxy_for(target).unwrap_or(target).to_string()).collect()
    }

    /// The settings.
    pub(crate) fn setup(&self) -> &Setup {
        &self.setup
    }

    /// The network, if nodes have one.
    pub(crate) fn network(&self) -> Option<Network> {
        self.namespaces.as_ref().map(|namespaces| namespaces.network().clone())
    }

    /// A node's disk, if nodes have disks of their own.
    pub(crate) fn disk(&self, node: usize) -> Option<Disk> {
        self.disks.get(node - 1).cloned()
    }

    /// The file in which strace records a node's system calls.
    pub(crate) fn trace_file(&self, node: usize) -> PathBuf {
        self.setup.directory.join(format!("trace-{node}"))
    }

    fn clock_file(&self, node: usize) -> PathBuf {
        self.setup.directory.join(format!("clock-{node}"))
    }

    /// Sets a node's wall clock off by this many seconds.
    pub(crate) fn set_clock(&self, node: usize, seconds: i64) -> Result<(), String> {
        let file = self.clock_file(node);
        fs::write(&file, format!("{seconds:+}s\n")).map_err(|error| format!("{}: {error}", file.display()))
    }

    /// Whether a node runs with libfaketime; `None` if it does not run.
    pub(crate) fn has_clock(&self, node: usize) -> Option<bool> {
        let maps = fs::read_to_string(Path::new("/proc").join(self.process(node)?.to_string()).join("maps")).ok()?;
        Some(maps.contains("libfaketime"))
    }

    /// Starts a node that does not run.
    pub(crate) fn spawn(&mut self, node: usize) -> Result<(), String> {
        let older = self.setup.older.as_ref().filter(|_| self.nodes[node - 1].is_older);
        let server = older.unwrap_or(&self.setup.server).clone();

        // If this program is killed, the kernel kills its nodes.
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

        // As variables, since an older server would refuse a flag that it does not know.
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

    /// The id of a node in the cluster; 0 while it joins.
    pub(crate) fn id(&self, node: usize) -> u64 {
        self.nodes[node - 1].id
    }

    /// The node that has this id in the cluster.
    pub(crate) fn node_of(&self, id: u64) -> Option<usize> {
        self.nodes.iter().position(|node| node.id == id && !node.is_spare).map(|position| position + 1)
    }

    /// From its next start on the node is a new one, which joins the cluster.
    pub(crate) fn reset_as_joiner(&mut self, node: usize) {
        let others: Vec<_> = self.machines().filter(|other| *other != node).collect();
        self.local.make_joiner(node, &others);

        let place = &mut self.nodes[node - 1];
        place.id = 0;
        place.is_older = false;
        place.is_spare = false;
    }

    /// Notes the id that a new node has got.
    pub(crate) fn set_id(&mut self, node: usize, id: u64) {
        self.nodes[node - 1].id = id;
    }

    /// Whether a node runs the older server.
    pub(crate) fn is_older(&self, node: usize) -> bool {
        self.nodes[node - 1].is_older
    }

    /// From its next start on the node runs the older server, or the newer one.
    pub(crate) fn set_older(&mut self, node: usize, is_older: bool) {
        self.nodes[node - 1].is_older = is_older;
    }

    /// The last lines of a node's output.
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
