//! Tests of the findings for lost and slow nodes, busy leaders, indivisible shards, disks and indexes, using synthetic
//! status responses.

use kv_core::{
    shard_map::{Arc, NodeDescription, ReplicaPlace, ShardRow, Standing},
    types::{Epoch, Incarnation, META_SHARD, Position, ReplicaId, ShardId},
};
use kv_judge::fuzz::{Target, mode, with_mode};
use kv_proto::v1::SlowReason;
use prost::Message;

use super::*;
use crate::admin::query_failure;

/// Returns a shard map with three nodes. Each has a replica of the meta shard and of shard 1, which owns all keys.
fn map_of_three() -> ShardMap {
    let node = |id: u64| NodeDescription {
        node: NodeId(id),
        incarnation: Incarnation(u128::from(id)),
        peer_address: format!("host-{id}:1"),
        client_address: format!("host-{id}:2"),
        zone: String::new(),
        weight: 1,
    };
    let replicas = (1..=3).map(|id| ReplicaPlace { replica: ReplicaId(id), node: NodeId(id) }).collect();
    let meta = ShardRow { shard: META_SHARD, arc: None, epoch: Epoch(1), replicas };

    let replicas = (1..=3).map(|id| ReplicaPlace { replica: ReplicaId(3 + id), node: NodeId(id) }).collect();
    let arc = Some(Arc { first: Position(0), last: Position(u64::MAX) });
    let with_keys = ShardRow { shard: ShardId(1), arc, epoch: Epoch(1), replicas };

    ShardMap { nodes: (1..=3).map(node).collect(), shards: vec![meta, with_keys], ..ShardMap::default() }
}

/// Builds the status response of `node` in a test cluster, with the given vitals (recent statistics). Node 1 leads the
/// meta shard and node 2 leads shard 1. Only node 1 reports the cluster's upcoming automatic changes (`outlook`).
fn status_of(node: u64, vitals: v1::Vitals, gathers_leaders: bool) -> v1::StatusResponse {
    let replica = |shard: u64, leader: u64| {
        let role = if node == leader { v1::ReplicaRole::Leader } else { v1::ReplicaRole::Follower };
        v1::ShardStatus { shard, replica: 3 * shard + node, role: role.into(), term: 1, leader, ..Default::default() }
    };
    let outlook = v1::Outlook { gathers_leaders, ..Default::default() };
    v1::StatusResponse {
        node,
        ready: true,
        shards: vec![replica(0, 1), replica(1, 2)],
        outlook: (node == 1).then_some(outlook),
        vitals: Some(vitals),
        ..Default::default()
    }
}

/// Runs the health checks with the given vitals for nodes 1 to 3, and returns the finding with this id, if any.
fn finding_with_id(id: &str, vitals: [v1::Vitals; 3], gathers_leaders: bool) -> Option<Finding> {
    let mut answers: BTreeMap<NodeId, Answer> = BTreeMap::new();
    for (node, vitals) in (1..=3).zip(vitals) {
        let during = SystemTime::UNIX_EPOCH..SystemTime::UNIX_EPOCH;
        answers.insert(NodeId(node), Ok((status_of(node, vitals, gathers_leaders), during)));
    }

    let checkup = Checkup::of(ClusterId(1), &map_of_three(), answers);
    checkup.findings.into_iter().find(|finding| finding.id == id)
}

fn slow_node(reasons: [SlowReason; 3]) -> Option<Finding> {
    finding_with_id(
        "slow-node",
        reasons.map(|reason| v1::Vitals { slow_reason: reason.into(), ..Default::default() }),
        false,
    )
}

fn leader_busy(cores: [f64; 3], gathers_leaders: bool) -> Option<Finding> {
    finding_with_id(
        "leader-busy",
        cores.map(|loop_cores| v1::Vitals { loop_cores, ..Default::default() }),
        gathers_leaders,
    )
}

fn indivisible_shard(shards: [Vec<u64>; 3]) -> Option<Finding> {
    let vitals = shards.map(|indivisible_shards| v1::Vitals { indivisible_shards, ..Default::default() });
    finding_with_id("indivisible-shard", vitals, false)
}

fn compaction_headroom(is_low: [bool; 3]) -> Option<Finding> {
    finding_with_id(
        "merge-room",
        is_low.map(|lacks_merge_room| v1::Vitals { lacks_merge_room, ..Default::default() }),
        false,
    )
}

