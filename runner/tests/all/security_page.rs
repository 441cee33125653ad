//! Checks that the manual's list of isolation tests matches the tests that exist.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

fn workspace() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap().to_owned()
}

/// Returns the backticked names in the last column of the page's tables.
fn documented() -> BTreeSet<String> {
    let page = std::fs::read_to_string(workspace().join("docs/internals/isolation-tests.md")).unwrap();
    let cells = page.lines().filter_map(|line| line.strip_prefix('|')?.strip_suffix('|')?.rsplit('|').next());
    let quoted = cells.flat_map(|cell| cell.split('`').skip(1).step_by(2));
    quoted.map(str::to_owned).collect()
}

fn sources(dir: &Path, found: &mut Vec<String>) {
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        if path.is_dir() && !["target", "vendor", ".git", "node_modules"].contains(&&*name) {
            sources(&path, found);
        } else if name.ends_with(".rs") {
            found.push(std::fs::read_to_string(&path).unwrap());
        }
    }
}

/// Returns the names in an embedded runtime test module's `TESTS` list.
fn embedded_tests_of(source: &str) -> BTreeSet<String> {
    strings_of(source, "const TESTS: &[TestCase] = &[")
}

fn strings_of(source: &str, list: &str) -> BTreeSet<String> {
    let lists = source.split(list).skip(1).filter_map(|rest| rest.split_once("];"));
    lists.flat_map(|(names, _)| names.split('"').skip(1).step_by(2)).map(str::to_owned).collect()
}

/// Returns all test names in `source`: rule lists, end-to-end scenarios and functions with a test attribute.
fn tests_of(source: &str) -> BTreeSet<String> {
    let mut tests = strings_of(source, ": &[TestCase] =");
    tests.extend(strings_of(source, ": &[(&str, Scenario)] = &["));
    let mut has_test_attribute = false;
    for line in source.lines().map(str::trim) {
        let function = line.strip_prefix("async ").unwrap_or(line).strip_prefix("fn ");
        if let Some((name, _)) = function.and_then(|rest| rest.split_once('('))
            && has_test_attribute
        {
            tests.insert(name.to_owned());
        }
        has_test_attribute = line.starts_with("#[test]")
            || line.starts_with("on_both_paths!")
            || line.starts_with("#[tokio::test")
            || has_test_attribute && (line.starts_with("#[") || line.starts_with("///"));
    }
    tests
}

#[test]
fn documented_isolation_tests_exist() {
    let mut found = Vec::new();
    sources(&workspace(), &mut found);
    let tests: BTreeSet<String> = found.iter().flat_map(|source| tests_of(source)).collect();

    let documented = documented();
    assert!(documented.len() > 50, "{documented:?}");
    let missing: Vec<&String> = documented.difference(&tests).collect();
    assert!(missing.is_empty(), "{missing:?}");
}

#[test]
fn all_isolation_tests_are_documented() {
    let documented = documented();
    for file in ["isolation", "refused", "images", "neighbours", "node", "exhaustion"] {
        let path = workspace().join(format!("runner/tests/embedded/{file}.rs"));
        let tests = embedded_tests_of(&std::fs::read_to_string(path).unwrap());

        let missing: Vec<&String> = tests.difference(&documented).collect();
        assert!(!tests.is_empty() && missing.is_empty(), "{file}: {missing:?}");
    }
}
