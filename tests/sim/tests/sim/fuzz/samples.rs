//! Valid commands, shard maps and records, whose encodings seed the fuzz targets in [`super::codecs`].

use bytes::Bytes;
use kv_core::command::{Increment, counter::Bounds};
use kv_core::{
    bootstrap::{BootstrapRecord, Member},
    command::RangeRequirement,
    command::{Action, ClusterCommand, Command, Condition, JoiningNode, Mutation, SessionStamp, Transaction, Write},
    level::Level,
    range::KeyRange,
    shard_map::{Arc, DroppedChild, Members, NodeDescription, Plan, ReplicaPlace, ShardMap, Split, Standing},
    types::{
        Durability, Epoch, Incarnation, Key, LogIndex, LogTime, MapVersion, NodeId, Position, ReplicaId, Revision,
        Sequence, SessionId, ShardId, Ttl, UserId, Value,
    },
    users::{AuditEvent, Credential, Rights, TokenHash, User, UserChange, UserStoreCommand, Users},
};

pub(super) fn record(members: u64, shards: u32) -> BootstrapRecord {
    let member = |id| Member {
        node: NodeId(id),
        incarnation: Incarnation(u128::from(id) * 7),
        peer_address: format!("node-{id}:7201"),
        zone: "z".to_owned(),
        weight: 1,
    };
    BootstrapRecord {
        placement: Default::default(),
        level: Default::default(),
        members: (1..=members).map(member).collect(),
        shards,
        replication: 3,
        durability: Durability::Sync,
    }
}

pub(super) fn description(node: u64) -> NodeDescription {
    let mut description = record(node, 1).layout().nodes.pop().unwrap();
    description.client_address = "client:7101".to_owned();
    description
}

pub(super) fn commands() -> Vec<Command> {
    let stamp =
        SessionStamp { session: SessionId(1), sequence: Sequence(300), floor: Sequence(2), user: UserId::NOBODY };
    let write = |action, condition, session| {
        Command::Write(Write { key: Key::new("key").unwrap(), action, condition, return_previous: true, session })
    };
    vec![
        Command::OpenSession(UserId::NOBODY),
        write(Action::Put(Value::new("value").unwrap()), Condition::Always, Some(stamp)),
        write(Action::Delete, Condition::RevisionIs(Revision(1_000)), None),
        write(Action::Put(Value::new("").unwrap()), Condition::Absent, None),
        Command::DescribeNode(description(3)),
    ]
}

/// Returns sample commands that require at least cluster feature level 2: membership changes, splits, recoveries, and
/// the data commands that level 1 doesn't support.
pub(super) fn cluster_commands() -> Vec<Command> {
    let place = |replica, node| ReplicaPlace { replica: ReplicaId(replica), node: NodeId(node) };
    let newcomer = JoiningNode {
        incarnation: Incarnation(9),
        peer_address: "new:7201".to_owned(),
        client_address: "new:7101".to_owned(),
        zone: "z".to_owned(),
        weight: 2,
        host: None,
    };

    let node = NodeId(4);
    let shard = ShardId(1);
    let cluster = [
        ClusterCommand::RaiseLevel { level: Level::MEMBERS, map: record(2, 1).layout() },
        ClusterCommand::Join(newcomer),
        ClusterCommand::SetMemberState { node, member_state: Standing::Draining },
        ClusterCommand::MarkFilled { node },
        ClusterCommand::MarkAlive { node },
        ClusterCommand::RecordUnreachableMinute { silent: vec![node] },
        ClusterCommand::Plan { shard, epoch: Epoch(2), nodes: vec![node, NodeId(1)] },
        ClusterCommand::ReportReplicas {
            shard,
            index: LogIndex(9),
            plan: MapVersion(7),
            voters: vec![place(1, 1)],
            others: vec![place(9, 4)],
        },
        ClusterCommand::ReplicasDeleted { node, replicas: vec![ReplicaId(9)] },
        ClusterCommand::Recover(record(2, 1).layout()),
        ClusterCommand::Split { shard, epoch: Epoch(2) },
        ClusterCommand::SplitReady { shard, node },
        ClusterCommand::Divide { shard, child: ShardId(9) },
        ClusterCommand::Settle { shard, child: ShardId(9) },
    ];
    let cluster = cluster.into_iter().map(|command| Command::Cluster(Box::new(command)));

    let splits = [
        Command::Split(Box::new(split())),
        Command::Settle(ShardId(9)),
        Command::Drop(Box::new(DROPPED)),
        Command::Discard(vec![Bytes::from_static(b"kkey"), Bytes::from_static(b"kother")]),
        Command::Swept(LogIndex(7)),
    ];

    let levels = [
        Command::RaiseLevel(Level::MEMBERS),
        Command::Recover { level: Level::MEMBERS, last: Position(9), bump: None },
        Command::BeginGeneration(kv_core::types::Generation(7)),
        Command::TrimSessions(9),
        Command::TrimDeletions { horizon: Revision(9), is_off: false },
        Command::Note(Box::default()),
        Command::Restore(1, Box::default()),
        Command::Recover {
            level: Level::RECOVERY_LEAPS,
            last: Position(9),
            bump: Some(kv_core::leap::Leap::new(0, 7)),
        },
    ];

    levels.into_iter().chain(splits).chain(cluster).chain(data_commands()).collect()
}

