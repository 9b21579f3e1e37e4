//! Tests the encoding of `KeyPath` against the vectors that the Python package shares, and against its stated rules.

use std::assert_matches;

use kv_client::{ErrorKind, Event, KeyPart, KeyPath, Keys, testing::MemoryKv};
use kv_core::{range::KeyRange, ring};
use serde_json::Value;

/// A part to append to a path.
#[derive(Clone, Debug, PartialEq)]
struct Step {
    part: KeyPart,
    is_tag: bool,
}

fn build(steps: &[Step]) -> KeyPath {
    let append = |path: KeyPath, step: &Step| if step.is_tag { path.tag(&step.part) } else { path.part(&step.part) };
    steps[1..].iter().fold(KeyPath::new(steps[0].part.text().unwrap()), append)
}

fn parts(steps: &[Step]) -> Vec<KeyPart> {
    steps.iter().map(|step| step.part.clone()).collect()
}

fn step_of(value: &Value) -> Step {
    let part = match value {
        Value::Array(tag) => return Step { is_tag: true, ..step_of(&tag[0]) },
        Value::String(text) => text.into(),
        number => number.as_u64().map_or_else(|| number.as_i64().unwrap().into(), KeyPart::from),
    };
    Step { part, is_tag: false }
}

#[test]
fn the_shared_vectors_encode_and_decode() {
    let vectors: Value = serde_json::from_str(include_str!("../key_paths.json")).unwrap();
    for vector in vectors["valid"].as_array().unwrap() {
        let steps: Vec<_> = vector["parts"].as_array().unwrap().iter().map(step_of).collect();
        let key = vector["key"].as_str().unwrap();
        assert_eq!(build(&steps).as_str(), key);
        assert_eq!(KeyPath::parts_of(key).unwrap(), parts(&steps));
    }

    let invalid = vectors["invalid"].as_array().unwrap().iter().map(|key| key.as_str().unwrap().as_bytes());
    for key in invalid.chain([&b"a/\xff/"[..]]) {
        assert_eq!(
            KeyPath::parts_of(key).map_err(|error| error.kind()),
            Err(ErrorKind::Invalid),
            "{}",
            key.escape_ascii()
        );
    }
}

/// Generates a step from few, awkward pieces, so that two paths often agree or nearly agree.
fn random_step(random: &mut fastrand::Rng, is_root: bool) -> Step {
    const PIECES: [&str; 18] =
        ["a", "m", "1", "=a1", "/", "{", "}", "~", "~2F", "%", ".", ",", " ", "\0", "é", "\u{202e}", "topics", "-"];
    let part = if is_root || random.u8(..4) > 0 {
        (0..random.usize(..3)).map(|_| PIECES[random.usize(..PIECES.len())]).collect::<String>().into()
    } else {
        random.i8(-2..12).into()
    };
    Step { part, is_tag: !is_root && random.u8(..3) == 0 }
}

#[test]
fn random_paths_follow_the_rules() {
    for seed in 0..20_000 {
        let mut random = fastrand::Rng::with_seed(seed);
        let one: Vec<_> = (0..random.usize(1..5)).map(|index| random_step(&mut random, index == 0)).collect();
        let mut other = one[..random.usize(..=one.len())].to_vec();
        for _ in 0..random.usize(usize::from(other.is_empty())..3) {
            other.push(random_step(&mut random, other.is_empty()));
        }
        let path = build(&one);
        let key = path.as_str();

        assert_eq!(KeyPath::parts_of(&path).unwrap(), parts(&one), "seed {seed}");
        assert_eq!(path == build(&other), one == other, "seed {seed}");
        assert_eq!(Keys::prefix(&path).contains(build(&other)), other.starts_with(&one), "seed {seed}");
        assert!(!key.starts_with("topics/"), "seed {seed}");
        assert!(!key.contains(['%', ',', ' ', '\0', '\u{202e}']), "seed {seed}");
        assert!(!["..", "/./", "//"].iter().any(|unsafe_text| format!("/{key}").contains(unsafe_text)), "seed {seed}");

        // The first tag alone selects the shard, both for the key and for a scan of the prefix.
        match one.iter().find(|step| step.is_tag) {
            Some(tag) => {
                let position = ring::position(KeyPath::new("other").tag(&tag.part).as_ref());
                let arc = KeyRange::prefix(path.as_ref()).arc();
                assert_eq!([ring::position(path.as_ref()), arc.first, arc.last], [position; 3], "seed {seed}");
            }
            None => assert_eq!(ring::hash_tag(path.as_ref()), path.as_ref(), "seed {seed}"),
        }
    }
}

#[test]
fn integers_sort_numerically() {
    let mut random = fastrand::Rng::with_seed(1);
    let powers = (0..20).flat_map(|exponent| [10_i128.pow(exponent) - 1, 10_i128.pow(exponent)]);
    let magnitudes = powers.chain((0..5_000).map(|_| i128::from(random.u64(..) >> random.u8(..64))));
    let mut integers: Vec<_> =
        magnitudes.flat_map(|magnitude| [magnitude, (-magnitude).max(i64::MIN.into())]).collect();
    integers.sort_unstable();
    integers.dedup();

    let part = |integer: i128| u64::try_from(integer).map_or_else(|_| (integer as i64).into(), KeyPart::from);
    for pair in integers.windows(2) {
        let [low, high] = [pair[0], pair[1]].map(|integer| KeyPath::new("a").part(part(integer)));
        assert_eq!(KeyPath::parts_of(&low).unwrap()[1].integer(), Some(pair[0]));
        assert!(low.part("z").as_ref() < high.as_ref(), "{pair:?}");
    }
}

#[tokio::test]
async fn a_path_works_as_a_key_a_prefix_and_a_bound() {
    let client = MemoryKv::new().client();
    let ada = KeyPath::new("user").part("ada");
    let mut watching = client.watch(&ada).await.unwrap();
    for key in [ada.clone().part(10), ada.clone().part(9_u64), KeyPath::new("user").part("adam"), ada.clone()] {
        client.put(key, "v").await.unwrap();
    }

    assert_matches!(watching.next().await, Some(Ok(Event::Put(entry))) if entry.key == ada.as_str());
    let found = client.scan(ada.clone().part(2)..ada.clone().part(11)).await.unwrap();
    let ids: Vec<_> = found.iter().map(|entry| KeyPath::parts_of(&entry.key).unwrap()[2].integer()).collect();
    assert_eq!(ids, [Some(9_u8), Some(10)]);
    assert_eq!(client.delete_prefix(&ada).await.unwrap(), 3);
}

#[test]
fn glob_imports_leave_other_types_named_key_and_ready_usable() {
    use std::future::*;

    use kv_client::*;
    use kv_core::types::*;

    let key: Ready<_> = ready(Key::new(Bytes::from(KeyPath::new("a").to_string())));
    assert_eq!(key.into_inner().unwrap().as_bytes(), "a/");
}
