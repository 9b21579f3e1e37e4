//! Tests that the cost of a catch-up follows the number of changes, and not the size of the files.

use kv_core::{
    level::Level,
    range::KeyRange,
    shard_map::Arc,
    state::{
        ChangedKeys, ShardState, Tree,
        record::{StateHeader, codec::encode_entry},
    },
    types::{Revision, Value},
};

use crate::checkpoint::{
    bench::{Bench, REPLICA},
    levels::{Changes, history, record_bytes},
};

#[test]
#[ignore = "slow"]
fn eight_edits_among_200_000_keys_cost_few_reads_after_a_major_compaction() {
    let since = Revision(1_000_000);
    let record = |number: usize| {
        let revision = Revision(number as u64 + if number % 25_000 == 12_345 { since.0 } else { 1 });
        (number, Some(encode_entry(revision, &Value::new(format!("{number:032}")).unwrap()).to_vec()))
    };
    let small_base: Changes = (0..10).map(record).collect();
    let history = history(vec![(Level::NEWEST, small_base), (Level::NEWEST, (10..200_000).map(record).collect())]);
    let mut bench = Bench::bootstrap(&history);
    bench.write(&history, 1..=2);
    assert_eq!(bench.checkpoint_files(), ["files/r7/set-1/base-21"]);

    let header = StateHeader { arc: Some(Arc::RING), ..history.points[2].footer.header.clone() };
    let mut state = ShardState::from_header(header, Vec::new(), Vec::new()).unwrap();
    assert!(state.order(&mut (1 << 30)));
    let keys = ChangedKeys { range: &KeyRange::default(), arc: Arc::RING, since, keys_only: false };
    bench.store.take_scanned_bytes();
    let page = state.changed_page(&Tree::new(&bench.store, REPLICA), &keys).unwrap();

    assert_eq!(page.events.len(), 8);
    assert_eq!(page.next, None);
    let read_bytes = bench.store.take_scanned_bytes() as u64;
    assert!(read_bytes < record_bytes(&history, 2) / 20, "the catch-up read {read_bytes} bytes");
}