/// Returns sample commands that set a shard's preferred leader. They need a separate batch, because they raise the
/// format version of any batch that contains them.
pub(super) fn leader_commands() -> Vec<Command> {
    let choices = [
        ClusterCommand::SetPreferredLeader { shard: ShardId(1), epoch: Epoch(2), nodes: vec![NodeId(4), NodeId(1)] },
        ClusterCommand::SetPreferredLeader { shard: ShardId(0), epoch: Epoch(0), nodes: Vec::new() },
        ClusterCommand::SetPreferredLeader {
            shard: ShardId(u64::MAX),
            epoch: Epoch(u64::MAX),
            nodes: vec![NodeId(u64::MAX); 9],
        },
    ];
    choices.into_iter().map(|command| Command::Cluster(Box::new(command))).collect()
}

/// Returns sample commands that use TTLs, counters and transactions.
fn data_commands() -> Vec<Command> {
    let key = || Key::new("key").unwrap();
    let ttl = Ttl::from_millis(1_500).unwrap();
    let stamp = SessionStamp { session: SessionId(3), sequence: Sequence(9), floor: Sequence(8), user: UserId(5) };
    let transaction = Transaction {
        requirements: vec![(key(), Revision(7))],
        ranges: vec![RangeRequirement::new(KeyRange::prefix(b"{tag}"), [Revision(7)].into_iter().collect()).unwrap()],
        reads: vec![key()],
        mutations: vec![
            Mutation { key: key(), put: None },
            Mutation { key: key(), put: Some((Value::default(), Some(ttl).into())) },
            Mutation { key: key(), put: Some((Value::default(), kv_core::command::Lifetime::Kept)) },
        ],
        session: Some(stamp),
        ..Transaction::default()
    };

    let bounds = Bounds::new(Some(0), Some(9)).unwrap();
    let sale = |ttl| {
        let increments = [Bounds::NONE, bounds].map(|bounds| Increment { key: key(), by: -1, bounds, ttl }).into();
        Command::Transact(Box::new(Transaction { increments, ..Transaction::default() }))
    };

    let actions = [
        Action::PutWithTtl(Value::default(), ttl),
        Action::Renew(ttl),
        Action::Increment(-2, None, Bounds::NONE),
        Action::Increment(-2, Some(ttl), bounds),
        Action::PutKeepingTtl(Value::default()),
        Action::Persist,
    ];
    let writes = actions.map(|action| Write {
        key: key(),
        action,
        condition: Condition::Always,
        return_previous: false,
        session: None,
    });

    let others = [
        Command::Time(LogTime(9)),
        Command::Expire(vec![(LogTime(8), key())]),
        Command::Transact(transaction.into()),
        sale(None),
        sale(Some(ttl)),
    ];
    writes.into_iter().map(Command::Write).chain(others).collect()
}

const TOKEN: TokenHash = TokenHash([7; 32]);

fn user_changes() -> [UserChange; 5] {
    let name = || "app".to_owned();
    let user = User::new(UserId(5), "app", Rights::all(), TOKEN);
    [
        UserChange::Add(user.clone()),
        UserChange::Enable(user, vec![name()]),
        UserChange::SetPermissions(name(), Rights::all()),
        UserChange::Limit(name(), [Some(1), None, Some(3)]),
        UserChange::Rotate(name(), TOKEN, 9),
    ]
}

pub(super) fn users() -> Users {
    user_changes().iter().fold(Users::default(), |users, change| users.after(change, 1).unwrap())
}

pub(super) fn user_commands() -> Vec<Command> {
    let credential = || Credential::Certificate("app".to_owned());
    let records =
        user_changes().map(|change| UserStoreCommand::Record(credential(), AuditEvent::default(), Some(change)));
    let all = records
        .into_iter()
        .chain([UserStoreCommand::Restore(users().into()), UserStoreCommand::Read(Credential::Token(TOKEN), 1)])
        .chain([UserStoreCommand::DeleteOldTokens(vec![TOKEN])]);
    all.map(|command| Command::Cluster(ClusterCommand::UserStore(command.into()).into()))
        .chain([Command::OpenSession(UserId(5))])
        .collect()
}

pub(super) const DROPPED: DroppedChild = DroppedChild {
    shard: ShardId(9),
    arc: Arc { first: Position(7), last: Position(9) },
    sum: 5,
    records: 6,
    bytes: 301,
    data_bytes: 300,
};

pub(super) fn split() -> Split {
    let replicas = vec![ReplicaPlace { replica: ReplicaId(91), node: NodeId(3) }];
    Split { child: ShardId(9), cut: Position(1 << 63), epoch: Epoch(3), replicas, ready: vec![NodeId(3)] }
}

/// Returns a sample shard map with membership changes, a replica move and a split in progress.
pub(super) fn changed_map() -> ShardMap {
    let mut map = record(5, 2).layout();
    map.version = MapVersion(12);
    let place = ReplicaPlace { replica: ReplicaId(90), node: NodeId(5) };
    let plan = Plan { number: MapVersion(11), replicas: vec![place], others: map.shards[1].replicas.clone() };
    map.members = Members {
        level: Level::MEMBERS,
        standings: [(NodeId(2), Standing::Leaving), (NodeId(5), Standing::Filling)].into(),
        plans: [(ShardId(1), plan)].into(),
        removed: [(ReplicaId(80), NodeId(2))].into(),
        splits: [(ShardId(2), split())].into(),
        awaits_acceptance: true,
        hosts: kv_core::shard_map::Hosts([(NodeId(5), NodeId(1))].into()),
    };
    map
}
