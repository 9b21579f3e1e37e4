//! Tests each step of the bootstrap protocol, and runs many randomized scenarios with lost and duplicated messages,
//! crashes and wiped disks.

use std::assert_matches;
use std::collections::VecDeque;

use super::*;
use crate::model::types::Durability;

fn settings(count: u64) -> BootstrapSettings {
    BootstrapSettings::new((1..=count).map(|id| (NodeId(id), format!("host-{id}:7201"))).collect())
}

fn start(node: NodeId, count: u64, on_disk: Option<IdentityFile>, entropy: u128) -> BootstrapParams {
    BootstrapParams {
        node,
        settings: settings(count),
        zone: String::new(),
        weight: 1,
        level: Level::NEWEST,
        on_disk,
        entropy,
    }
}

fn init(bootstrapper: &mut Bootstrapper) -> Vec<BootstrapOutput> {
    bootstrapper.init_token().map_or_default(|token| bootstrapper.init(token))
}

/// A minimal PRNG, implemented here so that a given seed always produces the same run.
struct Random(u64);

impl Random {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        xxhash_rust::xxh3::xxh3_64(&self.0.to_le_bytes()) % bound
    }
}

struct Machine {
    disk: Option<IdentityFile>,
    bootstrapper: Option<Bootstrapper>,
    writing: Option<IdentityFile>,
    stopped: Option<String>,
}

struct World {
    count: u64,
    machines: BTreeMap<NodeId, Machine>,
    /// The messages in flight. They survive crashes and wipes, and can be delivered in any order.
    network: VecDeque<(NodeId, NodeId, BootstrapMessage)>,
    random: Random,
    starts: u128,
}

impl World {
    fn new(count: u64, seed: u64) -> Self {
        let machine = |_| Machine { disk: None, bootstrapper: None, writing: None, stopped: None };
        let machines = (1..=count).map(|id| (NodeId(id), machine(id))).collect();
        Self { count, machines, network: VecDeque::new(), random: Random(seed), starts: 0 }
    }

    fn handle_outputs(&mut self, node: NodeId, outputs: Vec<BootstrapOutput>) {
        let machine = self.machines.get_mut(&node).unwrap();
        for output in outputs {
            match output {
                BootstrapOutput::Send { to, message } => self.network.push_back((node, to, message)),
                BootstrapOutput::Persist(file) => {
                    assert_eq!(machine.writing, None, "one write at a time");
                    machine.writing = Some(file);
                }
                BootstrapOutput::Bootstrapped(record) => {
                    assert_eq!(machine.disk.as_ref().unwrap().record.as_ref(), Some(&record), "founded before synced");
                }
                BootstrapOutput::Waiting(text) => assert!(text.starts_with("waiting for ")),
                BootstrapOutput::Stop(text) => machine.stopped = Some(text),
            }
        }
        self.check();
    }

    fn start(&mut self, node: NodeId) {
        self.starts += 1;
        let disk = self.machines[&node].disk.clone();
        // Round-trip the file through its encoding, as a real restart would.
        let disk = disk.map(|file| IdentityFile::decode(&file.encode()).unwrap());
        let (bootstrapper, outputs) = Bootstrapper::new(start(node, self.count, disk, self.starts)).unwrap();
        self.machines.get_mut(&node).unwrap().bootstrapper = Some(bootstrapper);
        self.handle_outputs(node, outputs);
    }

    /// Kills a node's process. An identity file write that is in progress reaches the disk or is lost, at random.
    fn crash(&mut self, node: NodeId) {
        let written = self.random.below(2) == 0;
        let machine = self.machines.get_mut(&node).unwrap();
        machine.bootstrapper = None;
        if let Some(file) = machine.writing.take().filter(|_| written) {
            machine.disk = Some(file);
        }
        self.check();
    }

    fn wipe(&mut self, node: NodeId) {
        self.crash(node);
        let machine = self.machines.get_mut(&node).unwrap();
        machine.disk = None;
        machine.stopped = None;
    }

    fn persisted(&mut self, node: NodeId) {
        let machine = self.machines.get_mut(&node).unwrap();
        if let (Some(bootstrapper), Some(file)) = (&mut machine.bootstrapper, machine.writing.take()) {
            machine.disk = Some(file);
            let outputs = bootstrapper.persisted();
            self.handle_outputs(node, outputs);
        }
    }

