//! The dashboard's files: those that `deploy/dashboard.sh` has left in `dist`. Where it has not run, as under
//! `cargo install`, npm makes them below the target folder. Without npm the program is built all the same.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs, io};

use super::{File, shared_dir};

/// What npm and the script leave among the sources.
const NO_SOURCES: [&str; 2] = ["node_modules", "dist"];

pub fn files(sources: &Path) -> Vec<File> {
    println!("cargo::rerun-if-env-changed=ATOLL_DASHBOARD");
    if env::var("ATOLL_DASHBOARD").is_ok_and(|wish| wish == "skip") {
        return Vec::new();
    }
    let dist = sources.join("dist");
    if dist.join("index.html").exists() {
        println!("cargo::rerun-if-changed={}", dist.display());
        return read(&dist);
    }
    println!("cargo::rerun-if-changed={}", sources.display());
    match make(sources) {
        Ok(made) => read(&made),
        Err(error) => {
            println!("cargo::warning=this atoll will have no dashboard: {error}");
            // A file that is not there has cargo run this again next time, when npm may work.
            println!("cargo::rerun-if-changed={}", dist.join("index.html").display());
            Vec::new()
        }
    }
}

/// In a copy, as a build must leave its sources alone. Once for the same sources.
fn make(sources: &Path) -> io::Result<PathBuf> {
    let inputs: Vec<(String, Vec<u8>)> = list(sources)
        .into_iter()
        .map(|path| fs::read(sources.join(&path)).map(|content| (path, content)))
        .collect::<io::Result<_>>()?;
    let mut hasher = DefaultHasher::new();
    inputs.hash(&mut hasher);
    let made = shared_dir("dashboard").join(format!("{:016x}", hasher.finish()));
    if made.exists() {
        return Ok(made);
    }
    let copy = made.with_extension(std::process::id().to_string());
    let outcome = make_in(&copy, &inputs).and_then(|()| fs::rename(copy.join("dist"), &made));
    let _ = fs::remove_dir_all(&copy);
    // A build of another profile may have been quicker.
    if made.exists() { Ok(made) } else { outcome.map(|()| made) }
}

fn make_in(copy: &Path, inputs: &[(String, Vec<u8>)]) -> io::Result<()> {
    for (path, content) in inputs {
        let path = copy.join(path);
        fs::create_dir_all(path.parent().expect("it is in the copy"))?;
        fs::write(path, content)?;
    }
    npm(copy, &["ci", "--include=dev", "--no-audit", "--no-fund"])?;
    // Without `prebuild`, whose checks are for those who change the sources.
    npm(copy, &["run", "--ignore-scripts", "build"])
}

fn npm(folder: &Path, arguments: &[&str]) -> io::Result<()> {
    // Cargo takes what comes on standard output for orders.
    let status = Command::new("npm").current_dir(folder).args(arguments).stdout(io::stderr()).status();
    match status {
        Ok(status) if status.success() => Ok(()),
        Ok(_) => Err(io::Error::other(format!("`npm {}` failed; cargo -vv shows why", arguments.join(" ")))),
        Err(error) => Err(io::Error::other(format!("npm cannot be run: {error}"))),
    }
}

fn read(dist: &Path) -> Vec<File> {
    let read = |path: String| {
        let content = fs::read(dist.join(&path)).expect("read a file of the dashboard");
        File { media_type: media_type(&path), path, content }
    };
    list(dist).into_iter().map(read).collect()
}

/// Relative paths of all files in their order, without those that begin with a dot.
fn list(root: &Path) -> Vec<String> {
    let (mut files, mut folders) = (Vec::new(), vec![root.to_owned()]);
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder).expect("list the dashboard's files") {
            let path = entry.expect("list the dashboard's files").path();
            let relative = path.strip_prefix(root).expect("it is in there").to_str().expect("our own names");
            if relative.starts_with('.') || NO_SOURCES.contains(&relative) {
                continue;
            }
            if path.is_dir() { folders.push(path) } else { files.push(relative.to_owned()) }
        }
    }
    files.sort();
    files
}

fn media_type(path: &str) -> &'static str {
    match path.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("js") => "text/javascript; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        Some(other) => {
            panic!("what is a .{other} file for a browser? Say it in node/assets/build/dashboard.rs")
        }
        None => panic!("{path} has no extension"),
    }
}
