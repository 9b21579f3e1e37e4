//! Compares the scans of all engines with those of an ordered map.

use std::{collections::BTreeMap, thread};

use fastrand::Rng;
use kv_core::state::record::SPACE_ENTRIES;

use super::*;

const TREE: ReplicaId = ReplicaId(7);
const KEYS: u32 = 6_000;

/// sled's backward iteration goes wrong with such keys.
fn key(number: u32) -> Bytes {
    [&[SPACE_ENTRIES, 255, 255, 255, 255, 255][..], number.to_string().as_bytes()].concat().into()
}

/// One value in ten goes to a slot.
fn value(random: &mut Rng) -> Bytes {
    let bytes = if random.u8(0..10) == 0 { random.usize(512..5_000) } else { random.usize(0..500) };
    vec![random.u8(..); bytes].into()
}

fn write(store: &IndexStore, changes: &BTreeMap<Bytes, Option<Bytes>>) {
    store.write(TREE, &changes.iter().map(|(key, value)| (&key[..], value.as_deref())).collect::<Vec<_>>()).unwrap();
}

#[test]
fn a_scan_reads_what_an_ordered_map_reads() {
    for engine in [Engine::Sled, Engine::Redb] {
        let directory = tempfile::tempdir().unwrap();
        let (store, mut model, mut random) =
            (IndexStore::open(directory.path(), engine), BTreeMap::new(), Rng::with_seed(1));
        store.reset(TREE).unwrap();
        // The tree grows to several stretches of blocks, and becomes almost empty again.
        for kept_percent in [0, 100, 100, 90, 50, 0, 0, 0] {
            let change = |_| (key(random.u32(0..KEYS)), (random.u8(0..100) < kept_percent).then(|| value(&mut random)));
            let changes: BTreeMap<_, _> = (0..KEYS).map(change).collect();
            write(&store, &changes);
            for (key, value) in changes {
                match value {
                    Some(value) => model.insert(key, value),
                    None => model.remove(&key),
                };
            }
            for number in 0..60 {
                let (from, to) = (key(random.u32(0..KEYS)), key(random.u32(0..KEYS)));
                let (from, to) = if number < 4 { (&[][..], &[255, 255][..]) } else { (&from[..], &to[..]) };
                let (count_max, bytes_max) = match number % 4 {
                    0 | 1 => (usize::MAX, usize::MAX),
                    _ => (random.usize(1..300), random.usize(1..100_000)),
                };
                let span = Span { from, to, reverse: number % 2 == 1, count_max, bytes_max };
                assert!(store.scan(TREE, &span).unwrap() == span.read(&model), "{engine}: {span:?}");
            }
        }
        let span = Span { from: b"", to: b"z", reverse: false, count_max: 1, bytes_max: 1 };
        assert!(store.scan(ReplicaId(8), &span).is_err());
    }
}

#[test]
fn records_that_a_writer_leaves_alone_come_exactly_once() {
    for engine in [Engine::Sled, Engine::Redb] {
        let directory = tempfile::tempdir().unwrap();
        let (store, mut random) = (IndexStore::open(directory.path(), engine), Rng::with_seed(2));
        store.reset(TREE).unwrap();
        let kept: BTreeMap<_, _> =
            (0..KEYS).step_by(20).map(|number| (key(number), Some(value(&mut random)))).collect();
        write(&store, &kept);
        thread::scope(|scope| {
            let writer = scope.spawn(|| {
                // Blocks are split and become empty again, and slots are used again for other values.
                for round in 0..40 {
                    let from = random.u32(0..KEYS - 1_000);
                    let numbers = (from..from + 1_000).filter(|number| number % 20 > 0);
                    write(
                        &store,
                        &numbers.map(|number| (key(number), (round % 3 < 2).then(|| value(&mut random)))).collect(),
                    );
                }
            });
            for reverse in [false, true].into_iter().cycle() {
                let is_last = reverse && writer.is_finished();
                let span = Span { from: b"", to: &[255], reverse, count_max: usize::MAX, bytes_max: usize::MAX };
                let mut found = store.scan(TREE, &span).unwrap();
                if reverse {
                    found.reverse();
                }
                assert!(found.is_sorted_by(|one, next| one.0 < next.0), "{engine}");
                assert!(found.iter().all(|(_, value)| value.first() == value.last()), "{engine}: a value is torn");
                found.retain(|(key, _)| kept.contains_key(key));
                assert!(found.into_iter().map(|(key, value)| (key, Some(value))).eq(kept.clone()), "{engine}");
                if is_last {
                    break;
                }
            }
        });
    }
}