    fn tick(&mut self, node: NodeId) {
        if let Some(bootstrapper) = &mut self.machines.get_mut(&node).unwrap().bootstrapper {
            let outputs = bootstrapper.tick();
            self.handle_outputs(node, outputs);
        }
    }

    /// Runs a new `kv init` on a node, with one call.
    fn init(&mut self, node: NodeId) {
        let Some(bootstrapper) = &mut self.machines.get_mut(&node).unwrap().bootstrapper else { return };
        let outputs = init(bootstrapper);
        self.handle_outputs(node, outputs);
    }

    fn deliver(&mut self, index: usize, keep: bool) {
        let Some((from, to, message)) = self.network.get(index).cloned() else { return };
        if !keep {
            self.network.remove(index);
        }
        let message = BootstrapMessage::decode(message.encode()).unwrap();
        let machine = self.machines.get_mut(&to).unwrap();
        if let Some(bootstrapper) = machine.bootstrapper.as_mut().filter(|_| machine.stopped.is_none()) {
            let outputs = bootstrapper.message(from, message);
            self.handle_outputs(to, outputs);
        }
    }

    /// Completes all writes and delivers all messages, without ticks.
    fn deliver_all(&mut self) {
        loop {
            (1..=self.count).for_each(|id| self.persisted(NodeId(id)));
            if self.network.is_empty() {
                return;
            }
            self.deliver(0, false);
        }
    }

    fn records(&self) -> Vec<&BootstrapRecord> {
        let mut records: Vec<&BootstrapRecord> = Vec::new();
        for file in self.machines.values().filter_map(|machine| machine.disk.as_ref()) {
            if let Some(record) = file.record.as_ref().filter(|record| !records.contains(record)) {
                records.push(record);
            }
        }
        records
    }

    fn check(&self) {
        assert!(self.records().len() <= 1, "two records: {:#?}", self.records());
        for (node, machine) in &self.machines {
            if let Some(IdentityFile { record: Some(record), incarnation, .. }) = &machine.disk {
                assert_eq!(record.member(*node).unwrap().incarnation, *incarnation);
            }
        }
    }

    /// Runs one random simulation step. `crashes` and `wipes` are the probabilities of those faults, in thousandths.
    fn step(&mut self, crashes: u64, wipes: u64) {
        let node = NodeId(1 + self.random.below(self.count));
        let running = self.machines[&node].bootstrapper.is_some();
        match self.random.below(1_000) {
            draw if draw < wipes => self.wipe(node),
            draw if draw < wipes + crashes => self.crash(node),
            draw if draw < 500 && !self.network.is_empty() => {
                let index = self.random.below(self.network.len() as u64) as usize;
                match self.random.below(8) {
                    0 => drop(self.network.remove(index)),
                    fate => self.deliver(index, fate == 1),
                }
            }
            draw if draw < 750 => self.persisted(node),
            draw if draw < 850 && running => self.init(node),
            _ if !running && self.machines[&node].stopped.is_none() => self.start(node),
            _ => self.tick(node),
        }

        // Keep old messages in flight, but limit their number.
        while self.network.len() > 60 {
            let index = self.random.below(self.network.len() as u64) as usize;
            self.network.remove(index);
        }
    }

    /// Starts all members, including any that had stopped, and runs the protocol without losing messages.
    fn run_without_faults(&mut self) {
        for machine in self.machines.values_mut() {
            if machine.stopped.take().is_some() {
                machine.bootstrapper = None;
                machine.writing = None;
            }
        }

        for _ in 0..8 {
            for id in 1..=self.count {
                let node = NodeId(id);
                if self.machines[&node].bootstrapper.is_none() && self.machines[&node].stopped.is_none() {
                    self.start(node);
                }
                self.persisted(node);
                self.tick(node);
                self.init(node);
            }

            while !self.network.is_empty() {
                self.deliver(0, false);
                for id in 1..=self.count {
                    self.persisted(NodeId(id));
                }
            }
        }
    }

    /// Delivers all messages except offers of the bootstrap record, which are withheld and returned.
    fn run_without_offers(&mut self) -> Vec<(NodeId, NodeId, BootstrapMessage)> {
        let mut offers = Vec::new();
        loop {
            self.init(NodeId(1));
            (1..=self.count).for_each(|id| self.persisted(NodeId(id)));
            let Some(message) = self.network.pop_front() else { return offers };
            if matches!(message.2, BootstrapMessage::Offer(_)) {
                offers.push(message);
            } else {
                self.network.push_front(message);
                self.deliver(0, false);
            }
        }
    }

