//! Embeds the git commit in the build. It comes from the `KV_COMMIT` environment variable if set, otherwise from git,
//! and is omitted if neither is available. Building requires neither git nor a checkout.

use std::{env, path::Path, process::Command};

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rerun-if-env-changed=KV_COMMIT");
    if env::var_os("KV_COMMIT").is_none()
        && let Some(commit) = commit_of_checkout()
    {
        println!("cargo::rustc-env=KV_COMMIT={commit}");
    }
}

/// Returns the abbreviated hash of the checked-out commit. Returns `None` if git is unavailable, the sources are not in
/// a git checkout, or they are vendored inside another project's repository.
fn commit_of_checkout() -> Option<String> {
    let workspace = Path::new(&env::var_os("CARGO_MANIFEST_DIR")?).parent()?.canonicalize().ok()?;
    let top = Path::new(&git(&["rev-parse", "--show-toplevel"])?).canonicalize().ok()?;
    if top != workspace {
        return None;
    }
    // Watch the reflog as well as HEAD: the reflog grows with every commit and checkout, whereas HEAD only names a
    // branch and doesn't change on commit. Skip missing paths, which would trigger a rebuild every time.
    for path in ["HEAD", "logs/HEAD"].into_iter().filter_map(|name| git(&["rev-parse", "--git-path", name])) {
        if Path::new(&path).exists() {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    git(&["rev-parse", "--short=10", "HEAD"])
}

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok().filter(|output| output.status.success())?;
    let text = String::from_utf8(output.stdout).ok()?.trim().to_owned();
    (!text.is_empty()).then_some(text)
}
