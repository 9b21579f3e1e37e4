//! The nodes of a run: where each listens, which server it runs, and its process.
//!
//! A node that ends by itself is a violation, unless a fault was made that has to end it.

use std::{
    fs,
    net::SocketAddr,
    os::unix::process::ExitStatusExt,
    path::{Path, PathBuf},
    process::{Command, ExitStatus, Stdio},
};

use kv_tests::harness::{Process, Tampered, free_ports, last_lines, open_log};
use rustix::process::Signal;

use super::{
    disks::Disk,
    links::Links,
    namespaces::{Namespaces, Network},
    tools::Tool,
};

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
    /// Whether each node has a disk of its own.
    pub(crate) disks: bool,
    /// Whether nodes get their wall clock from libfaketime.
    pub(crate) clocks: bool,
    /// Whether all syncs of all logs only pretend to sync. Power cuts must expose this planted bug.
    pub(crate) lies: bool,
    /// Further flags of the server.
    pub(crate) flags: Vec<String>,
}

/// All nodes. Dropping it kills them, unmounts their disks and removes their network.
pub(crate) struct Cluster {
    setup: Setup,
    nodes: Vec<Node>,
    disks: Vec<Disk>,
    /// Dropped after the processes in the namespaces have ended.
    namespaces: Option<Namespaces>,
}

struct Node {
    process: Option<Process>,
    lies: Option<Tampered>,
    stopped: bool,
    /// It runs the older server.
    is_older: bool,
    /// Its id in the cluster; 0 while it joins. A founder's is its number here.
    id: u64,
    /// It joined the cluster.
    has_joined: bool,
    /// The machine has no node now.
    is_spare: bool,
    client: SocketAddr,
    http: SocketAddr,
    peer: SocketAddr,
    /// The value of its flag `--cluster`.
    members: String,
}

impl Cluster {
    /// Prepares a cluster whose nodes don't run yet, with the links between them. Must be called in a runtime.
    pub(crate) fn prepare(setup: Setup) -> Result<(Self, Links), String> {
        let machines = setup.nodes + setup.spares;
        let namespaces = setup.namespaces.then(|| Namespaces::new(machines)).transpose()?;
        let mut cluster = Self { nodes: Vec::new(), disks: Vec::new(), namespaces, setup };
        for node in 1..=machines {
            let directory = cluster.setup.directory.join("data").join(node.to_string());
            if cluster.setup.disks {
                let image = cluster.setup.directory.join(format!("disk-{node}.img"));
                cluster.disks.push(Disk::new(image, directory)?);
            } else {
                fs::create_dir_all(&directory).map_err(|error| format!("{}: {error}", directory.display()))?;
            }
            if cluster.setup.clocks {
                cluster.set_clock(node, 0)?;
            }
            let made = cluster.place(node)?;
            cluster.nodes.push(made);
        }
        let links = cluster.link()?;
        Ok((cluster, links))
    }

    fn place(&self, node: usize) -> Result<Node, String> {
        let (client, peer, http) = match &self.namespaces {
            Some(namespaces) => {
                let address = |port: u16| {
                    let text = format!("{}:{port}", namespaces.network().address(node));
                    text.parse::<SocketAddr>().map_err(|error| format!("{text}: {error}"))
                };
                (address(CLIENT_PORT)?, address(PEER_PORT)?, address(HTTP_PORT)?)
            }
            None => free_ports::<3>()?.map(|port| SocketAddr::from(([127, 0, 0, 1], port))).into(),
        };
        Ok(Node {
            process: None,
            lies: None,
            stopped: false,
            is_older: self.setup.older.is_some(),
            id: node as u64,
            has_joined: false,
            is_spare: node > self.setup.nodes,
            client,
            http,
            peer,
            members: String::new(),
        })
    }

    /// Gives every node the addresses of the others, with proxies in between if they are asked for.
    fn link(&mut self) -> Result<Links, String> {
        let mut links = Links::default();
        for from in self.numbers() {
            let mut members = Vec::new();
            for to in self.numbers() {
                members.push(format!("{to}={}", self.link_from(from, to, &mut links)?));
            }
            self.nodes[from - 1].members = members.join(",");
        }
        Ok(links)
    }

