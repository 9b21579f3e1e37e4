//! The commands available in golden scripts.
//!
//! Nodes are referred to by number. Requests are named `c1`, `c2`, ... in the order they are issued.
//!
//! | command | effect |
//! |---|---|
//! | `cluster 3 [shards=1] [level=7] [setting=value ...]` | starts 3 nodes; node 1 is the preferred leader of shard 1 |
//! | `put 1 a=1 [options]`, `del 1 a [options]` | sends a write to node 1; `a=x*900` is a value of 900 characters |
//! | write options | `async`, `prev`, `if=absent`, `if=3` (a revision), `session=1/2/1` (the number of the session in the script, sequence number, floor) |
//! | `get 1 a [bounded=100] [stale]` | sends a read, linearizable by default; the maximum age is in ms |
//! | read and write options | `epoch=2`, `within=100` (timeout in ms; 5 s by default) |
//! | `prepare 1 a owner=2`, `prepare 1 a=1 owner=2` | sends the `Prepare` step of transaction 2, which reads or writes `a` |
//! | `finish 1 a revision=3 [commit]` | sends a `Finish` step that aborts or commits the lock with that revision |
//! | `open 1` | opens a session |
//! | `wait 1 4@2` | checks whether the async write at index 4, term 2 is durable |
//! | `snapshot 1` | requests a snapshot of all keys from node 1, which must lead the meta shard |
//! | `get 1 a in=3`, `close 1 3` | reads from the snapshot opened by request `c3`; closes that snapshot |
//! | `restore 1` | requests that node 1 close shard 1 for a restore |
//! | `raise` | connects all nodes, which raises a lower level to that of this build |
//! | `join 1` | starts a new node, which joins through node 1 |
//! | `plan 1 2,4,5 [shard=1]` | requests that node 1, which must lead the meta shard, place shard 1 on nodes 2, 4 and 5 |
//! | `stand 1 4 draining` | requests that node 1 change the member state of node 4 |
//! | `transfer 1 2` | requests a leadership transfer from node 1 to node 2 |
//! | `fill 1 20 900 [session=1]` | performs 20 sequential writes of 900 bytes, untraced |
//! | `crowd 1 65536` | opens 65,536 sessions, untraced |
//! | `urge 1 3` | sends `TimeoutNow` from node 1 to node 3, as in a leadership transfer, so that node 3 campaigns immediately |
//! | `tick 20 [1,2]` | delivers 20 ticks to all nodes, or to the listed nodes |
//! | `stall 1 500` | advances node 1's clock by 500 ms without a tick |
//! | `cut 1->2`, `cut 1-2`, `cut 1`; `heal ...` | cuts links, so that they drop messages; heals the given links, or all links without an argument |
//! | `hold 1->2`, `release 1->2`, `lose 1->2` | queues the link's messages; delivers them; drops them but keeps queueing |
//! | `hold disk 1`, `release disk 1`, `sync 1` | suspends WAL writes; resumes them; syncs one block |
//! | `hold files 1`, `release files 1`, `work 1 3` | suspends the checkpoint worker; resumes it; runs 3 of its steps |
//! | `crash 1`, `restart 1` | simulates a power failure; starts the node from its synced data |
//! | `image 1`, `rollback 1` | copies the disk; crashes the node and replaces its disk with that copy |
//! | `free 1 1000` | reports 1,000 bytes of free disk space to node 1 |
//! | `leave 1` | notifies node 1 that it is about to be stopped |
//! | `losetree 1`, `lietree 1` | deletes the key index; silently corrupts or removes one persisted file index |
//! | `differ 1` | alters the in-memory state without a log entry |
//! | `spoil 1 delta` | flips a bit in the last file whose path contains `delta` |
//! | `files 1`, `status` | lists the files of node 1's replica of shard 1; prints the status of all replicas |
//! | `heartbeats` | includes heartbeats in the trace from this point on |
//! | `quiet ...` | runs the rest of the line untraced |
//! | `expect ...` | see [`super::expect`] |
//! | `founders 3`, ... | see [`super::bootstrap`] |

