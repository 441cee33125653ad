//! Lists a project's source files, for servers that analyse only open documents.

use std::path::{Path, PathBuf};

/// Maximum number of entries per walk, to keep it short.
const ENTRIES_MAX: usize = 20_000;
/// Directories with dependencies or generated files.
const SKIPPED_DIRS: [&str; 6] = ["node_modules", "__pycache__", "site-packages", "venv", "target", "dist"];

/// Returns up to `files_max` files with one of the extensions, breadth-first. Symlinks are not followed.
pub fn sources(root: &Path, extensions: &[&str], files_max: usize) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut entries_left = ENTRIES_MAX;
    let mut level = vec![root.to_owned()];
    while !level.is_empty() {
        let mut next_level = Vec::new();
        for dir in level {
            let mut names: Vec<_> =
                std::fs::read_dir(&dir).into_iter().flatten().flatten().take(entries_left).collect();
            entries_left -= names.len();
            names.sort_by_key(|entry| entry.file_name());
            for entry in names {
                let (name, path) = (entry.file_name(), entry.path());
                let Some(name) = name.to_str().filter(|name| !name.starts_with('.')) else { continue };
                match entry.file_type() {
                    Ok(kind) if kind.is_dir() && !SKIPPED_DIRS.contains(&name) => next_level.push(path),
                    Ok(kind) if kind.is_file() && has_extension(extensions, &path) => found.push(path),
                    Ok(_) | Err(_) => {}
                }
                if found.len() >= files_max {
                    return found;
                }
            }
        }
        level = next_level;
    }
    found
}

fn has_extension(extensions: &[&str], path: &Path) -> bool {
    path.extension().and_then(|extension| extension.to_str()).is_some_and(|ext| extensions.contains(&ext))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sources_are_listed_breadth_first_without_dependencies() {
        let dir = tempfile::tempdir().unwrap();
        for path in ["b/deep.py", "a.py", "a.txt", "node_modules/x.py", ".git/x.py", "b/c/deeper.py"] {
            let path = dir.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, "").unwrap();
        }
        std::os::unix::fs::symlink("/", dir.path().join("everything")).unwrap();

        let found = sources(dir.path(), &["py"], 9);

        let names: Vec<_> =
            found.iter().map(|path| path.strip_prefix(dir.path()).unwrap().to_str().unwrap()).collect();
        assert_eq!(names, ["a.py", "b/deep.py", "b/c/deeper.py"]);
        assert_eq!(sources(dir.path(), &["py"], 2).len(), 2);
    }
}