    fn bootstrapped_count(&self) -> usize {
        self.machines.values().filter(|machine| machine.disk.as_ref().is_some_and(|file| file.record.is_some())).count()
    }
}

#[test]
fn three_members_wait_for_init_on_any_of_them() {
    for asked in (1..=3).map(NodeId) {
        let mut world = bound_world();
        for _ in 0..200 {
            (1..=3).for_each(|id| world.tick(NodeId(id)));
            world.deliver_all();
        }
        assert_eq!(world.bootstrapped_count(), 0);
        world.init(asked);
        world.deliver_all();
        assert_eq!(world.bootstrapped_count(), 3);
    }
}

/// Starts three members, and runs them until they only wait for `init`.
fn bound_world() -> World {
    let mut world = World::new(3, 0);
    (1..=3).for_each(|id| world.start(NodeId(id)));
    world.deliver_all();
    world
}

#[test]
fn init_needs_members_that_still_run_and_is_not_remembered() {
    let mut world = bound_world();
    let token = world.machines[&NodeId(1)].disk.as_ref().unwrap().incarnation;
    world.crash(NodeId(3));
    for _ in 0..ANNOUNCEMENT_TICKS {
        world.tick(NodeId(1));
        world.deliver_all();
    }
    world.network.push_back((NodeId(2), NodeId(1), BootstrapMessage::Init(token)));
    world.deliver_all();

    world.start(NodeId(3));
    world.deliver_all();
    assert_eq!(world.bootstrapped_count(), 0);
}

#[test]
fn the_record_has_the_settings_of_the_members() {
    let mut world = World::new(3, 0);
    world.run_without_faults();
    let record = world.records()[0].clone();
    assert_eq!(record.configuration_digest(), settings(3).digest());
    assert_eq!(record.members[2].peer_address, "host-3:7201");
    assert_eq!(record.durability, Durability::Sync);
}

#[test]
fn one_node_is_a_cluster() {
    let mut world = World::new(1, 0);
    world.start(NodeId(1));
    world.persisted(NodeId(1));
    world.init(NodeId(1));
    world.persisted(NodeId(1));
    assert_eq!(world.bootstrapped_count(), 1);
    let (_, outputs) = Bootstrapper::new(start(NodeId(1), 1, world.machines[&NodeId(1)].disk.clone(), 9)).unwrap();
    assert_matches!(&outputs[..], [BootstrapOutput::Bootstrapped(record)] if Some(&record) == world.records().first());
}

#[test]
fn a_waiting_node_names_the_members_that_it_waits_for() {
    let (mut bootstrapper, outputs) = Bootstrapper::new(start(NodeId(1), 3, None, 1)).unwrap();
    assert_matches!(&outputs[..], [BootstrapOutput::Persist(_)], "nothing is said before the incarnation is synced");
    assert_eq!(bootstrapper.tick(), []);

    let waiting = |outputs: Vec<BootstrapOutput>| {
        outputs.into_iter().find_map(|output| match output {
            BootstrapOutput::Waiting(text) => Some(text),
            _ => None,
        })
    };
    assert_eq!(
        waiting(bootstrapper.persisted()).unwrap(),
        "waiting for `kv init`, which needs all initial nodes: node 2 at host-2:7201 doesn't respond, node 3 at \
         host-3:7201 doesn't respond"
    );
    assert_eq!(waiting(bootstrapper.tick()), None, "said once");

    let (mut other, _) = Bootstrapper::new(start(NodeId(2), 3, None, 2)).unwrap();
    assert!(waiting(other.persisted()).unwrap().contains("nodes: node 1 at host-1:7201 doesn't respond"));

    let BootstrapOutput::Send { message, .. } = &other.tick()[0] else { panic!() };
    let outputs = bootstrapper.message(NodeId(2), message.clone());
    assert!(waiting(outputs).unwrap().contains("nodes: node 3 at"));
}