use bytes::Bytes;
use kv_core::{
    backup::{BackupNotes, BackupRequest, NotesUpdate, Restore},
    command::{
        Action, ClusterCommand, Condition, Lifetime, Mutation, SessionStamp, Transaction, Write,
        two_phase::{LockId, OnConflict, Prepare, Resolution, Step, TransactionId},
    },
    io::{Answer, Consistency, Input, Operation, SnapshotRequest},
    level::Level,
    message::{Heartbeat, PeerMessage, RaftMessage, RaftMessageKind},
    range::KeyRange,
    ring,
    settings::Settings,
    shard_map::Standing,
    snapshot::{SnapshotAnswer, SnapshotId},
    types::{
        Durability, Epoch, Key, LogIndex, META_SHARD, NodeId, RequestId, Revision, Sequence, SessionId, ShardId, Term,
        Token, UserId, Value,
    },
};

use super::{
    bootstrap::BootstrapCluster,
    cluster::{Cluster, SHARD, UNNUMBERED},
};

/// Default request timeout, in milliseconds.
const DEADLINE_MILLIS: u64 = 5_000;

/// Number of sessions that [`open_sessions`] opens per event loop turn.
const SESSIONS_PER_TURN: u64 = 1_024;

/// The interpreter state of a running golden script.
#[derive(Default)]
pub struct Script {
    cluster: Option<Cluster>,
    bootstrap: Option<BootstrapCluster>,
    has_expected: bool,
}

impl Script {
    /// Returns whether the script has run at least one `expect` line.
    #[must_use]
    pub fn has_expected(&self) -> bool {
        self.has_expected
    }

    /// Runs one script line, and appends its trace to `output`, the trace of the current block.
    ///
    /// # Errors
    /// Fails if the line is invalid, or if an `expect` assertion fails.
    pub fn line(&mut self, line: &str, output: &mut Vec<String>) -> Result<(), String> {
        let (is_quiet, line) = match line.strip_prefix("quiet ") {
            Some(line) => (true, line),
            None => (false, line),
        };

        if let Some(rest) = line.strip_prefix("expect ") {
            self.has_expected = true;
            return match (&self.cluster, &self.bootstrap) {
                (Some(cluster), _) => super::expect::check(cluster, rest, output),
                (None, Some(founders)) => founders.expect(rest, output),
                (None, None) => Err("there is no cluster yet".to_owned()),
            };
        }

        for command in line.split(';') {
            let words: Vec<&str> = command.split_whitespace().collect();
            match (words.first(), &mut self.bootstrap) {
                (Some(&"founders"), _) => self.bootstrap = Some(BootstrapCluster::new(number(&words, 1)?)),
                (_, Some(founders)) => founders.command(&words)?,
                (Some(&"cluster"), _) => self.begin(&words)?,
                _ => run_command(self.cluster()?, &words)?,
            }
        }

        let told = match (&mut self.cluster, &mut self.bootstrap) {
            (_, Some(founders)) => founders.settle(),
            (Some(cluster), _) => {
                cluster.settle();
                std::mem::take(&mut cluster.trace)
            }
            (None, None) => Vec::new(),
        };
        if !is_quiet {
            output.extend(told);
        }
        Ok(())
    }

    fn cluster(&mut self) -> Result<&mut Cluster, String> {
        self.cluster.as_mut().ok_or_else(|| "there is no cluster yet".to_owned())
    }

    fn begin(&mut self, words: &[&str]) -> Result<(), String> {
        // The golden traces depend on early checkpoints. Automatic splits on join are disabled, so that a trace only
        // shows what its script requests.
        let mut settings = Settings { checkpoint_percent: 50, shards_per_node: 0, ..Settings::default() };
        let mut shards = 1;
        let mut level = Level::NEWEST;
        for word in &words[2..] {
            let (name, value) = word.split_once('=').ok_or_else(|| format!("{word}: a setting is name=value"))?;
            let value: u64 = value.parse().map_err(|_| format!("{word}: not a number"))?;
            if name == "shards" {
                shards = u32::try_from(value).map_err(|error| error.to_string())?;
            } else if name == "level" {
                level = Level(u32::try_from(value).map_err(|error| error.to_string())?);
            } else {
                set(&mut settings, name, value)?;
            }
        }
        let mut cluster = Cluster::new(number(words, 1)?, shards, level, &settings);
        for node in cluster.nodes() {
            cluster.start(node)?;
        }
        self.cluster = Some(cluster);
        Ok(())
    }
}

