//! Checks that the daemon's modules have no import cycles, by reading its sources.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// The directories whose modules must not form a cycle. A module includes its submodules.
const DIRECTORIES: [&[&str]; 4] = [&[], &["child"], &["exec"], &["server"]];

type ModulePath = Vec<String>;
/// For each module, the sibling modules that it imports, each with a file that does so.
type Graph = BTreeMap<String, BTreeMap<String, String>>;

/// Collects the source of every module in `dir`.
fn read_modules(dir: &Path, parent: &[String], modules: &mut Vec<(ModulePath, String)>) {
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let module = [parent, &[path.file_stem().unwrap().to_str().unwrap().to_owned()]].concat();
        if path.is_dir() {
            read_modules(&path, &module, modules);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            modules.push((module, std::fs::read_to_string(path).unwrap()));
        }
    }
}

/// Returns the absolute form of each path that starts with `crate` or `super`, except in comments and unit
/// tests.
fn imports(module: &[String], source: &str) -> BTreeSet<ModulePath> {
    let code = source.split("#[cfg(test)]\nmod tests {").next().unwrap();
    let code =
        code.lines().filter(|line| !line.trim_start().starts_with("//")).collect::<Vec<_>>().join("\n");
    let mut found = BTreeSet::new();
    for (start, _) in code.match_indices("crate::").chain(code.match_indices("super::")) {
        if !code[..start].ends_with("::") {
            expand(module.to_vec(), &code[start..], &mut found);
        }
    }
    found
}

/// Adds the paths of the use tree at the start of `text`, and returns the text after that tree.
fn expand<'a>(mut path: ModulePath, mut text: &'a str, found: &mut BTreeSet<ModulePath>) -> &'a str {
    loop {
        text = text.trim_start();
        if text.starts_with('{') {
            while !text.starts_with('}') {
                text = expand(path.clone(), &text[1..], found);
                text = &text[text.find([',', '}']).unwrap()..];
            }
            return &text[1..];
        }
        let length = text.find(|char: char| !char.is_alphanumeric() && char != '_').unwrap_or(text.len());
        match &text[..length] {
            "crate" => path.clear(),
            "super" => drop(path.pop()),
            "self" | "" => {}
            name => path.push(name.to_owned()),
        }
        let Some(rest) = text[length..].strip_prefix("::") else {
            found.insert(path);
            return &text[length..];
        };
        text = rest;
    }
}

fn graph(modules: &[(ModulePath, String)], directory: &[&str]) -> Graph {
    let sibling = |path: &[String]| {
        let (parent, rest) = path.split_at_checked(directory.len())?;
        rest.first().filter(|_| parent == directory).cloned()
    };
    let mut graph = Graph::new();
    for (module, source) in modules {
        let Some(from) = sibling(module) else { continue };
        for to in imports(module, source).iter().filter_map(|path| sibling(path)).filter(|to| *to != from) {
            graph.entry(from.clone()).or_default().insert(to, format!("{}.rs", module.join("/")));
        }
    }
    graph
}

/// Removes the modules that no cycle passes through, starting from both ends of the graph.
fn cycles(mut graph: Graph) -> Graph {
    loop {
        let before = graph.clone();
        graph.retain(|module, imports| {
            imports.retain(|imported, _| before.contains_key(imported));
            !imports.is_empty() && before.values().any(|imports| imports.contains_key(module))
        });
        if graph == before {
            return graph;
        }
    }
}

#[test]
fn modules_have_no_import_cycles() {
    let mut modules = Vec::new();
    read_modules(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src"), &[], &mut modules);

    for directory in DIRECTORIES {
        let graph = graph(&modules, directory);
        assert!(!graph.is_empty(), "no imports were found in {directory:?}");
        let cycles = cycles(graph);
        assert!(cycles.is_empty(), "these imports in {directory:?} form a cycle: {cycles:#?}");
    }
}

#[test]
fn cycles_are_found_through_groups_relative_paths_and_expressions() {
    let modules = [
        ("a/inner", "use crate::{leaf::{self, X as Y}, b::Z,\n};"),
        ("b", "use super::c::*;"),
        ("c", "fn f() { crate::a::g::<u8>() }"),
        ("leaf", "/// See [`crate::a`].\n#[cfg(test)]\nmod tests { use crate::b; }"),
        ("root", "use crate::a;"),
    ];
    let modules =
        modules.map(|(path, source)| (path.split('/').map(str::to_owned).collect(), source.to_owned()));

    assert_eq!(cycles(graph(&modules, &[])).into_keys().collect::<Vec<_>>(), ["a", "b", "c"]);
}