#[test]
fn a_configuration_mismatch_stops_the_node_with_the_higher_id() {
    let (mut one, _) = Bootstrapper::new(start(NodeId(1), 2, None, 1)).unwrap();
    let mut different = start(NodeId(2), 2, None, 2);
    different.settings.shards = 24;
    let (mut two, _) = Bootstrapper::new(different).unwrap();
    let _ = one.persisted();
    let _ = two.persisted();
    let BootstrapOutput::Send { message, .. } = &two.tick()[0] else { panic!() };
    let outputs = one.message(NodeId(2), message.clone());
    assert_matches!(&outputs[..], [BootstrapOutput::Waiting(why)] if why.contains("with a different configuration"));
    let BootstrapOutput::Send { message, .. } = &one.tick()[0] else { panic!() };
    let outputs = two.message(NodeId(1), message.clone());
    assert_matches!(&outputs[..], [BootstrapOutput::Stop(why)] if why.contains("start both with the same values"));
    assert!(two.is_misconfigured());
    assert_eq!(two.tick(), []);
}

/// Bootstraps a three-member cluster, and sends node 1 an announcement modified by `change`. Returns node 1's response
/// and the announcement.
fn answer_of_bootstrapped_node(from: NodeId, change: impl Fn(&mut Announcement)) -> (BootstrapMessage, Announcement) {
    let mut world = World::new(3, 0);
    world.run_without_faults();

    let third = world.machines[&NodeId(3)].disk.clone().unwrap();
    let digest = settings(3).digest();
    let mut announcement = Announcement {
        incarnation: third.incarnation,
        digest,
        lowest: third.lowest,
        bind: false,
        zone: String::new(),
        weight: 1,
    };
    change(&mut announcement);

    let bootstrapper = world.machines.get_mut(&NodeId(1)).unwrap().bootstrapper.as_mut().unwrap();
    let mut outputs = bootstrapper.message(from, BootstrapMessage::Announcement(announcement.clone()));
    assert_eq!(outputs.len(), 1);
    let Some(BootstrapOutput::Send { to, message }) = outputs.pop() else { panic!() };
    assert_eq!(to, from);
    (message, announcement)
}

#[test]
fn a_bootstrapped_member_offers_the_record_or_says_why_not() {
    assert_matches!(answer_of_bootstrapped_node(NodeId(3), |_| ()).0, BootstrapMessage::Offer(_));
    let (message, announced) = answer_of_bootstrapped_node(NodeId(3), |other| other.incarnation.0 += 1);
    assert_matches!(&message, BootstrapMessage::Refusal { incarnation, reason: BootstrapRefusal::Wiped { .. } }
        if *incarnation == announced.incarnation);
    let (message, _) = answer_of_bootstrapped_node(NodeId(4), |_| ());
    assert_matches!(message, BootstrapMessage::Refusal { reason: BootstrapRefusal::NotNamed { .. }, .. });
    let (message, _) = answer_of_bootstrapped_node(NodeId(3), |other| other.digest.0 += 1);
    assert_matches!(message, BootstrapMessage::Refusal { reason: BootstrapRefusal::OtherConfiguration { .. }, .. });
}

#[test]
fn a_refusal_stops_only_the_incarnation_that_it_names() {
    let (mut bootstrapper, _) = Bootstrapper::new(start(NodeId(3), 3, None, 1)).unwrap();
    let _ = bootstrapper.persisted();
    let own = bootstrapper.identity().incarnation;
    let refusal = |incarnation| BootstrapMessage::Refusal {
        incarnation,
        reason: BootstrapRefusal::Wiped { known: Incarnation(5) },
    };
    assert_eq!(bootstrapper.message(NodeId(1), refusal(Incarnation(6))), []);
    let outputs = bootstrapper.message(NodeId(1), refusal(own));
    assert_matches!(&outputs[..], [BootstrapOutput::Stop(why)] if why.contains("wiped"));
}

#[test]
fn settings_that_differ_from_the_data_directory_are_rejected() {
    let mut world = World::new(3, 0);
    world.run_without_faults();
    let disk = world.machines[&NodeId(2)].disk.clone();
    let refused = |start| Bootstrapper::new(start).unwrap_err().message().to_owned();
    assert!(refused(start(NodeId(3), 3, disk.clone(), 1)).contains("belongs to node 2"));
    assert!(refused(start(NodeId(2), 4, disk.clone(), 1)).contains("was bootstrapped with members 1, 2, 3, 12 shards"));
    assert!(refused(start(NodeId(4), 3, None, 1)).contains("not among the members"));
    let mut moved = start(NodeId(2), 3, disk, 1);
    moved.settings.members.insert(NodeId(3), "elsewhere:1".into());
    assert!(Bootstrapper::new(moved).is_ok(), "addresses may change");
}

