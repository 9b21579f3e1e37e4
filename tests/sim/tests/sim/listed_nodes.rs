//! Tests three nodes that share a peer list, plus a fourth node that isn't on the list, under partitions, restarts and
//! wiped disks. Operators run `kv init` at random times: two at once, on a cluster that exists, and with lost responses.
//!
//! Bootstrap and handshakes use the core's real implementation. A join is modelled as a single step, and the
//! `sim --changes` scenarios cover the details.

use std::assert_matches;

use fastrand::Rng;
use kv_core::{
    bootstrap::{
        BootstrapMessage, BootstrapOutput, BootstrapParams, BootstrapRecord, BootstrapRefusal, BootstrapSettings,
        Bootstrapper, IdentityFile,
    },
    identity::{ClusterIncarnation, Hello, Identity, LocalNodeState, PEER_PROTOCOL, check_listed},
    level::Level,
    types::{ClusterId, Incarnation, NodeId},
};

const LISTED: usize = 3;
const TICK_MICROS: u64 = 50_000;

#[derive(Default)]
struct Host {
    file: Option<IdentityFile>,
    /// The node's bootstrap state machine, or `None` if the node joins an existing cluster instead.
    bootstrapper: Option<Bootstrapper>,
    member_of: Option<BootstrapRecord>,
    /// The first cluster id that this process learned of, from its command line or from a peer handshake.
    known_cluster: Option<ClusterId>,
    is_partitioned: bool,
}

/// A running `kv init`. It is never told that the cluster exists, as if all those responses were lost.
#[derive(Default)]
struct Command {
    token: Option<Incarnation>,
    /// The cluster that one of this command's calls created.
    created: Option<ClusterId>,
}

/// A bug to inject, to test the checker.
#[derive(Clone, Copy, PartialEq)]
enum Bug {
    /// Nodes ignore the cluster id in peer handshakes.
    IgnoresHandshakes,
    /// Nodes create a cluster as soon as they can.
    NeedsNoInit,
    /// A command accepts each new token.
    RenewsToken,
}

struct Run {
    rng: Rng,
    hosts: [Host; LISTED + 1],
    /// The messages in flight, each with the index of the command that caused it, if any.
    in_flight: Vec<(usize, usize, BootstrapMessage, Option<usize>)>,
    /// All commands so far. The last two are still running, unless `is_operator_present` is false.
    commands: Vec<Command>,
    is_operator_present: bool,
    /// The command whose call or message is being handled.
    cause: Option<usize>,
    cluster_id: Option<ClusterId>,
    bug: Option<Bug>,
    second_clusters: u32,
    replacements: u32,
}

type Verdict = Result<(), &'static str>;

fn id(host: usize) -> NodeId {
    NodeId(host as u64 + 1)
}

fn start(host: usize, list: [&str; LISTED], on_disk: Option<IdentityFile>, entropy: u128) -> BootstrapParams {
    let settings = BootstrapSettings::new((0..).map(id).zip(list.map(str::to_owned)).collect());
    BootstrapParams { node: id(host), settings, zone: String::new(), weight: 1, level: Level::NEWEST, on_disk, entropy }
}

impl Run {
    fn start(&mut self, host: usize) -> Verdict {
        let start = start(host, ["a:1", "b:1", "c:1"], self.hosts[host].file.clone(), self.rng.u128(..));
        let (bootstrapper, outputs) = Bootstrapper::listed(start, self.cluster_id, TICK_MICROS).unwrap();
        self.hosts[host].bootstrapper = Some(bootstrapper);
        self.hosts[host].known_cluster = self.cluster_id;
        self.perform(host, outputs)
    }

    fn call(&mut self, host: usize, call: impl FnOnce(&mut Bootstrapper) -> Vec<BootstrapOutput>) -> Verdict {
        let outputs = self.hosts[host].bootstrapper.as_mut().map_or_default(call);
        self.hosts[host].bootstrapper.take_if(|bootstrapper| bootstrapper.must_join());
        self.perform(host, outputs)
    }