fn set(settings: &mut Settings, name: &str, value: u64) -> Result<(), String> {
    let bytes = usize::try_from(value).map_err(|error| error.to_string())?;
    match name {
        "active_bytes" => settings.active_bytes_max = bytes,
        "kept_bytes" => settings.kept_bytes_max = bytes,
        "tables_bytes" => settings.tables_bytes_max = bytes,
        "uncommitted_bytes" => settings.uncommitted_bytes_max = bytes,
        "async_commands" => settings.async_commands_max = bytes,
        "async_bytes" => settings.async_bytes_max = bytes,
        "waiting" => settings.waiting_requests_max = bytes,
        "checkpoint_ticks" => settings.checkpoint_ticks = value,
        "hand_over_ticks" => settings.hand_over_ticks = value,
        "stream_ticks" => settings.stream_ticks_max = value,
        _ => return Err(format!("there is no setting {name}")),
    }
    Ok(())
}

/// Runs one script command, already split into words, against the cluster.
///
/// # Errors
/// Fails if the command is invalid.
pub fn run_command(cluster: &mut Cluster, words: &[&str]) -> Result<(), String> {
    let Some(command) = words.first() else { return Ok(()) };
    match *command {
        "put" | "del" | "get" | "open" | "wait" | "transfer" | "snapshot" | "close" | "restore" | "prepare"
        | "finish" => request(cluster, words),
        "fill" => fill(cluster, words),
        "raise" | "join" | "plan" | "stand" => change_members(cluster, words),
        "crowd" => open_sessions(cluster, words),
        "urge" => send_timeout_now(cluster, words),
        "tick" | "stall" | "crash" | "restart" | "image" | "rollback" | "free" | "leave" => run_event(cluster, words),
        "cut" | "heal" | "hold" | "release" | "lose" | "sync" | "work" => hold(cluster, words),
        "losetree" | "lietree" | "spoil" | "differ" => corrupt(cluster, words),
        "files" | "status" | "heartbeats" => report(cluster, words),
        other => Err(format!("there is no command {other}")),
    }
}

fn request(cluster: &mut Cluster, words: &[&str]) -> Result<(), String> {
    let node = node(words, 1)?;
    if cluster.status(node).is_none() {
        return Err(format!("node {node} is down"));
    }

    let what = words.get(2).copied().unwrap_or_default();
    let options = words.get(3..).unwrap_or_default();
    let option = |name: &str| options.iter().find_map(|option| option.strip_prefix(name)?.strip_prefix('='));
    let parse = |name: &str| option(name).map(|value| value.parse::<u64>().map_err(|_| format!("{name}={value}")));

    let operation = match words[0] {
        "put" | "del" => write(words[0], what, options)?,
        "get" => {
            let consistency = match parse("bounded").transpose()? {
                Some(millis) => Consistency::Bounded { age_micros_max: millis * 1_000 },
                None if options.contains(&"stale") => Consistency::Stale,
                None => Consistency::Linearizable,
            };
            match option("in") {
                Some(opening) => {
                    Operation::Snapshot(Box::new(SnapshotRequest::Get(snapshot(cluster, opening)?, key(what)?)))
                }
                None => Operation::Get { key: key(what)?, consistency },
            }
        }
        "snapshot" => Operation::Snapshot(Box::new(SnapshotRequest::Open(KeyRange::default(), UserId::NOBODY))),
        "close" => Operation::Snapshot(Box::new(SnapshotRequest::Close(snapshot(cluster, what)?, UserId::NOBODY))),
        "restore" => {
            let restore = Restore { number: 1, backup: 1, progress: Restore::CHECKING };
            let note =
                NotesUpdate { notes: BackupNotes { restore, ..BackupNotes::default() }, ..NotesUpdate::default() };
            Operation::Backup(Box::new(BackupRequest::Note(note)))
        }
        "prepare" => {
            let owner = parse("owner").ok_or("it is prepare N key[=value] owner=N [wait]")??;
            prepare(what, owner, if options.contains(&"wait") { OnConflict::Wait } else { OnConflict::Refuse })?
        }
        "finish" => {
            let revision = Revision(parse("revision").ok_or("it is finish N key revision=N")??);
            let lock = LockId { position: ring::position(what.as_bytes()), revision };
            Operation::Step(Box::new(Step::Finish(vec![(lock, Resolution::of(options.contains(&"commit")))])))
        }
        "open" => Operation::OpenSession(UserId::NOBODY, None),
        "wait" => Operation::WaitDurable { token: token(what)? },
        _ => Operation::TransferLeader { to: NodeId(number(words, 2)?) },
    };

    let usual_shard = if words[0] == "snapshot" { META_SHARD } else { SHARD };
    let shard = parse("shard").transpose()?.map_or(usual_shard, ShardId);
    let millis = parse("within").transpose()?.unwrap_or(DEADLINE_MILLIS);
    cluster.submit(node, shard, parse("epoch").transpose()?.map(Epoch), millis, operation);
    Ok(())
}

