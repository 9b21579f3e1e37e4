//! A program that uses all that `kv_client` offered in release 0.1.0, as its users may: names, signatures, literals of public structs
//! and matches over all members of enums that are not `non_exhaustive`. That it compiles is the test; it also runs.
//!
//! It is never changed. What a later release adds belongs into a file of its own.

use std::{collections::BTreeMap, error::Error as _, future::IntoFuture, time::Duration};

use kv_client::{
    CONNECT_TIMEOUT_DEFAULT, Call, Change, Client, ClientBuilder, ClusterId, ClusterStatus, Consistency,
    DEADLINE_DEFAULT, Delete, Deleting, Durability, ENDPOINTS_MAX, Entry, Error, ErrorKind, Fate, Followed,
    GET_MANY_AT_ONCE, Get, GetMany, KEY_BYTES_MAX, LogIndex, MapVersion, NodeId, NodeReport, NodeStatus, Outcome,
    Previous, ProcessUsage, Put, Putting, Read, Receipt, ReplicaReport, ReplicaStatus, Result, Revision, Role, ShardId,
    ShardStatus, Term, Token, VALUE_BYTES_MAX, WaitDurable,
    load::{self, Choice, Keys, Kind, Kv, LATENCY_MICROS_MAX, Load, Pace, Plan, Record, Side, Target, Window},
    testing::{Fault, MemoryKv},
};
use kv_server::testing::TestCluster;

async fn reads_and_writes(client: &Client) -> Result<()> {
    let put: Put = client.put("key", "value");
    let receipt: Receipt = put.deadline(Duration::from_secs(20)).await?;
    let Receipt { revision, previous, token, durability } = receipt;
    assert!(matches!(previous, Previous::NotAsked) && durability == Durability::Sync);
    let revision: Revision = revision.unwrap();
    let get: Get = client.get(b"key").consistency(Consistency::Linearizable).deadline(Duration::from_secs(20));
    let Read { entry, revision: _, age: _ } = get.read().await?;
    assert_eq!(entry, Some(Entry { value: "value".into(), revision }));
    let changed = client.put(String::from("key"), vec![1, 2, 3]).if_revision(revision).return_previous().await?;
    match changed.previous {
        Previous::Entry(Entry { value, revision: _ }) => assert_eq!(value, "value"),
        Previous::NotAsked | Previous::Absent | Previous::Unavailable => panic!("{:?}", changed.previous),
    }
    let refused: Error = client.put("key", "other").if_absent().await.unwrap_err();
    assert_eq!((refused.kind(), refused.outcome()), (ErrorKind::Conflict, Outcome::NotApplied));
    assert_eq!((refused.current(), refused.retry_after(), refused.is_retryable()), (changed.revision, None, false));
    assert!(!refused.to_string().is_empty() && refused.source().is_none());
    let many: GetMany = client.get_many(["key", "none"]).consistency(Consistency::Stale);
    let many = many.deadline(Duration::from_secs(20)).await;
    assert_eq!(many.into_iter().collect::<Result<Vec<_>>>()?.len(), 2);
    if let Some(token) = token {
        let wait: WaitDurable = client.wait_durable(token).deadline(Duration::from_secs(20));
        match wait.await? {
            Fate::Durable | Fate::Unknown => {}
            Fate::Lost => panic!("a sync write is lost"),
        }
    }
    let delete: Delete = client.delete("key").durability(Durability::Async);
    let call: Call<Result<Receipt>> = delete.into_future();
    call.await?;
    Ok(())
}

fn names(put: Change<Putting>, delete: Change<Deleting>) -> (Put, Delete) {
    (put, delete)
}

fn match_all(error: &Error, consistency: Consistency, durability: Durability, role: Role) -> &'static str {
    match (error.outcome(), consistency, durability, role) {
        (Outcome::NotApplied, Consistency::Linearizable, Durability::Sync, Role::Leader | Role::Follower) => "one",
        (Outcome::Unknown, Consistency::Bounded(_) | Consistency::Stale, Durability::Async, Role::Learner) => "two",
        (_, _, _, Role::Candidate | Role::Quarantined | Role::Unknown) => "three",
        (..) => match error.kind() {
            ErrorKind::Unavailable | ErrorKind::Overloaded | ErrorKind::DiskFull | ErrorKind::Timeout => "again",
            ErrorKind::SessionExpired | ErrorKind::Conflict => "read",
            ErrorKind::Invalid | ErrorKind::WrongCluster | ErrorKind::Corrupt | ErrorKind::Internal => "look",
            _ => "new",
        },
    }
}