fn index_memory(used_mib: [u64; 3], limit_mib: u64) -> Option<Finding> {
    let index_bytes_max = limit_mib << 20;
    let vitals = used_mib.map(|mib| v1::Vitals { index_bytes: mib << 20, index_bytes_max, ..Default::default() });
    finding_with_id("index-memory", vitals, false)
}

#[test]
fn a_node_that_rejects_writes_is_reported_with_its_reason() {
    let stalled = |stalls: [&str; 3]| {
        let vitals = stalls.map(|stall| v1::Vitals { write_stall: stall.to_owned(), ..Default::default() });
        finding_with_id("writes-stalled", vitals, false).map(|finding| finding.what)
    };
    assert_eq!(stalled(["", "", ""]), None);
    assert_eq!(
        stalled(["", "it waits for shard 1", ""]).unwrap(),
        "Writes are rejected on node 2: it waits for shard 1"
    );
}

/// Runs the health checks on a cluster whose node 3 has the given state. `change` alters that node's response.
fn checkup_with(
    standing: Standing,
    change: impl FnOnce(v1::StatusResponse) -> std::result::Result<v1::StatusResponse, NotConnected>,
) -> Checkup {
    let mut map = map_of_three();
    map.members.standings.insert(NodeId(3), standing);
    let healthy = |node| status_of(node, v1::Vitals::default(), false);
    let answers = (1..=3).map(NodeId).zip([Ok(healthy(1)), Ok(healthy(2)), change(healthy(3))]);
    let during = SystemTime::UNIX_EPOCH..SystemTime::UNIX_EPOCH;
    let answers = answers.map(|(node, status)| (node, status.map(|status| (status, during.clone()))));
    Checkup::of(ClusterId(1), &map, answers.collect())
}

fn advice_for<'a>(checkup: &'a Checkup, id: &str) -> &'a str {
    &checkup.findings.iter().find(|finding| finding.id == id).unwrap().advice
}

#[test]
fn a_shard_whose_deletes_exceed_their_budget_is_reported_with_its_window() {
    let checkup = |is_catch_up_cut_short| {
        checkup_with(Standing::Active, |mut status| {
            let replica = &mut status.shards[1];
            replica.set_role(v1::ReplicaRole::Leader);
            replica.catch_up_seconds = Some(600);
            replica.is_catch_up_cut_short = is_catch_up_cut_short;
            Ok(status)
        })
    };
    assert_eq!(checkup(false).catch_up_seconds, Some(600));
    assert!(checkup(false).findings.iter().all(|finding| finding.id != "catch-up"));
    assert!(advice_for(&checkup(true), "catch-up").contains("catch-up-bytes"));
}

#[test]
fn a_node_that_is_back_is_not_called_dead_and_needs_no_replacement() {
    let checkup = checkup_with(Standing::Dead, Ok);
    assert_eq!(checkup.findings, checkup_with(Standing::Active, Ok).findings);
    let with_disk = checkup_with(Standing::Dead, |status| {
        let shards = status.shards.into_iter().map(|shard| v1::ShardStatus { data_bytes: Some(1), ..shard }).collect();
        Ok(v1::StatusResponse { room_bytes: Some(1), shards, ..status })
    });
    assert!(with_disk.capacity.disks.iter().any(|disk| disk.node == NodeId(3)));

    let layout = &checkup.detail.layout;
    assert_eq!(layout.nodes[2].standing_label(), "rejoining");
    let [sentence] = &layout.sentences()[..] else { panic!("{:?}", layout.sentences()) };
    assert!(sentence.starts_with("node 3 is back, and becomes active"), "{sentence}");
}

#[test]
fn a_node_that_is_back_but_still_repairing_needs_no_replacement() {
    let checkup = checkup_with(Standing::Dead, |status| {
        Ok(v1::StatusResponse { vitals: Some(v1::Vitals { lacks_files: true, ..Default::default() }), ..status })
    });
    assert!(advice_for(&checkup, "no-failure-tolerated").starts_with("Don't stop any node"));
}

