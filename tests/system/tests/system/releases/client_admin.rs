//! A program that uses all that `kv_client` gained in release 0.1.1 for members, shards, users and TLS: names, signatures,
//! fields, variants, and literals of the structs that are not `non_exhaustive`. That it compiles is the test; most of it runs.
//!
//! It is never changed. What a later release adds belongs into a file of its own.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    ops::RangeInclusive,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use kv_client::{
    Client, ClusterDetail, ClusterStatus, Epoch, Error, ErrorKind, MapVersion, NodeDetail, NodeId, NodeReport, Result,
    Secret, ShardId, TOKEN_VARIABLE, Tls,
    admin::{
        Act, Admin, Changed, Forecast, Gain, Invitation, Layout, Limits, Loss, NewToken, Node, Order, Outlook, Plan,
        Progress, Reason, Removal, RepairHold, Replica, Rights, Shard, Standing, Step, User, UserList, Wait,
    },
};
use kv_server::testing::{Fault, Nemesis, TestCluster};

const WAIT: Duration = Duration::from_secs(120);

fn read_node(node: Node) {
    let _: (NodeId, u32, [usize; 2]) = (node.node, node.weight, [node.replicas, node.leads]);
    let _: [String; 4] = [node.client_address, node.peer_address, node.zone, node.asked_at];
    let _: (std::result::Result<NodeReport, String>, Option<String>) = (node.report, node.commit);
    let _: [Option<bool>; 2] = [node.is_heard, node.is_too_old];
    let _: [Option<u64>; 2] = [node.data_bytes, node.room_bytes];
    let standings = [Standing::Active, Standing::Draining, Standing::Dead, Standing::Leaving, Standing::Filling];
    assert!(standings.contains(&node.standing) && node.standing.takes_replicas() && !node.standing.name().is_empty());
}

fn read_shard(shard: Shard) {
    let _: ([Vec<NodeId>; 2], Option<Step>) = ([shard.nodes(), shard.planned_nodes()], shard.step());
    let _: (ShardId, Option<RangeInclusive<u64>>, Epoch) = (shard.shard, shard.arc, shard.epoch);
    let _: (Option<u64>, Option<NodeId>, Option<ShardId>) = (shard.data_bytes, shard.leader, shard.splits_into);
    let _: Vec<NodeId> = shard.copying;
    let _: Option<[Vec<Replica>; 2]> = shard.plan.map(|Plan { replicas, others, .. }| [replicas, others]);
    let _: Vec<(u64, NodeId)> = shard.replicas.into_iter().map(|Replica { id, node, .. }| (id, node)).collect();
    let _ = shard.reason.map(nodes_of);
}

fn nodes_of(reason: Reason) -> Vec<NodeId> {
    let _: (bool, String) = (reason.is_waiting(), reason.to_string());
    match reason {
        Reason::NotTaken(why) => panic!("{}", why.as_str()),
        Reason::Queued | Reason::NoRoom => Vec::new(),
        Reason::DisksFull { nodes }
        | Reason::NoLeader { silent: nodes }
        | Reason::Silent { nodes }
        | Reason::Joining { nodes }
        | Reason::Removing { nodes }
        | Reason::Leaving { nodes }
        | Reason::Splitting { into: ShardId(_), copying: nodes } => nodes,
        Reason::Creating { node }
        | Reason::Sending { node, percent: None | Some(0_u8..) }
        | Reason::SendingFiles { node, sent_bytes: 0_u64.., bytes: 0_u64.. } => vec![node],
        Reason::HandingOver { from, to } => vec![from, to],
        _ => Vec::new(),
    }
}

fn read_layout(layout: Layout) {
    let _: (Vec<String>, Option<Vec<String>>) = (layout.sentences(), layout.plan());
    assert!(layout.node(NodeId(1)).is_some() && layout.shard(ShardId(1)).is_some());
    let _: (MapVersion, u32, BTreeSet<NodeId>) = (layout.map_version, layout.level, layout.removed);
    assert!(!layout.awaits_acceptance);
    let Outlook { silent, hold, split_bytes, oversized, shards_min, .. } = layout.outlook.unwrap_or_default();
    let _: (BTreeMap<NodeId, u32>, Option<u64>, Vec<ShardId>, u64) = (silent, split_bytes, oversized, shards_min);
    assert!(!matches!(hold, Some(RepairHold::Replacing | RepairHold::ZoneSilent | RepairHold::ManySilent)));
    layout.nodes.into_iter().for_each(read_node);
    layout.shards.into_iter().for_each(read_shard);
}

fn read_progress(progress: &Progress) {
    let _: ([usize; 2], u8, String) = ([progress.done, progress.total], progress.percent(), progress.to_string());
    for step in &progress.steps {
        let _: (Option<ShardId>, &Reason, String) = (step.shard, &step.reason, step.to_string());
    }
}