/// Statuses made by hand, as the tests of a dashboard do.
fn a_status() -> ClusterStatus {
    let process =
        ProcessUsage { process: 1, started: 2, cpu: Duration::from_secs(1), voluntary_switches: 3, resident_bytes: 4 };
    let report = NodeReport {
        version: "0.1.0".to_owned(),
        ready: true,
        uptime: Duration::from_secs(5),
        log_bytes: 6,
        disk_free_bytes: 7,
        requests_outstanding: 8,
        log_syncs: Some(9),
        log_written_bytes: None,
        process: Some(process),
    };
    let node = NodeStatus { node: NodeId(1), address: "a:1".to_owned(), zone: String::new(), report: Ok(report) };
    let report = ReplicaReport {
        role: Role::Leader,
        applied: 1,
        lag: 0,
        revision: Revision(1),
        verified: true,
        trouble: String::new(),
    };
    let followed = Followed { matched: 1, active: true, snapshot: false };
    let replica = ReplicaStatus { node: NodeId(1), report: Some(report), followed: Some(followed) };
    let shard = ShardStatus {
        shard: ShardId(1),
        owner: Some(NodeId(1)),
        leader: Some(NodeId(1)),
        term: 1,
        commit: 1,
        replicas: vec![replica],
    };
    ClusterStatus { cluster: ClusterId(1), map_version: MapVersion(1), nodes: vec![node], shards: vec![shard] }
}

async fn loads(client: Client) {
    let keys = Keys { prefix: "load/".to_owned(), bytes: 16, count: 10, choice: Choice::Uniform };
    assert!(keys.check().is_ok() && keys.key(1).starts_with("load/"));
    let plan = Plan { put_percent: 50, pace: Pace::Closed, out: 4, keys, value_bytes: 8, count: Some(40), seed: 1 };
    assert_eq!(plan.value().len(), 8);
    let kv = Kv { client: client.clone(), consistency: Consistency::Linearizable, durability: None };
    load::fill(std::slice::from_ref(&kv), &plan).await.unwrap();
    kv.put("load/x", &plan.value()).await.unwrap();
    assert!(kv.get("load/x").await.unwrap());
    let mut load = Load::start(vec![Kv::from(client)], plan).unwrap();
    let began = load.begin();
    load.until_counted().await;
    assert_eq!(load.look(|record| record.failures()), 0);
    let Window { elapsed: _, record, waiting: _ } = load.end(began);
    let Record { puts: Side { latency, found: _ }, gets: _, errors } = &record;
    assert!(latency.len() <= 40 && *errors == BTreeMap::new() && record.operations() <= 40);
    load.stop().await;
    let mut own = Record::default();
    own.add(Kind::Put, Duration::from_micros(LATENCY_MICROS_MAX), Ok(true));
    own.add(Kind::Get, Duration::from_micros(1), Err("late".to_owned()));
    let _other = (Plan::default(), Pace::Open { per_second: 1.0 }, [Choice::Zipf(0.99), Choice::New]);
}

#[tokio::test]
async fn a_program_of_release_0_1_0_runs_on_a_cluster() {
    let cluster = TestCluster::start(1).await.unwrap();
    let address = cluster.addresses(1).unwrap().client;
    let client = Client::connect(format!("kv://{address}")).await.unwrap();
    reads_and_writes(&client).await.unwrap();
    let status = client.status().await.unwrap();
    assert_eq!((status.nodes.len(), status.is_whole()), (1, true));
    loads(client).await;
    let builder: ClientBuilder = Client::builder().url(&format!("kv://{address}")).unwrap();
    let builder = builder.deadline(DEADLINE_DEFAULT).connect_timeout(CONNECT_TIMEOUT_DEFAULT);
    let builder = builder.consistency(Consistency::Bounded(Duration::from_secs(60))).durability(Durability::Sync);
    builder.connect().await.unwrap().get("key").await.unwrap();
    assert!(Client::builder().endpoints([address.to_string()]).connect().await.is_ok());
}

#[tokio::test]
async fn a_program_of_release_0_1_0_runs_in_memory() {
    let kv = MemoryKv::new();
    let client = kv.client();
    reads_and_writes(&client).await.unwrap();
    for (fault, outcome) in [
        (Fault::Refuse(ErrorKind::Overloaded), Outcome::NotApplied),
        (Fault::LoseRequest, Outcome::Unknown),
        (Fault::LoseAnswer, Outcome::Unknown),
    ] {
        kv.fail_next(fault);
        let error = client.put("key", "value").await.unwrap_err();
        assert_eq!(error.outcome(), outcome);
        assert!(!match_all(&error, Consistency::Stale, Durability::Sync, Role::Leader).is_empty());
    }
    let _named = names(client.put("a", "b"), client.delete("a"));
    let token = Token { shard: ShardId(1), term: Term(1), index: LogIndex(1) };
    assert_eq!(token, token.clone());
    assert!(a_status().is_whole());
    assert_eq!((KEY_BYTES_MAX, VALUE_BYTES_MAX, ENDPOINTS_MAX, GET_MANY_AT_ONCE), (4_096, 1_048_576, 100, 1_024));
}