    /// The address at which a node reaches another.
    fn link_from(&self, from: usize, to: usize, links: &mut Links) -> Result<String, String> {
        let target = self.nodes[to - 1].peer;
        let port = u16::try_from(to).map_err(|error| error.to_string())? + PROXY_PORT;
        match &self.namespaces {
            _ if !self.setup.proxies => Ok(target.to_string()),
            Some(namespaces) => {
                // The address is the same on all nodes, since a node also tells the others the address that it has for
                // itself.
                let listen = SocketAddr::from(([127, 0, 0, 1], port));
                if from != to {
                    links.add((from, to), listen, target, Some(namespaces.network().file(from)))?;
                }
                Ok(listen.to_string())
            }
            None if from != to => {
                let listen = SocketAddr::from(([127, 0, 0, 1], 0));
                links.add((from, to), listen, target, None).map(|address| address.to_string())
            }
            // A node announces this address of itself to the others. Nothing listens there, so that no connection
            // bypasses a proxy.
            None => Ok("127.0.0.1:1".to_owned()),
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

    /// A node's address for clients.
    pub(crate) fn client_address(&self, node: usize) -> SocketAddr {
        self.nodes[node - 1].client
    }

    /// A node's address for HTTP.
    pub(crate) fn http_address(&self, node: usize) -> SocketAddr {
        self.nodes[node - 1].http
    }

    /// A node's data directory. It is below the mount point, which also holds `lost+found`.
    pub(crate) fn data(&self, node: usize) -> PathBuf {
        self.setup.directory.join("data").join(node.to_string()).join("kv")
    }

    /// The file with a node's output.
    pub(crate) fn log_file(&self, node: usize) -> PathBuf {
        self.setup.directory.join(format!("node-{node}.log"))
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

        let place = &self.nodes[node - 1];
        command.args(["serve", "--insecure"]);
        if place.has_joined {
            let others = self.nodes.iter().map(|other| other.peer).filter(|other| *other != place.peer);
            let others: Vec<_> = others.map(|other| other.to_string()).collect();
            command.args(["--join", &others.join(","), "--peer", &place.peer.to_string()]);
        } else {
            command
                .args(["--node", &node.to_string(), "--cluster", &place.members])
                .args(["--shards", &self.setup.shards.to_string()]);
        }
        command
            .args(["--peer-listen", &place.peer.to_string()])
            .args(["--client", &place.client.to_string()])
            .args(["--http", &place.http.to_string()])
            .arg("--data")
            .arg(self.data(node))
            .args(&self.setup.flags)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(open_log(&self.log_file(node))?);

        if let Some(library) = Tool::Libfaketime.path().filter(|_| self.setup.clocks) {
            command
                .env("LD_PRELOAD", library)
                .env("FAKETIME_TIMESTAMP_FILE", self.clock_file(node))
                .env("FAKETIME_NO_CACHE", "1")
                .env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
        }

        let process = Process::spawn(&mut command)?;
        let lies = self
            .setup
            .lies
            .then(|| Tampered::new(process.id(), "fdatasync", "retval=0", self.trace_file(node)))
            .transpose();
        // The node keeps its process even if strace could not attach, so that error is returned last.
        let place = &mut self.nodes[node - 1];
        place.process = Some(process);
        place.stopped = false;
        place.lies = lies?;
        Ok(())
    }

    /// The process of a node that runs.
    pub(crate) fn process(&self, node: usize) -> Option<u32> {
        self.nodes[node - 1].process.as_ref().map(Process::id)
    }

    /// Kills nodes with SIGKILL, all of them before it waits for the first. Returns those that had ended by themselves
    /// before, with their status.
    pub(crate) fn kill(&mut self, nodes: &[usize]) -> Vec<(usize, ExitStatus)> {
        for node in nodes {
            self.signal(*node, Signal::KILL);
        }
        let ended = nodes.iter().filter_map(|node| {
            let status = self.nodes[node - 1].process.take()?.wait()?;
            (status.signal() != Some(Signal::KILL.as_raw())).then_some((*node, status))
        });
        ended.collect()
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
    pub(crate) fn renew(&mut self, node: usize) {
        let place = &mut self.nodes[node - 1];
        place.id = 0;
        place.has_joined = true;
        place.is_older = false;
        place.is_spare = false;
    }

    /// Notes the id that a new node has got.
    pub(crate) fn name(&mut self, node: usize, id: u64) {
        self.nodes[node - 1].id = id;
    }

    /// Whether a node runs the older server.
    pub(crate) fn is_older(&self, node: usize) -> bool {
        self.nodes[node - 1].is_older
    }

    /// From its next start on the node runs the older server, or the newer one.
    pub(crate) fn exchange(&mut self, node: usize, is_older: bool) {
        self.nodes[node - 1].is_older = is_older;
    }

    /// Tells a node to end, as an operator does (SIGTERM).
    pub(crate) fn tell_to_end(&mut self, node: usize) {
        self.signal(node, Signal::TERM);
    }

    /// Stops a node as it is (SIGSTOP), until [`Cluster::resume`].
    pub(crate) fn stop(&mut self, node: usize) {
        self.signal(node, Signal::STOP);
        self.nodes[node - 1].stopped = true;
    }

    /// Resumes a stopped node.
    pub(crate) fn resume(&mut self, node: usize) {
        self.signal(node, Signal::CONT);
        self.nodes[node - 1].stopped = false;
    }

    fn signal(&mut self, node: usize, signal: Signal) {
        if let Some(process) = &mut self.nodes[node - 1].process {
            process.signal(signal);
        }
    }

    /// The status of a node that was started and has ended by itself.
    pub(crate) fn has_ended(&mut self, node: usize) -> Option<ExitStatus> {
        let status = self.nodes[node - 1].process.as_mut()?.ended()?;
        self.nodes[node - 1].process = None;
        Some(status)
    }

    /// Whether a node was started and not stopped.
    pub(crate) fn runs(&self, node: usize) -> bool {
        self.nodes[node - 1].process.is_some() && !self.nodes[node - 1].stopped
    }

    /// The last lines of a node's output.
    pub(crate) fn last_words(&self, node: usize) -> String {
        last_lines(&self.log_file(node), SHOWN_LINES)
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let all: Vec<_> = (1..=self.nodes.len()).collect();
        let _ended = self.kill(&all);
        if let Some(namespaces) = &self.namespaces {
            namespaces.end_all();
        }
        for disk in self.disks.drain(..) {
            if let Err(error) = disk.unmount() {
                eprintln!("chaos: {error}");
            }
        }
    }
}