/// Builds the `Prepare` step of the transaction with the sequence number `owner`. `what` is `key` for a read, or
/// `key=value` for a put.
fn prepare(what: &str, owner: u64, on_conflict: OnConflict) -> Result<Operation, String> {
    let mut part = Transaction::default();
    match what.split_once('=') {
        Some((name, value)) => {
            part.mutations.push(Mutation { key: key(name)?, put: Some((value_of(value)?, Lifetime::Forever)) })
        }
        None => part.reads.push(key(what)?),
    }
    let stamp =
        SessionStamp { session: SessionId(1), sequence: Sequence(owner), floor: Sequence(0), user: UserId::NOBODY };
    let owner = TransactionId::of(&part, stamp);
    let prepare = Prepare { owner, part, read_bytes_max: 1_024, on_conflict };
    Ok(Operation::Step(Box::new(Step::Prepare(prepare))))
}

/// Returns the id of the snapshot that an earlier request in the script opened. `opening` is that request's number,
/// such as `3` for `c3`.
fn snapshot(cluster: &Cluster, opening: &str) -> Result<SnapshotId, String> {
    if let Some(Some(Ok(Answer::Snapshot(answer)))) = cluster.answers.get(&RequestId(parsed(opening)?))
        && let SnapshotAnswer::Table(table) = &**answer
    {
        return Ok(table.id);
    }
    Err(format!("c{opening} has opened no snapshot"))
}

fn change_members(cluster: &mut Cluster, words: &[&str]) -> Result<(), String> {
    let command = match words {
        ["raise"] => {
            cluster.connect_all();
            return Ok(());
        }
        ["join", _] => return cluster.join(node(words, 1)?).map(drop),
        ["plan", _, nodes, options @ ..] => {
            let shard = options.iter().find_map(|option| option.strip_prefix("shard=")).map_or(Ok(SHARD.0), parsed)?;
            let shard = ShardId(shard);
            let row = cluster
                .host(node(words, 1)?)
                .process
                .as_ref()
                .and_then(|process| process.node.map().shards.iter().find(|row| row.shard == shard).cloned());
            let nodes = nodes.split(',').map(|id| parsed(id).map(NodeId)).collect::<Result<_, _>>()?;
            ClusterCommand::Plan { shard, epoch: row.ok_or("there is no such shard")?.epoch, nodes }
        }
        ["stand", _, _, member_state] => {
            let member_state =
                Standing::ALL.into_iter().find(|known| format!("{known:?}").to_lowercase() == *member_state);
            ClusterCommand::SetMemberState {
                node: node(words, 2)?,
                member_state: member_state.ok_or("no such standing")?,
            }
        }
        _ => return Err("what?".to_owned()),
    };

    let operation = Operation::ChangeCluster(Box::new(command));
    cluster.submit(node(words, 1)?, META_SHARD, None, DEADLINE_MILLIS, operation);
    Ok(())
}