    fn perform(&mut self, host: usize, outputs: Vec<BootstrapOutput>) -> Verdict {
        outputs.into_iter().try_for_each(|output| match output {
            BootstrapOutput::Send { to, message } => {
                self.in_flight.push((host, to.0 as usize - 1, message, self.cause));
                Ok(())
            }
            BootstrapOutput::Persist(file) => {
                self.judge(host, &file)?;
                self.hosts[host].member_of = file.record.clone();
                self.hosts[host].file = Some(file);
                self.call(host, Bootstrapper::persisted)
            }
            BootstrapOutput::Stop(_) => Err("a node with the right command line ends"),
            BootstrapOutput::Bootstrapped(_) | BootstrapOutput::Waiting(_) => Ok(()),
        })
    }

    fn judge(&mut self, host: usize, file: &IdentityFile) -> Verdict {
        let Some(record) = &file.record else { return Ok(()) };
        if host == 0 {
            let command = self.cause.ok_or("a cluster is created without init")?;
            if self.commands[command].created.replace(record.cluster_id()).is_some() {
                return Err("one init creates two clusters");
            }
        }

        let is_of_another = |other: &Host| other.member_of.as_ref().is_some_and(|other| other != record);
        self.second_clusters += u32::from(is_of_another(&self.hosts[LISTED]));
        if record.member(id(host)).unwrap().incarnation != file.incarnation {
            Err("an empty disk takes an old id")
        } else if self.hosts[..LISTED].iter().any(is_of_another) {
            Err("a second cluster is founded beside a listed member")
        } else if self.hosts[host].known_cluster.is_some_and(|cluster| cluster != record.cluster_id()) {
            Err("a node that knows of a cluster founds another")
        } else {
            Ok(())
        }
    }

    fn reaches(&self, from: usize, to: usize) -> bool {
        self.hosts[from].is_partitioned == self.hosts[to].is_partitioned
    }

    /// Simulates the handshake between a cluster member and a node that doesn't belong to a cluster yet.
    fn handshake(&mut self, member: usize, other: usize) {
        let Some(record) = self.hosts[member].member_of.clone() else { return };
        let cluster = record.cluster_id();
        let host = &mut self.hosts[other];
        let Some(bootstrapper) = &mut host.bootstrapper else {
            self.replacements += u32::from(member < LISTED && other < LISTED);
            host.member_of = (member < LISTED).then_some(record);
            return;
        };

        host.known_cluster.get_or_insert(cluster);
        if self.bug != Some(Bug::IgnoresHandshakes) {
            bootstrapper.record_handshake(cluster);
        }

        let incarnation = bootstrapper.identity().incarnation;
        let cluster_incarnation = ClusterIncarnation::default();
        let hello = Hello { protocol: PEER_PROTOCOL, cluster: None, node: id(other), incarnation, cluster_incarnation };
        let own = Identity { cluster, node: id(member), incarnation: Incarnation(0), cluster_incarnation };
        if member < LISTED && check_listed(LocalNodeState::Bootstrapped { own, record: &record }, &hello).is_err() {
            let reason = BootstrapRefusal::NotNamed { cluster };
            self.in_flight.push((member, other, BootstrapMessage::Refusal { incarnation, reason }, None));
        }
    }

    /// Lets a running command call a random listed node.
    fn call_init(&mut self) -> Verdict {
        let host = self.rng.usize(..LISTED);
        let current = self.hosts[host].bootstrapper.as_ref().and_then(Bootstrapper::init_token);
        if self.bug == Some(Bug::NeedsNoInit) {
            return self.call(host, |bootstrapper| current.map_or_default(|token| bootstrapper.init(token)));
        }
        if !self.is_operator_present {
            return Ok(());
        }

        let index = self.rng.usize(self.commands.len().saturating_sub(2)..self.commands.len());
        let token = &mut self.commands[index].token;
        let sent = *token;
        if token.is_none() || self.bug == Some(Bug::RenewsToken) {
            *token = current;
        }
        self.cause = Some(index);
        self.call(host, |bootstrapper| sent.map_or_default(|token| bootstrapper.init(token)))
    }