#[test]
fn only_a_drain_that_was_started_can_be_cancelled() {
    let draining = checkup_with(Standing::Draining, Ok);
    assert_eq!(advice_for(&draining, "change-stuck"), "Add a node or disk space, or run `kv node drain 3 --cancel`.");

    let dead = checkup_with(Standing::Dead, |_| Err(NotConnected::Closed));
    assert_eq!(advice_for(&dead, "change-stuck"), "Add a node or disk space, or bring node 3 back.");
}

#[test]
fn the_advice_for_a_taken_address_depends_on_the_failure_and_not_on_its_text() {
    let taken = checkup_with(Standing::Active, |_| Err(NotConnected::AddressTaken));
    assert!(advice_for(&taken, "node-silent").contains("replaces the member"));

    let other =
        checkup_with(Standing::Active, |_| Err(NotConnected::Unreachable(NotConnected::AddressTaken.to_string())));
    assert!(advice_for(&other, "node-silent").starts_with("Check the process"));
}

#[test]
fn a_transport_error_is_a_lost_connection_but_a_response_keeps_its_text() {
    let transport = tonic::Status::from_error(Box::new(std::io::Error::other("http2 error")));
    assert_eq!(query_failure(&transport).to_string(), "the connection was lost");
    assert_eq!(query_failure(&tonic::Status::unavailable("stopping")).to_string(), "stopping");
    assert_eq!(query_failure(&tonic::Status::permission_denied("no")), NotConnected::Denied("no".to_owned()));
}

#[test]
fn a_replica_that_is_out_of_service_must_be_preserved() {
    let with_role = |role: v1::ReplicaRole| {
        checkup_with(Standing::Active, |mut status| {
            status.shards[1].set_role(role);
            status.shards[1].trouble = "any problem".to_owned();
            Ok(status)
        })
    };
    let out_of_service = with_role(v1::ReplicaRole::Quarantined);
    assert!(advice_for(&out_of_service, "replica-damaged").starts_with("Stop node 3 and copy"));

    let without_state = with_role(v1::ReplicaRole::Follower);
    assert!(advice_for(&without_state, "replica-damaged").contains("and restart it"));
}

#[test]
fn a_slow_node_is_named_with_the_advice_for_its_reason() {
    for (reason, symptom, advice, other_advice) in
        [(SlowReason::Disk, "syncs", "IOPS", "CPU"), (SlowReason::Delay, "answers", "CPU", "IOPS")]
    {
        let finding = slow_node([SlowReason::Unspecified, reason, SlowReason::Unspecified]).unwrap();
        assert_eq!(finding.severity, Severity::Warning);
        assert!(finding.what.contains(&format!("{symptom} take over three times as long on node 2 ")), "{finding:?}");
        assert!(finding.advice.contains(advice), "{finding:?}");
        assert!(!finding.advice.contains(other_advice), "{finding:?}");
    }
}

#[test]
fn nodes_that_are_slow_for_different_reasons_share_one_finding() {
    let finding = slow_node([SlowReason::Delay, SlowReason::Unspecified, SlowReason::Disk]).unwrap();
    assert!(finding.what.contains("syncs take over three times as long on node 3 "), "{finding:?}");
    assert!(finding.what.contains("answers take over three times as long on node 1 "), "{finding:?}");
}

#[test]
fn an_intentionally_distant_node_is_not_reported() {
    let distant = v1::Vitals { slow_reason: SlowReason::Delay.into(), is_distant: true, ..Default::default() };
    assert_eq!(finding_with_id("slow-node", [distant, Default::default(), Default::default()], false), None);
}

#[test]
fn no_node_is_slow_unless_it_reports_it() {
    assert_eq!(slow_node([SlowReason::Unspecified; 3]), None);
}

#[test]
fn a_busy_node_with_concentrated_leaders_is_advised_to_spread_them() {
    let finding = leader_busy([0.2, 0.93, 0.2], true).unwrap();
    assert_eq!(finding.severity, Severity::Warning);
    assert!(finding.what.contains("node 2 used 93 % of a core"), "{finding:?}");
    assert!(finding.advice.contains("`kv config set leaders spread`"), "{finding:?}");
}

#[test]
fn a_busy_node_that_leads_no_keys_is_not_named_as_a_busy_leader() {
    assert_eq!(leader_busy([0.99, 0.2, 0.99], true), None);

    let finding = leader_busy([0.99, 0.85, 0.99], true).unwrap();
    assert!(finding.what.contains("and node 2 used 85 % of a core"), "{finding:?}");
}