fn write(command: &str, what: &str, options: &[&str]) -> Result<Operation, String> {
    let (name, action) = match what.split_once('=') {
        Some((name, value)) if command == "put" => (name, Action::Put(value_of(value)?)),
        None if command == "del" => (what, Action::Delete),
        _ => return Err(format!("{command} {what}: it is put N key=value, or del N key")),
    };

    let mut write =
        Write { key: key(name)?, action, condition: Condition::Always, return_previous: false, session: None };
    let mut durability = Durability::Sync;
    for option in options {
        match option.split_once('=').unwrap_or((option, "")) {
            ("async", _) => durability = Durability::Async,
            ("prev", _) => write.return_previous = true,
            ("if", "absent") => write.condition = Condition::Absent,
            ("if", revision) => write.condition = Condition::RevisionIs(Revision(parsed(revision)?)),
            ("session", stamp) => {
                let numbers = stamp.split('/').map(parsed).collect::<Result<Vec<_>, _>>()?;
                let [session, sequence, floor] = numbers[..] else { return Err(format!("{option}: session/no/floor")) };
                let session = SessionId(session);
                let sequence = Sequence(sequence);
                let floor = Sequence(floor);
                write.session = Some(SessionStamp { session, sequence, floor, user: UserId::NOBODY });
            }
            ("epoch" | "within" | "shard", _) => {}
            _ => return Err(format!("there is no option {option}")),
        }
    }

    Ok(Operation::Write { write, durability: Some(durability) })
}

fn fill(cluster: &mut Cluster, words: &[&str]) -> Result<(), String> {
    let at = node(words, 1)?;
    let count = number(words, 2)?;
    let bytes = number(words, 3)?;

    let told = cluster.trace.len();
    cluster.number_from(Some(UNNUMBERED));
    for round in 0..count {
        let stamp = words.get(4).map(|session| format!("{session}/{}/1", round + 1));
        let options: Vec<&str> = stamp.iter().map(String::as_str).collect();
        let write = write("put", &format!("f{}=x*{bytes}", round % 5), &options)?;
        let id = cluster.submit(at, SHARD, None, DEADLINE_MILLIS, write);
        cluster.settle();
        match cluster.answers.remove(&id).flatten() {
            Some(Ok(Answer::Written { .. })) => {}
            other => return Err(format!("write {round} was answered with {other:?}\n{}", cluster.trace.join("\n"))),
        }

        // Advance time, so that clock-driven work such as proposing a checkpoint mark happens between the writes.
        let nodes = cluster.nodes();
        cluster.tick(&nodes);
    }

    cluster.number_from(None);
    cluster.trace.truncate(told);
    Ok(())
}

fn open_sessions(cluster: &mut Cluster, words: &[&str]) -> Result<(), String> {
    let at = node(words, 1)?;
    let count = number(words, 2)?;
    let told = cluster.trace.len();
    cluster.number_from(Some(UNNUMBERED));
    for opened in 1..=count {
        cluster.submit(at, SHARD, None, DEADLINE_MILLIS, Operation::OpenSession(UserId::NOBODY, None));
        if opened == count || opened.is_multiple_of(SESSIONS_PER_TURN) {
            cluster.settle();
        }
    }
    let opened = cluster.answers.split_off(&RequestId(UNNUMBERED)).into_values();
    let refused = opened.filter(|answer| !matches!(answer, Some(Ok(Answer::SessionOpened(_))))).count();
    cluster.number_from(None);
    cluster.trace.truncate(told);
    if refused == 0 { Ok(()) } else { Err(format!("{refused} sessions were refused")) }
}