async fn members(client: &Client) -> Result<()> {
    let detail: ClusterDetail = client.detailed_status().await?;
    let _: (bool, &ClusterStatus) = (detail.is_caught_up(), &detail.status);
    let NodeDetail { commit, caught_up, .. } = detail.nodes[&NodeId(1)].clone();
    let _: (Option<String>, Option<bool>) = (commit, caught_up);
    read_layout(detail.layout);
    let admin: Admin = client.admin();
    let Invitation { through, missed, .. } = admin.invite("localhost").await?;
    let _: (Vec<NodeId>, BTreeMap<NodeId, Error>) = (through, missed);
    let shards = admin.shards().await?.len();
    let wait: Wait<'static> = admin.split(ShardId(1)).deadline(WAIT).wait(WAIT);
    assert!(wait.on_progress(read_progress).await?.is_done());
    assert_eq!((admin.layout().await?.shards.len(), admin.nodes().await?.len()), (shards + 1, 3));
    admin.transfer_leadership(ShardId(2), NodeId(3)).wait(WAIT).await?;
    let removal: Removal = admin.remove([NodeId(3)]).allow_fewer_replicas().deadline(WAIT);
    let forecast: Forecast = removal.forecast().await?;
    assert_eq!((&forecast.removed[..], forecast.losses[0].failures_survived()), (&[NodeId(3)][..], (1, 0)));
    assert!(forecast.weakened().count() > 0 && forecast.replicas > 0 && !forecast.to_string().is_empty());
    for Gain { node, replicas, added, disk_free_bytes, .. } in forecast.gains {
        let _: (NodeId, [usize; 2], Option<u64>) = (node, [replicas, added], disk_free_bytes);
    }
    for Loss { shard, replicas, left, .. } in forecast.losses {
        let _: (ShardId, usize, Vec<NodeId>) = (shard, replicas, left);
    }
    // An order does nothing until it is awaited.
    let _: (Wait<'static>, _) = (removal.clone().wait(WAIT), removal.into_future());
    let _: [Order; 5] = [
        admin.accept_plan(),
        admin.drain(NodeId(2)),
        admin.cancel_drain(NodeId(2)),
        admin.move_replica(ShardId(1), NodeId(2), NodeId(3)),
        admin.set_replicas(ShardId(1), [NodeId(1)]),
    ];
    admin.accept_plan().await
}

/// Returns the token of the user `app`.
async fn users(admin: &Admin) -> Result<Secret> {
    admin.enable_authentication("admin", &[]).await?;
    let rights = Rights::default().read("in/").write("out/");
    let NewToken { token: _, changed: Changed { unconfirmed, is_enabled, .. }, .. } =
        admin.add_user("app", Rights::default().read_all().write_all().monitor().admin()).await?;
    let _: Vec<NodeId> = unconfirmed;
    assert!(is_enabled && admin.set_rights("app", rights.clone()).await?.is_enabled);
    let limits = Limits { operations: Some(1_000_u32), bytes: Some(1_000_000_u32), connections: Some(100_u32) };
    admin.limit_user("app", limits).await?;
    let token = admin.rotate_token("app", WAIT).await?.token;
    let UserList { is_enabled: true, users, unconfirmed: _, .. } = admin.users().await? else { panic!("it is off") };
    let user: User = users.into_iter().find(|user| user.name == "app").unwrap();
    assert_eq!((&user.rights, user.limits), (&rights, limits));
    let _: (Option<SystemTime>, String) = (user.old_token_until, user.rights.to_string());
    let Rights { read, write, read_all, write_all, monitor, admin: is_admin, .. } = user.rights;
    assert_eq!([read, write], [vec![Bytes::from("in/")], vec![Bytes::from("out/")]]);
    assert_eq!([read_all, write_all, monitor, is_admin], [false; 4]);
    let Act { number, time, node, user, address, what, .. } = admin.acts().await?.remove(0);
    let _: (u64, SystemTime, NodeId, [String; 3]) = (number, time, node, [user, address, what]);
    Ok(token)
}

#[tokio::test]
#[ignore = "slow"]
async fn a_program_of_release_0_1_1_administers_a_cluster() {
    let mut cluster = TestCluster::start_encrypted_with(3, None, |config| config.shards = 2).await.unwrap();
    let file = |name: &str| cluster.certificates().unwrap().join(name);
    let pem = |name: &str| fs::read(file(name)).unwrap();
    let endpoints = [cluster.addresses(1).unwrap().client.to_string()];
    let connect = |tls: Tls, token: &str| {
        Client::builder().endpoints(endpoints.clone()).tls(tls).token(token).deadline(WAIT).connect()
    };
    let files = Tls::new(file("ca.pem")).certificate(file("user-admin.pem"), file("user-admin.key"));
    let token = users(&connect(files, "").await.unwrap().admin()).await.unwrap();
    let app = connect(Tls::from_pem(pem("ca.pem")), token.reveal()).await.unwrap();
    app.put("out/1", "allowed").await.unwrap();
    assert_eq!(app.put("in/1", "not allowed").await.unwrap_err().kind(), ErrorKind::Denied);
    let in_memory = Tls::from_pem(pem("ca.pem")).certificate_pem(pem("user-admin.pem"), pem("user-admin.key"));
    let client = connect(in_memory, "").await.unwrap();
    let _: Changed = client.admin().revoke_user("app").await.unwrap();
    members(&client).await.unwrap();
    assert_eq!(TOKEN_VARIABLE, "KV_TOKEN");
    let made: Vec<Fault> = cluster.torment(&Nemesis::ALL, 1, 0, WAIT).await.unwrap();
    assert!(made.is_empty());
}