    fn tick(&mut self) -> Verdict {
        self.cause = None;
        (0..LISTED).try_for_each(|host| self.call(host, Bootstrapper::tick))?;
        let member = self.rng.usize(..=LISTED);
        let other = self.rng.usize(..=LISTED);
        if self.reaches(member, other) && self.hosts[other].member_of.is_none() {
            self.handshake(member, other);
        }
        self.call_init()?;
        for (from, to, message, cause) in std::mem::take(&mut self.in_flight) {
            self.cause = cause;
            match self.rng.u32(..4) {
                0 | 1 => self.in_flight.push((from, to, message, cause)),
                2 if self.reaches(from, to) => self.call(to, |bootstrapper| bootstrapper.message(id(from), message))?,
                _ => {}
            }
        }
        Ok(())
    }

    fn fault(&mut self) -> Verdict {
        self.is_operator_present = self.rng.u32(..4) > 0;
        if self.rng.bool() {
            self.commands.push(Command::default());
        }

        let host = self.rng.usize(..LISTED);
        let mut wiped = match self.rng.u32(..12) {
            0..4 => host..host + 1,
            4 | 5 => 0..LISTED,
            6 if self.hosts[host].bootstrapper.is_some() => return self.start(host),
            7 => {
                self.cluster_id = self.hosts[host].member_of.as_ref().map(BootstrapRecord::cluster_id);
                0..0
            }
            _ => {
                self.hosts.iter_mut().for_each(|host| host.is_partitioned = self.rng.u32(..4) == 0);
                0..0
            }
        };
        wiped.try_for_each(|host| {
            self.hosts[host] = Host { is_partitioned: self.hosts[host].is_partitioned, ..Host::default() };
            self.start(host)
        })
    }
}

/// Runs one random simulation. Returns the number of times that a node bootstrapped a second cluster, and the number of
/// nodes that were replaced by a joining node. If an invariant is violated, fails with its description.
fn run(seed: u64, bug: Option<Bug>) -> Result<(u32, u32), &'static str> {
    let mut run = Run {
        rng: Rng::with_seed(seed),
        hosts: Default::default(),
        in_flight: Vec::new(),
        commands: vec![Command::default(), Command::default()],
        is_operator_present: true,
        cause: None,
        cluster_id: None,
        bug,
        second_clusters: 0,
        replacements: 0,
    };
    (0..LISTED).try_for_each(|host| run.start(host))?;
    for _ in 0..10 {
        (0..run.rng.u32(..200)).try_for_each(|_| run.tick())?;
        run.fault()?;
    }
    Ok((run.second_clusters, run.replacements))
}

#[test]
#[ignore = "slow"]
fn no_empty_disk_takes_an_old_id_and_each_cluster_needs_an_init_of_its_own() {
    let counts: Vec<_> = (0..200).map(|seed| run(seed, None).unwrap_or_else(|why| panic!("{seed}: {why}"))).collect();
    assert!(counts.iter().any(|(second_clusters, _)| *second_clusters > 0));
    assert!(counts.iter().any(|(_, replacements)| *replacements > 3));
}

#[test]
fn the_checker_finds_the_injected_bugs() {
    let found = |bug| (0..200).find_map(|seed| run(seed, Some(bug)).err());
    assert_eq!(found(Bug::IgnoresHandshakes), Some("a node that knows of a cluster founds another"));
    assert_eq!(found(Bug::NeedsNoInit), Some("a cluster is created without init"));
    assert_eq!(found(Bug::RenewsToken), Some("one init creates two clusters"));
}

#[test]
fn a_node_with_another_list_ends() {
    let [(_, announced), (mut second, _)] = [(0, "c:1"), (1, "d:1")].map(|(host, last)| {
        let (mut bootstrapper, _) =
            Bootstrapper::listed(start(host, ["a:1", "b:1", last], None, 7), None, TICK_MICROS).unwrap();
        let outputs = bootstrapper.persisted();
        (0..200).for_each(|_| drop(bootstrapper.tick()));
        (bootstrapper, outputs)
    });
    let BootstrapOutput::Send { message, .. } = announced[0].clone() else { panic!("{announced:?}") };
    assert_matches!(&second.message(id(0), message)[..], [BootstrapOutput::Stop(why)] if why.contains("--peers"));
}