fn send_timeout_now(cluster: &mut Cluster, words: &[&str]) -> Result<(), String> {
    let (from, to) = (node(words, 1)?, node(words, 2)?);
    let replica =
        |node: NodeId| cluster.formatter.replicas.iter().find(|(_, at)| **at == node).map(|(replica, _)| *replica);
    let (own, other) = (replica(from).ok_or("no replica")?, replica(to).ok_or("no replica")?);
    let term = cluster.status(from).ok_or("it is down")?.term;
    let plain = Heartbeat { is_response: false, to: other, from: own, term, commit: LogIndex(0) };
    let message = RaftMessage { kind: RaftMessageKind::TimeoutNow, ..plain.into() };
    let message = PeerMessage::Raft { shard: SHARD, message };
    cluster.trace.extend(cluster.formatter.message(from, to, &message));
    cluster.host(to).push_input(Input::Peer { from, message });
    Ok(())
}

fn run_event(cluster: &mut Cluster, words: &[&str]) -> Result<(), String> {
    if words[0] == "tick" {
        let nodes = match words.get(2) {
            Some(list) => list.split(',').map(|id| parsed(id).map(NodeId)).collect::<Result<Vec<_>, _>>()?,
            None => cluster.nodes(),
        };
        for _ in 0..number(words, 1)? {
            cluster.tick(&nodes);
        }
        return Ok(());
    }

    let node = node(words, 1)?;
    match words[0] {
        "stall" => cluster.host(node).wait(number(words, 2)? * 1_000),
        "crash" => cluster.crash(node),
        // Ignore the error: a failed start shows up in the trace and in the node's status.
        "restart" => drop(cluster.start(node)),
        "image" => cluster.host(node).image = Some(cluster.host(node).disk.fork()),
        "rollback" => {
            cluster.host(node).disk = cluster.host(node).image.take().ok_or("the node has no image")?;
            cluster.crash(node);
        }
        "free" => cluster.host(node).push_input(Input::DiskFree { bytes: number(words, 2)? }),
        _ => cluster.host(node).push_input(Input::PrepareToStop),
    }
    Ok(())
}

fn hold(cluster: &mut Cluster, words: &[&str]) -> Result<(), String> {
    match words {
        ["sync", _] => sync_one(cluster, node(words, 1)?),
        ["work", ..] => {
            for _ in 0..number(words, 2)? {
                cluster.step(node(words, 1)?);
            }
        }

        ["hold", "disk", _] => drop(cluster.held_disks.insert(node(words, 2)?)),
        ["release", "disk", _] => drop(cluster.held_disks.remove(&node(words, 2)?)),
        ["hold", "files", _] => drop(cluster.held_files.insert(node(words, 2)?)),
        ["release", "files", _] => drop(cluster.held_files.remove(&node(words, 2)?)),

        ["heal"] => cluster.cut.clear(),
        [command, link] => {
            for link in links(&cluster.nodes(), link)? {
                match *command {
                    "cut" => drop(cluster.cut.insert(link)),
                    "heal" => drop(cluster.cut.remove(&link)),
                    "hold" => drop(cluster.held.insert(link)),
                    "release" => drop(cluster.held.remove(&link)),
                    _ => {
                        let count = cluster.drop_held_messages(link);
                        cluster.trace.push(format!("{count} messages from n{} to n{} are lost", link.0, link.1));
                    }
                }
            }
        }
        _ => return Err("what?".to_owned()),
    }
    Ok(())
}

/// Syncs the node's WAL blocks up to and including the next block that contains a record of shard 1.
fn sync_one(cluster: &mut Cluster, node: NodeId) {
    let told = cluster.trace.len();
    while cluster.sync(node) && cluster.trace.len() == told {
        cluster.settle();
    }
}

/// Parses a link specification into directed links: `1->2` is one direction, `1-2` is both directions, and `1` is all
/// links to and from node 1.
fn links(nodes: &[NodeId], text: &str) -> Result<Vec<(NodeId, NodeId)>, String> {
    let id = |text: &str| parsed(text).map(NodeId);
    if let Some((from, to)) = text.split_once("->") {
        return Ok(vec![(id(from)?, id(to)?)]);
    }
    if let Some((one, other)) = text.split_once('-') {
        return Ok(vec![(id(one)?, id(other)?), (id(other)?, id(one)?)]);
    }
    let one = id(text)?;
    let others = nodes.iter().copied().filter(|other| *other != one);
    Ok(others.flat_map(|other| [(one, other), (other, one)]).collect())
}

