//! Prepares the sandbox daemon, the dashboard and the pages of the manual for embedding.

use std::fmt::Write as _;
use std::io::Write as _;
use std::path::PathBuf;
use std::{env, fs};

use flate2::Compression;
use flate2::write::GzEncoder;

mod daemon;
mod dashboard;
mod manual;

/// A static file that nodes serve.
struct File {
    path: String,
    media_type: &'static str,
    content: Vec<u8>,
}

fn main() {
    let manifest_dir = PathBuf::from(env::var("CARGO_MANIFEST_DIR").expect("set by cargo"));
    let workspace = manifest_dir.ancestors().nth(2).expect("node/assets is in the workspace");
    daemon::configure(workspace);
    embed("dashboard", dashboard::files(&workspace.join("node/dashboard")));
    embed("manual", manual::pages(&workspace.join("docs")));
}

/// Writes the gzipped files to `OUT_DIR`, and generates `NAME.rs`, which includes them.
fn embed(name: &str, files: Vec<File>) {
    let out_dir = PathBuf::from(env::var("OUT_DIR").expect("set by cargo"));
    let mut source = "static FILES: &[File] = &[\n".to_owned();
    for (index, File { path, media_type, content }) in files.into_iter().enumerate() {
        let compressed = out_dir.join(format!("{name}-{index}.gz"));
        let file = fs::File::create(&compressed).expect("write a compressed file");
        let mut encoder = GzEncoder::new(file, Compression::best());
        encoder.write_all(&content).expect("compress");
        encoder.finish().expect("compress");
        writeln!(
            source,
            "File {{ path: {path:?}, media_type: {media_type:?}, gzipped: include_bytes!({compressed:?}) }},"
        )
        .expect("writing to a String cannot fail");
    }
    source.push_str("];\n");
    fs::write(out_dir.join(format!("{name}.rs")), source).expect("write the list of files");
}

/// Returns the directory in which cargo puts this build's binaries. `OUT_DIR` is `<profile>/build/<crate>/out`.
fn profile_dir() -> PathBuf {
    let out_dir = PathBuf::from(env::var("OUT_DIR").expect("set by cargo"));
    out_dir.ancestors().nth(3).expect("OUT_DIR is three levels below the profile").to_owned()
}

/// Returns a directory that all profiles share.
fn shared_dir(name: &str) -> PathBuf {
    profile_dir().with_file_name(name)
}
