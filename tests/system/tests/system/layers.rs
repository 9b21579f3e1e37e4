//! Enforces the layering of kv-core, kv-server and kv-client defined by the directory trees in ARCHITECTURE.md: a
//! directory may only import from those listed above it.
//!
//! The test examines every path that starts with `crate` or `super`, excluding comments and unit tests.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// Returns the top-level modules of the crate `name`, in the order in which the directory tree in ARCHITECTURE.md lists
/// them.
fn layers(name: &str) -> Vec<String> {
    let text = fs::read_to_string(root().join("ARCHITECTURE.md")).unwrap();
    let lines = text.lines().skip_while(|line| !line.starts_with(&format!("{name}/src/"))).skip(1);
    let entries = lines.take_while(|line| line.starts_with("  ")).filter(|line| !line.starts_with("   "));
    entries.map(|line| line.trim_start().split(['/', '.']).next().unwrap().to_owned()).collect()
}

/// Recursively collects the source files under `directory`, excluding unit tests.
fn sources(directory: &Path, into: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        match path.file_stem().unwrap().to_str().unwrap() {
            "tests" => {}
            _ if path.is_dir() => sources(&path, into),
            _ => into.push(path),
        }
    }
}

/// Returns the names of the crate's top-level items that the source `text` refers to. `depth` is the number of
/// `super::` segments needed to reach the crate root from the file.
fn imports(text: &str, depth: usize) -> BTreeSet<String> {
    let code = text.split("\n#[cfg(test)]\nmod tests {").next().unwrap();
    let code: String = code.lines().filter(|line| !line.trim_start().starts_with("//")).collect::<Vec<_>>().join("\n");
    let code = code.replace(&"super::".repeat(depth), "crate::");

    let mut found = BTreeSet::new();
    for rest in code.split("crate::").skip(1) {
        let Some(list) = rest.strip_prefix('{') else {
            found.extend(first_name(rest));
            continue;
        };

        let mut open = 1;
        let mut begins = true;
        for (at, character) in list.char_indices() {
            match character {
                '{' => open += 1,
                '}' if open == 1 => break,
                '}' => open -= 1,
                ',' if open == 1 => begins = true,
                _ if begins && !character.is_whitespace() => {
                    found.extend(first_name(&list[at..]));
                    begins = false;
                }
                _ => {}
            }
        }
    }
    found
}

/// Returns the first segment of a Rust path, or `None` if it is a macro invocation.
fn first_name(path: &str) -> Option<String> {
    let end = path.find(|character: char| !character.is_alphanumeric() && character != '_').unwrap_or(path.len());
    (!path[end..].starts_with('!')).then(|| path[..end].to_owned())
}

fn assert_layers(name: &str) {
    let layers = layers(name);
    let directory = root().join(name).join("src");
    let mut files = Vec::new();
    sources(&directory, &mut files);
    let mut seen = BTreeSet::new();
    let mut wrong = Vec::new();
    for file in files {
        let inside = file.strip_prefix(&directory).unwrap();
        let own = inside.iter().next().unwrap().to_str().unwrap().trim_end_matches(".rs").to_owned();
        // lib.rs only declares the other modules, and each binary is a separate crate.
        if own != "lib" && own != "bin" {
            let allowed = &layers[..layers.iter().position(|layer| *layer == own).map_or(0, |at| at + 1)];
            let depth = inside.iter().count() - usize::from(inside.ends_with("mod.rs"));
            let imports = imports(&fs::read_to_string(&file).unwrap(), depth);
            let refused = imports.iter().filter(|other| !allowed.contains(other));
            wrong.extend(refused.map(|other| format!("{} imports crate::{other}", inside.display())));
        }
        seen.insert(own);
    }
    seen.remove("lib");
    assert_eq!(layers.into_iter().collect::<BTreeSet<_>>(), seen, "the tree in ARCHITECTURE.md, and {name}/src");
    assert!(wrong.is_empty(), "import only folders that ARCHITECTURE.md lists above, by their own path: {wrong:#?}");
}

#[test]
fn imports_are_found_however_they_are_written() {
    let text = "use crate::{\n    io::{Input, Output},\n    node,\n    // crate::log\n};\n\
                fn a() { crate::ring::arcs(); super::super::far(); super::near(); crate::point!(A) }\n\
                #[cfg(test)]\nmod tests { use crate::replica; }";
    assert_eq!(imports(text, 2), ["far", "io", "node", "ring"].map(str::to_owned).into());
}

#[test]
fn the_core_has_its_layers() {
    assert_layers("kv-core");
}

#[test]
fn the_server_has_its_layers() {
    assert_layers("kv-server");
}

#[test]
fn the_client_has_its_layers() {
    assert_layers("kv-client");
}