/// Restarts node 1 with settings in which it has the lowest id, and so coordinates the bootstrap. `lowest` is the data
/// directory id (incarnation) of the coordinator that the node had accepted before the restart, if any.
fn restart_as_lowest_member(lowest: Option<Incarnation>) -> Result<(Bootstrapper, Vec<BootstrapOutput>), Error> {
    let file = IdentityFile { node: NodeId(1), incarnation: Incarnation(7), lowest, record: None };
    Bootstrapper::new(start(NodeId(1), 3, Some(file), 1))
}

#[test]
fn a_node_that_becomes_the_lowest_binds_the_others_to_itself() {
    let mut world = World::new(3, 0);
    let (bootstrapper, outputs) = restart_as_lowest_member(None).unwrap();
    world.machines.get_mut(&NodeId(1)).unwrap().bootstrapper = Some(bootstrapper);
    world.handle_outputs(NodeId(1), outputs);
    (2..=3).for_each(|id| world.start(NodeId(id)));
    world.run_without_faults();
    assert_eq!(
        (world.bootstrapped_count(), world.records().len()),
        (3, 1),
        "without binding no member would adopt the record"
    );
}

#[test]
fn a_bound_node_does_not_bootstrap_its_own_cluster() {
    let error = restart_as_lowest_member(Some(Incarnation(5))).unwrap_err();
    assert!(error.message().contains("a member other than node 1 had the lowest id"), "{error}");
    assert!(restart_as_lowest_member(Some(Incarnation(7))).is_ok());
}

#[test]
fn crashes_and_a_bad_network_only_delay_bootstrap() {
    for seed in 0..600 {
        let mut world = World::new(3, seed);
        (0..120).for_each(|_| world.step(30, 0));
        world.run_without_faults();
        assert_eq!(world.bootstrapped_count(), 3, "seed {seed}");
    }
}

#[test]
#[ignore = "slow"]
fn with_wiped_disks_too_there_is_at_most_one_record() {
    let mut bootstrapped = 0;
    let mut stopped = 0;
    for seed in 0..3_000 {
        let mut world = World::new(3, seed);
        (0..250).for_each(|_| world.step(20, 25));
        // Run twice, because the first run may deliver rejections from members that have since been wiped.
        world.run_without_faults();
        world.run_without_faults();
        bootstrapped += world.bootstrapped_count();
        stopped += world.machines.values().filter(|machine| machine.stopped.is_some()).count();
        for machine in world.machines.values() {
            // A node that is neither bootstrapped nor stopped must be waiting for the lowest member, which stopped
            // because it was wiped.
            let waits = machine.disk.as_ref().is_some_and(|file| file.record.is_none()) && machine.stopped.is_none();
            assert!(!waits || world.machines[&NodeId(1)].stopped.is_some(), "seed {seed}");
        }
    }
    assert!(bootstrapped > 1_000, "{bootstrapped} founded, {stopped} stopped: the worlds are too tame");
    assert!(stopped > 1_000, "{bootstrapped} founded, {stopped} stopped: the worlds are too tame");
}

/// Checks that only one bootstrap record takes effect if the coordinator (the member with the lowest id) loses its disk
/// while its record is in flight. This holds because each member only accepts a record from one specific data directory
/// of the coordinator.
#[test]
fn a_record_of_a_wiped_lowest_member_names_no_existing_member() {
    let mut world = World::new(3, 0);
    (1..=3).for_each(|id| world.start(NodeId(id)));
    let offers = world.run_without_offers();
    assert_eq!(world.bootstrapped_count(), 1);
    let first = world.records()[0].clone();
    world.wipe(NodeId(1));
    world.start(NodeId(1));
    let _ = world.run_without_offers();
    assert_eq!(world.bootstrapped_count(), 1);
    let second = world.records()[0].clone();
    assert_ne!(first, second);
    world.network.extend(offers);
    world.run_without_faults();
    assert_eq!((world.bootstrapped_count(), world.records()), (3, vec![&second]));

    // Once a member has adopted the record, a wiped lowest member can't bootstrap another cluster, and the third member
    // doesn't abandon the record.
    let mut world = World::new(3, 0);
    world.run_without_faults();
    world.wipe(NodeId(1));
    let third = world.machines.get_mut(&NodeId(3)).unwrap();
    third.bootstrapper = None;
    third.disk.as_mut().unwrap().record = None;
    world.run_without_faults();
    assert_eq!(world.bootstrapped_count(), 2);
    assert!(world.machines[&NodeId(1)].stopped.as_ref().unwrap().contains("wiped"));
}