fn corrupt(cluster: &mut Cluster, words: &[&str]) -> Result<(), String> {
    let node = node(words, 1)?;
    let directory = directory(cluster, node)?;
    let host = cluster.host(node);
    match words[0] {
        "losetree" => host.store.lose(),
        "differ" => {
            if !host.diverge_state(SHARD) {
                return Err(format!("node {node} has no proven state"));
            }
        }
        "lietree" => {
            let corrupted = host.store.corrupt_stored_index(&mut fastrand::Rng::with_seed(1));
            corrupted.ok_or("there is no stored index")?;
        }
        _ => {
            let kind = words.get(2).copied().unwrap_or_default();
            let mut paths = host.disk.paths();
            paths.retain(|path| path.contains(&directory) && path.contains(kind));
            let path = paths.pop().ok_or_else(|| format!("there is no file like {kind}"))?;
            // Flip a bit in the middle of the file, which lies within a record.
            let bits = host.disk.content(&path).map_or(0, |bytes| bytes.len() as u64 * 4);
            host.disk.flip_bit(&path, bits);
        }
    }
    Ok(())
}

/// Returns the directory of the node's replica of shard 1.
fn directory(cluster: &Cluster, node: NodeId) -> Result<String, String> {
    let replica = cluster.formatter.replicas.iter().find(|(_, at)| **at == node);
    replica.map(|(replica, _)| format!("files/r{replica}/")).ok_or_else(|| format!("node {node} has no replica"))
}

fn report(cluster: &mut Cluster, words: &[&str]) -> Result<(), String> {
    match words {
        ["heartbeats"] => cluster.formatter.heartbeats = true,
        ["files", _] => {
            let node = node(words, 1)?;
            let directory = directory(cluster, node)?;
            for path in cluster.host(node).disk.paths() {
                if let Some(name) = path.strip_prefix(&directory) {
                    cluster.trace.push(format!("n{node} has {name}"));
                }
            }
        }
        _ => {
            for node in cluster.nodes() {
                let told = match cluster.status(node) {
                    None => "down".to_owned(),
                    Some(status) => {
                        let words = cluster.formatter.status(&status);
                        let names = ["role", "term", "last", "commit", "applied", "state"];
                        names.map(|name| format!("{name} {}", words[name])).join(", ")
                    }
                };
                cluster.trace.push(format!("n{node}: {told}"));
            }
        }
    }
    Ok(())
}

fn key(text: &str) -> Result<Key, String> {
    Key::new(text.to_owned()).map_err(|error| error.to_string())
}

/// Parses a value in a script: either a literal such as `1`, or a repetition such as `x*900` for 900 characters.
fn value_of(text: &str) -> Result<Value, String> {
    let bytes = match text.split_once('*') {
        Some((letter, count)) => Bytes::from(letter.repeat(parsed::<usize>(count)?)),
        None => Bytes::from(text.to_owned()),
    };
    Value::new(bytes).map_err(|error| error.to_string())
}

fn token(text: &str) -> Result<Token, String> {
    let (index, term) = text.split_once('@').ok_or_else(|| format!("{text}: a token is index@term"))?;
    Ok(Token { shard: SHARD, term: Term(parsed(term)?), index: LogIndex(parsed(index)?) })
}

fn node(words: &[&str], at: usize) -> Result<NodeId, String> {
    number(words, at).map(NodeId)
}

pub(super) fn number(words: &[&str], at: usize) -> Result<u64, String> {
    parsed(words.get(at).ok_or("an argument is lacking")?)
}

pub(super) fn parsed<T: std::str::FromStr>(text: &str) -> Result<T, String> {
    text.parse().map_err(|_| format!("{text}: not a number"))
}
