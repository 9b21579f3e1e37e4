//! Fuzzes the small metadata files at the top of a data directory. A file that is accepted must have the same contents
//! after the node stores and reloads it.
//!
//! The first byte of an input selects the file. The target fixes up the file's hashes.

use kv_core::{
    bootstrap::{Admittance, IDENTITY_PATH, IdentityFile, JoinerFile, StoredIdentity},
    disk::FileDisk,
    identity::{Introduction, MAP_PATH, STARTS_PATH, Start, Starts, load_map, store_map},
    types::{ClusterId, NodeId},
    users::{USERS_PATH, load_users, store_users},
};
use kv_judge::fuzz::Target;

use super::{checkpoint::disk::Files, mode, samples, seal, sized, with_mode};

const PATHS: [&str; 4] = [IDENTITY_PATH, MAP_PATH, USERS_PATH, STARTS_PATH];
const CLUSTER: ClusterId = ClusterId(7);
/// Size in bytes of one half of the file that records a node's start history. The file has two halves, and a fuzz input
/// supplies the first bytes of each.
const HALF_BYTES: usize = 4_096;

#[test]
fn a_small_file() {
    Target { name: "node_files", runs: sized(50_000), bytes_max: 2_048, seeds: seeds() }.run(|input| {
        let (mode, bytes) = mode(input);
        let path = PATHS[usize::from(mode) % PATHS.len()];
        let mut file = bytes.to_vec();
        match path {
            STARTS_PATH => file.resize(HALF_BYTES, 0),
            // The content has its own hash. It follows the magic number, the format version and the content length.
            IDENTITY_PATH if file.len() > 32 => {
                let end = file.len() - 8;
                seal(&mut file[13 + usize::from(bytes[12] >= 0x80)..end]);
            }
            _ => {}
        }
        seal(&mut file);

        let mut disk = Files::default();
        disk.write(path, 0, &file.repeat(if path == STARTS_PATH { 2 } else { 1 })).unwrap();
        let read = load_and_store(&mut disk, path);
        assert_eq!(load_and_store(&mut disk, path), read, "the file has changed by being stored");
        read.map_or_else(|error| error, |_| path.to_owned())
    });
}

/// Loads the metadata file at `path`, stores it again, and returns its contents as text.
fn load_and_store(disk: &mut Files, path: &str) -> Result<String, String> {
    let content = match path {
        IDENTITY_PATH => {
            let identity = StoredIdentity::load(disk).map_err(|error| error.to_string())?.unwrap();
            match &identity {
                StoredIdentity::InitialMember(file) => file.store(disk).unwrap(),
                StoredIdentity::Joiner(file) => file.store(disk).unwrap(),
            }
            format!("{identity:?}")
        }
        MAP_PATH => {
            let map = load_map(disk, CLUSTER).unwrap().ok_or("no map")?;
            store_map(disk, CLUSTER, &map).unwrap();
            format!("{map:?}")
        }
        USERS_PATH => {
            let users = load_users(disk).unwrap().filter(|users| !users.is_locked()).ok_or("no users")?;
            store_users(disk, &users).unwrap();
            format!("{:?}", users.encode())
        }
        _ => {
            let starts = Starts::load(disk).map_err(|error| error.to_string())?.unwrap();
            starts.clone().begin(9);
            starts.store(disk).unwrap();
            format!("{starts:?}")
        }
    };
    Ok(content)
}

fn seeds() -> Vec<Vec<u8>> {
    let record = samples::record(2, 2);
    let member = record.members[0].clone();
    let admittance = Admittance { node: member.node, map: record.layout(), record: record.clone() };
    let initial_member =
        IdentityFile { node: member.node, incarnation: member.incarnation, lowest: None, record: None };
    let joiner = JoinerFile { incarnation: member.incarnation, admittance: Some(admittance) };

    let mut starts = Starts::default();
    starts.begin(1);
    starts.begin(2);
    let met = Introduction { start: Start { number: 3, run: 4 }, earlier: Vec::new() };
    starts.meet(NodeId(2), &met, false).unwrap();

    let mut disk = Files::default();
    joiner.store(&mut disk).unwrap();
    store_map(&mut disk, CLUSTER, &samples::changed_map()).unwrap();
    store_users(&mut disk, &samples::users()).unwrap();
    starts.store(&mut disk).unwrap();

    let seed = |disk: &mut Files, mode: u8| {
        let path = PATHS[usize::from(mode)];
        let bytes_max = if path == STARTS_PATH { 128 } else { usize::MAX };
        let input = with_mode(mode, &disk.read(path, 0, bytes_max).unwrap());
        assert!(load_and_store(disk, path).is_ok(), "the seed for {path} is refused");
        input
    };
    let mut seeds: Vec<_> = (0..4).map(|mode| seed(&mut disk, mode)).collect();
    initial_member.store(&mut disk).unwrap();
    seeds.push(seed(&mut disk, 0));
    seeds
}