#[test]
fn a_record_places_by_zones_only_if_an_initial_member_has_a_zone() {
    let placement = |zone: &str| {
        let mut bootstrappers = BTreeMap::new();
        let mut outputs = VecDeque::new();
        for node in (1..=3).map(NodeId) {
            let start = BootstrapParams { zone: zone.to_owned(), ..start(node, 3, None, node.0.into()) };
            let (bootstrapper, first) = Bootstrapper::new(start).unwrap();
            bootstrappers.insert(node, bootstrapper);
            outputs.extend(first.into_iter().map(|output| (node, output)));
        }

        loop {
            outputs
                .extend(init(bootstrappers.get_mut(&NodeId(1)).unwrap()).into_iter().map(|output| (NodeId(1), output)));
            let (node, next) = match outputs.pop_front().expect("the cluster is founded") {
                (node, BootstrapOutput::Persist(_)) => (node, bootstrappers.get_mut(&node).unwrap().persisted()),
                (from, BootstrapOutput::Send { to, message }) => {
                    (to, bootstrappers.get_mut(&to).unwrap().message(from, message))
                }
                (_, BootstrapOutput::Bootstrapped(record)) => return record.placement,
                _ => continue,
            };
            outputs.extend(next.into_iter().map(|output| (node, output)));
        }
    };

    assert_eq!(placement("a"), Placement::ByZones);
    assert_eq!(placement(""), Placement::ByLoad);
}

/// Bootstraps `count` members that first check for an existing cluster, using 100 ms ticks. The node `contacted`, if
/// any, receives a handshake from an existing cluster. Returns the number of ticks until the lowest-id member is
/// bootstrapped, or its error message if it stops instead.
fn listen(count: u64, contacted: Option<NodeId>) -> Result<u64, String> {
    let mut bootstrappers = BTreeMap::new();
    let mut outputs = VecDeque::new();
    for node in (1..=count).map(NodeId) {
        let (bootstrapper, first) = Bootstrapper::listening(start(node, count, None, node.0.into()), 100_000).unwrap();
        bootstrappers.insert(node, bootstrapper);
        outputs.extend(first.into_iter().map(|output| (node, output)));
    }

    for ticks in 0..20 {
        while let Some((node, output)) = outputs.pop_front() {
            let (node, next) = match output {
                BootstrapOutput::Send { to, message } => {
                    (to, bootstrappers.get_mut(&to).unwrap().message(node, message))
                }
                BootstrapOutput::Persist(_) => (node, bootstrappers.get_mut(&node).unwrap().persisted()),
                BootstrapOutput::Waiting(_) => continue,
                BootstrapOutput::Bootstrapped(_) => return Ok(ticks),
                BootstrapOutput::Stop(text) => return Err(text),
            };
            outputs.extend(next.into_iter().map(|output| (node, output)));
        }

        for (node, bootstrapper) in &mut bootstrappers {
            if ticks == 5 && contacted == Some(*node) {
                bootstrapper.record_handshake(ClusterId(7));
            }
            outputs
                .extend([bootstrapper.tick(), init(bootstrapper)].concat().into_iter().map(|output| (*node, output)));
        }
    }
    panic!("the founders have waited for two seconds");
}

#[test]
fn listening_members_wait_briefly_and_stop_if_a_cluster_contacts_the_lowest() {
    assert_eq!(listen(1, None), Ok(15));
    assert_eq!(listen(3, None), Ok(6));
    assert_eq!(listen(3, Some(NodeId(2))), Ok(6), "the others are greeted in any founding");

    for count in [1, 3] {
        let text = listen(count, Some(NodeId(1))).unwrap_err();
        assert!(text.contains(&ClusterId(7).to_string()), "{text}");
    }
}
