//! Checks that the state machines use no clock, randomness or I/O, with which replicas would diverge.
//!
//! Clippy's `disallowed-methods` applies to a whole crate, so this test reads the source instead.

use std::fs;
use std::path::{Path, PathBuf};

/// The code that applies log entries, relative to `src/`.
const SOURCES: [&str; 4] = ["state", "state.rs", "replicated.rs", "sessions.rs"];

/// The only paths that may be used in the standard library, this crate and its dependencies.
const ALLOWED_PATHS: [&str; 22] = [
    "atoll_api",
    "crate::place::RequiredCapabilities",
    "crate::sessions",
    "crate::state",
    "serde",
    "std::borrow",
    "std::cmp",
    "std::collections",
    "std::convert",
    "std::error",
    "std::fmt",
    "std::iter",
    "std::mem",
    "std::net::IpAddr",
    "std::num",
    "std::ops",
    "std::slice",
    "std::str",
    "std::sync::Arc",
    "std::time::Duration",
    "thiserror",
    "uuid::Uuid",
];

/// Impure items that need no import, or that an allowed path leads to. Hash tables iterate in a random order.
const FORBIDDEN_NAMES: [&str; 12] = [
    "HashMap",
    "HashSet",
    "hash_map",
    "hash_set",
    "new_v4",
    "now_v7",
    "thread_local!",
    "dbg!",
    "print!",
    "println!",
    "eprint!",
    "eprintln!",
];

/// Returns the forbidden paths in a module that is `depth` levels below the crate's root.
fn violations(source: &str, depth: usize) -> Vec<&str> {
    let manifest_keys =
        include_str!("../../Cargo.toml").lines().filter_map(|line| line.split(['.', ' ']).next());
    let roots: Vec<String> =
        manifest_keys.chain(["std", "core", "crate"]).map(|key| key.replace('-', "_")).collect();
    let is_forbidden = |path: &&str| {
        let names: Vec<&str> = path.trim_start_matches(':').split("::").collect();
        let is_external = names.len() > 1 && roots.iter().any(|root| root == names[0]);
        let is_allowed = |allowed: &&str| names.starts_with(&allowed.split("::").collect::<Vec<_>>());
        (is_external && !ALLOWED_PATHS.iter().any(is_allowed))
            || names.iter().any(|name| FORBIDDEN_NAMES.contains(name))
            || names.iter().filter(|name| **name == "super").count() >= depth
    };
    // An inline test module is the last item in its file.
    let code = source.split("#[cfg(test)]\nmod tests {").next().unwrap();
    code.lines()
        .filter(|line| !line.trim_start().starts_with("//"))
        .flat_map(|line| line.split(|char: char| !char.is_alphanumeric() && !"_:!".contains(char)))
        .map(|path| path.trim_start_matches('!'))
        // A lone `super` is a visibility.
        .filter(|path| *path != "super" && !path.trim_matches(':').is_empty())
        .filter(is_forbidden)
        .collect()
}

fn production_files(path: &Path) -> Vec<PathBuf> {
    match path.file_stem().unwrap().to_str().unwrap() {
        "tests" | "purity" => Vec::new(),
        _ if path.is_dir() => {
            fs::read_dir(path).unwrap().flat_map(|entry| production_files(&entry.unwrap().path())).collect()
        }
        _ => vec![path.to_owned()],
    }
}

#[test]
fn state_machines_use_no_clock_randomness_or_io() {
    let src = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let files: Vec<PathBuf> = SOURCES.iter().flat_map(|name| production_files(&src.join(name))).collect();
    assert!(files.contains(&src.join("state/region.rs")));
    for file in files {
        let (source, name) = (fs::read_to_string(&file).unwrap(), file.strip_prefix(&src).unwrap());
        let found = violations(&source, name.components().count());
        assert!(
            found.is_empty(),
            "{} uses {found:?}: pass the value in the command, or add the path to ALLOWED_PATHS if it is pure",
            name.display()
        );
    }
}

#[test]
fn impure_code_is_detected() {
    for impure in [
        "use std::time::Instant;",
        "use std::time::{Duration, SystemTime};",
        "use std::{fs, mem};",
        "let now = ::std::time::SystemTime::now();",
        "if !std::path::Path::new(path).exists() {}",
        "use tokio::time::Instant;",
        "use atoll_mesh::link::Link;",
        "let number = rand::random();",
        "let id = Uuid::new_v4();",
        "use std::collections::{BTreeMap, HashMap};",
        "use crate::clock;",
        "use super::super::clock;",
        "println!(\"applied\");",
    ] {
        assert_eq!(violations(impure, 2).len(), 1, "{impure}");
    }
    for pure in [
        "use std::collections::{BTreeMap, BTreeSet};",
        "use super::outbox::Outbox;",
        "pub(super) fn apply(now_ms: u64) {}",
        "// The leader reads std::time::SystemTime.",
        "#[cfg(test)]\nmod tests {\n    use std::time::Instant;\n}",
    ] {
        assert_eq!(violations(pure, 2), [""; 0], "{pure}");
    }
}
