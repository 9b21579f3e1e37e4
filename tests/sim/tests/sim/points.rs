//! Tests the core's named coverage points. Every declared point must appear in the code, and every point that no
//! simulation run reaches must be reached by its designated script or test.

use std::{
    fs,
    path::{Path, PathBuf},
};

use kv_core::points::{self, Point};
use kv_sim::{
    script,
    simulator::report::points_reached::{CoveringTest, ELSEWHERE, RARE},
};

/// Recursively appends the contents of all source files in `directory` to `text`, except `points.rs`.
fn sources(directory: &Path, text: &mut String) {
    let entries = fs::read_dir(directory).expect("the sources are beside this package");
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.expect("a directory can be read").path()).collect();
    paths.sort();
    for path in paths {
        if path.is_dir() {
            sources(&path, text);
        } else if !path.ends_with("points.rs") {
            text.push_str(&fs::read_to_string(&path).expect("a source is a text"));
        }
    }
}

#[test]
fn every_point_of_the_list_has_a_place_in_the_core() {
    let mut text = String::new();
    sources(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../../kv-core/src"), &mut text);
    let placed: Vec<_> = text.split("point!(").skip(1).filter_map(|rest| rest.split([')', ' ']).next()).collect();

    let lost: Vec<_> = Point::ALL.iter().filter(|point| !placed.contains(&point.name())).collect();
    assert!(lost.is_empty(), "declared, and reached nowhere: {lost:?}");
}

#[test]
fn a_point_is_excused_once_and_for_a_reason() {
    let mut excused: Vec<_> = RARE.iter().copied().chain(ELSEWHERE.iter().map(|(point, _)| *point)).collect();
    let count = excused.len();
    excused.sort_unstable();
    excused.dedup();
    assert_eq!(excused.len(), count, "a point is in two lists, or twice in one");
}

#[test]
#[ignore = "slow"]
fn points_that_no_run_reaches_are_reached_by_their_script_or_test() {
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    for (point, elsewhere) in ELSEWHERE {
        let path = match elsewhere {
            CoveringTest::Script(name) => here.join("scripts").join(name),
            CoveringTest::Test(path) => here.join("../..").join(path),
        };
        let text = fs::read_to_string(&path).unwrap_or_else(|error| panic!("{elsewhere}: {error}"));
        let comes_to_it = match elsewhere {
            CoveringTest::Script(_) => {
                let _before = points::take();
                script::run(&text).unwrap();
                points::take().of(*point) > 0
            }
            // The named test must itself assert that it reaches the point.
            CoveringTest::Test(_) => text.contains(&format!("points::take().of(Point::{})", point.name())),
        };
        assert!(comes_to_it, "{elsewhere} does not come to {point:?}: {}", point.sentence());
    }
}
