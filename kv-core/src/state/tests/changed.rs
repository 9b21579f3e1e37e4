//! Compares the pages of a catch-up with a model that keeps the latest change of each key.

use super::{
    gaps::{Random, name, range_of},
    *,
};
use crate::{
    model::level::Level,
    routing::watch::{Event, EventKind},
};

/// Reads all pages of a catch-up. Returns their events and the number of pages.
fn catch_up(replica: &mut Replica, keys: ChangedKeys<'_>) -> (Vec<Event>, usize) {
    assert!(replica.state.order(&mut (1 << 30)));
    let tree = Tree::new(&replica.store, REPLICA);
    let mut rest = keys.range.clone();
    let mut events = Vec::new();
    let mut pages = 0;
    loop {
        let page = replica.state.changed_page(&tree, &ChangedKeys { range: &rest, ..keys }).unwrap();
        events.extend(page.events);
        pages += 1;
        let Some(next) = page.next else { return (events, pages) };
        assert!(next > rest.from, "every page moves the cursor");
        rest.from = next;
    }
}

#[test]
fn the_pages_of_a_catch_up_have_the_latest_change_of_each_changed_key() {
    let mut pages_max = 0;
    for seed in 0..4 {
        let mut random = Random { seed, drawn: 0 };
        let mut replica = Replica::new(Some(WHOLE));
        replica.apply(Term(1), &[Command::RaiseLevel(Level::CATCH_UPS)]);
        let mut latest: BTreeMap<Key, Event> = BTreeMap::new();
        let mut revision = Revision(0);

        for _ in 0..20 {
            let is_delete = random.below(5) < 2;
            let stored = value(&vec![7; if is_delete { 0 } else { [1, 300][random.below(2)] }]);
            let mut commands = Vec::new();
            for key in random.run(900).map(name) {
                let action = if is_delete { Action::Delete } else { Action::Put(stored.clone()) };
                commands.push(Command::Write(Write { key: key.clone(), action, ..put(0, b"") }));
                if !is_delete || latest.get(&key).is_some_and(|event| event.kind == EventKind::Put) {
                    revision = revision.next();
                    let kind = if is_delete { EventKind::Delete } else { EventKind::Put };
                    latest.insert(key.clone(), Event { kind, key, revision, place: revision, value: stored.clone() });
                }
            }
            replica.apply(Term(1), &commands);
            match random.below(6) {
                0 | 1 => replica.freeze(),
                2 | 3 => replica.insert(),
                4 => replica.reload(),
                _ => {}
            }

            let range = range_of(random.below(300)..1_200 - random.below(300));
            let arc = [WHOLE, HALF][random.below(2)];
            let since = Revision(random.below(revision.0 as usize + 1) as u64);
            let keys_only = random.below(4) == 0;
            let is_selected = |event: &&Event| {
                let name = event.key.as_bytes();
                event.place > since && range.contains(name) && arc.contains(ring::position(name))
            };
            let mut expected: Vec<_> = latest.values().filter(is_selected).cloned().collect();
            expected.iter_mut().filter(|_| keys_only).for_each(|event| event.value = Value::default());

            let (events, pages) = catch_up(&mut replica, ChangedKeys { range: &range, arc, since, keys_only });
            assert_eq!(events, expected, "seed {seed}");
            pages_max = pages_max.max(pages);
        }
    }
    assert!(pages_max > 1, "some catch-up has several pages");
}
