//! Checks the sources against the module order in the comment of `embedded.rs`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// Returns each module's line in the documented order, counted from the top.
fn documented_ranks() -> BTreeMap<&'static str, usize> {
    let (_, section) = include_str!("../embedded.rs").split_once("# Module order").unwrap();
    let lines = section.lines().filter_map(|line| line.strip_prefix("//! - ")?.split(':').next());
    let modules = |line: &'static str| line.split(", ").map(|name| name.trim_matches('`'));
    lines.enumerate().flat_map(|(rank, line)| modules(line).map(move |name| (name, rank))).collect()
}

fn rust_files(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let files = paths.flat_map(|path| if path.is_dir() { rust_files(&path) } else { vec![path] });
    files.filter(|path| path.extension().is_some_and(|extension| extension == "rs")).collect()
}

/// Returns the items of `embedded` that a file `depth` levels below it names, except in comments and inline tests.
/// A group or glob directly below `embedded` yields an empty name.
fn dependencies(source: &str, depth: usize) -> BTreeSet<&str> {
    let code = source.split("#[cfg(test)]\nmod tests {").next().unwrap();
    let relative = "super::".repeat(depth);
    code.lines()
        .filter(|line| !line.trim_start().starts_with("//"))
        .flat_map(|line| line.split(|char: char| !char.is_alphanumeric() && !"_:".contains(char)))
        .filter_map(|path| {
            path.split_once("embedded::").map(|(_, rest)| rest).or(path.strip_prefix(&relative))
        })
        .filter_map(|path| path.split("::").next())
        .collect()
}

#[test]
fn modules_depend_only_on_lower_modules() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/embedded");
    let ranks = documented_ranks();
    let (mut modules, mut violations) = (BTreeSet::new(), Vec::new());
    for file in rust_files(&root).into_iter().filter(|file| *file != root.join("tests.rs")) {
        let path = file.strip_prefix(&root).unwrap().to_str().unwrap();
        let module = path.split(['/', '.']).next().unwrap();
        modules.insert(module.to_owned());
        for used in dependencies(&fs::read_to_string(&file).unwrap(), path.split('/').count()) {
            match ranks.get(used) {
                None => violations.push(format!("{path} uses a re-export, group or glob of `embedded`")),
                rank if used != module && rank <= ranks.get(module) => {
                    violations.push(format!("{path} uses `{used}`, which is not below `{module}`"));
                }
                Some(_) => {}
            }
        }
    }

    assert_eq!(Vec::from_iter(modules), Vec::from_iter(ranks.into_keys()), "update the list in embedded.rs");
    assert!(violations.is_empty(), "see the module order in embedded.rs: {violations:#?}");
}

#[test]
fn dependencies_are_found_in_absolute_and_relative_paths() {
    let source = "use crate::embedded::a::{X, Y};
        use super::sibling;
        /// See [`crate::embedded::comment`].
        fn f() { super::super::b::g() }";

    assert_eq!(dependencies(source, 2), ["a", "b"].into());
    assert_eq!(dependencies("use super::{a, b};", 1), [""].into());
}