#[test]
fn concentrated_leaders_are_not_reported_while_their_node_has_spare_cpu() {
    assert_eq!(leader_busy([0.2, 0.79, 0.2], true), None);
}

#[test]
fn a_busy_node_is_not_advised_to_spread_leaders_that_are_spread() {
    assert_eq!(leader_busy([0.2, 0.93, 0.2], false), None);
}

#[test]
fn each_indivisible_shard_is_named_once_and_in_order() {
    // During a leadership transfer, two nodes may report the same shard.
    let finding = indivisible_shard([vec![9], Vec::new(), vec![7, 9]]).unwrap();
    assert_eq!(finding.severity, Severity::Warning);
    assert!(finding.what.contains("of shards 7 and 9 is"), "{finding:?}");
    assert!(finding.advice.contains("`split-bytes`"), "{finding:?}");
}

#[test]
fn no_shard_is_indivisible_unless_its_leader_says_so() {
    assert_eq!(indivisible_shard([Vec::new(), Vec::new(), Vec::new()]), None);
}

#[test]
fn a_node_that_accepts_puts_without_compaction_headroom_is_reported() {
    assert_eq!(compaction_headroom([false; 3]), None);

    let finding = compaction_headroom([false, true, false]).unwrap();
    assert_eq!(finding.severity, Severity::Warning);
    assert!(finding.what.ends_with("on node 2"), "{finding:?}");
    assert!(finding.advice.contains("`--disk-reserve-bytes`"), "{finding:?}");
}

#[test]
fn a_full_disk_says_why_space_may_still_be_free() {
    let vitals = [true, false, false].map(|disk_full| v1::Vitals { disk_full, ..Default::default() });
    let finding = finding_with_id("disk-full", vitals, false).unwrap();
    assert_eq!(finding.severity, Severity::Critical);
    assert!(finding.advice.contains("reserved for the compactions"), "{finding:?}");
}

#[test]
fn indexes_above_70_percent_of_their_limit_are_named_with_the_fullest() {
    assert_eq!(index_memory([0, 69, 70], 100), None);

    let finding = index_memory([71, 70, 85], 100).unwrap();
    assert_eq!(finding.severity, Severity::Warning);
    assert!(finding.what.ends_with("85 % of its 100.0 MiB on nodes 1 and 3"), "{finding:?}");
    assert!(finding.advice.contains("`--memory-bytes`"), "{finding:?}");
}

#[test]
fn a_node_that_reports_no_index_memory_limit_is_not_named() {
    assert_eq!(index_memory([0, 0, 1], 0), None);
}

/// Fuzzes the health checks to verify that their output never contains control characters. Each input is merged into
/// the status responses of healthy nodes. Its first byte is a bitmask that selects the nodes.
#[test]
fn any_report_gives_findings_in_plain_text() {
    let map = map_of_three();
    let healthy = |node| status_of(node, v1::Vitals::default(), false);
    let mut unhealthy = v1::StatusResponse { version: "0.1\u{1b}[2J".to_owned(), ..healthy(2) };
    unhealthy.shards[1].trouble = "damaged\u{1b}[2J".to_owned();
    let seeds = vec![with_mode(1, &healthy(1).encode_to_vec()), with_mode(2, &unhealthy.encode_to_vec())];

    Target { name: "status", runs: 1_000, bytes_max: 1_024, seeds }.run(|input| {
        let (chosen, forged) = mode(input);
        let answer = |node: u64| {
            let mut status = healthy(node);
            if chosen & (1 << (node - 1)) != 0 {
                status.merge(forged).map_err(|_| NotConnected::Closed)?;
            }
            Ok((status, SystemTime::UNIX_EPOCH..SystemTime::UNIX_EPOCH))
        };
        let checkup = Checkup::of(ClusterId(1), &map, (1..=3).map(|node| (NodeId(node), answer(node))).collect());

        let layout = &checkup.detail.layout;
        let findings = checkup.findings.iter().map(|finding| format!("{} {}", finding.what, finding.advice));
        for text in findings.chain(layout.sentences()).chain(layout.plan().unwrap_or_default()) {
            assert!(!text.contains(char::is_control), "{text:?}");
        }
        Vec::from_iter(checkup.findings.iter().map(|finding| finding.id)).join("\n")
    });
}
