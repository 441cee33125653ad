//! Packs and uploads a Dockerfile's build context. The tar archive is reproducible, so an unchanged context
//! is uploaded to a cluster only once.

use std::fs::{self, File, Metadata};
use std::io::{self, Read, Seek, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use atoll_images::build::{IGNORE_FILE, Ignore, uses_context};
use futures_util::TryStreamExt;
use reqwest::header::CONTENT_LENGTH;
use reqwest::{Body, Method};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tar::{Builder, EntryType, Header};
use tokio_util::io::ReaderStream;

use crate::client::{Client, LONG, text};
use crate::progress;

/// The largest build context that nodes accept.
const BYTES_MAX: u64 = 1 << 30;

/// Uploads the build context, if there is one, and returns the API's `buildInfo` object.
pub async fn build_info(client: &Client, dockerfile: &Path, context: Option<PathBuf>) -> Result<Value> {
    let text = fs::read_to_string(dockerfile).with_context(|| format!("read {}", dockerfile.display()))?;
    let folder = match context {
        Some(folder) => Some(folder),
        // Ignore parse errors here. The node reports them in more detail.
        None if !uses_context(&text).unwrap_or(false) => None,
        None => Some(match dockerfile.parent() {
            Some(parent) if !parent.as_os_str().is_empty() => parent.to_owned(),
            _ => PathBuf::from("."),
        }),
    };
    let hashes = match folder {
        None => vec![],
        Some(folder) => {
            let own_ignore = with_suffix(dockerfile, IGNORE_FILE);
            let packing = tokio::task::spawn_blocking(move || pack(&folder, &own_ignore));
            let packed = progress::during("packing the build context", packing).await??;
            vec![send(client, packed).await?]
        }
    };
    Ok(json!({ "dockerfileContent": text, "contextHashes": hashes }))
}

/// Appends `suffix` to the file name, as in `Dockerfile.dockerignore`.
fn with_suffix(dockerfile: &Path, suffix: &str) -> PathBuf {
    let mut name = dockerfile.as_os_str().to_owned();
    name.push(suffix);
    PathBuf::from(name)
}

struct Packed {
    tar: File,
    bytes: u64,
    sha256: String,
}

/// Archives `dir`. If `dockerfile_ignore` exists, it replaces the directory's `.dockerignore`.
fn pack(folder: &Path, own_ignore: &Path) -> Result<Packed> {
    let file = if own_ignore.exists() { own_ignore.to_owned() } else { folder.join(IGNORE_FILE) };
    let rules = match fs::read_to_string(&file) {
        Ok(rules) => rules,
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        Err(error) => return Err(error).with_context(|| format!("read {}", file.display())),
    };
    let ignore = Ignore::parse(&rules).map_err(|reason| anyhow::anyhow!("{}: {reason}", file.display()))?;
    let out = Hashing { file: tempfile::tempfile()?, sha256: Sha256::new(), bytes: 0 };
    // Omit an overridden `.dockerignore`, or the node would apply its rules as well.
    let skips_rules = file == own_ignore;
    let mut packing = Packing { folder, ignore, skips_rules, tar: Builder::new(out) };
    packing.add_all(Path::new(""), false)?;
    let Hashing { mut file, sha256, bytes } = packing.tar.into_inner().context("write the build context")?;
    file.rewind()?;
    Ok(Packed { tar: file, bytes, sha256: hex::encode(sha256.finalize()) })
}

struct Packing<'a> {
    folder: &'a Path,
    ignore: Ignore,
    skips_rules: bool,
    tar: Builder<Hashing>,
}

impl Packing<'_> {
    /// Recursively adds `subdir`, which is relative to the context. An ignored directory is only searched for
    /// `!` exceptions.
    fn add_all(&mut self, below: &Path, is_hidden: bool) -> Result<()> {
        let folder = self.folder.join(below);
        let reading = || format!("read {} (you can exclude it in {IGNORE_FILE})", folder.display());
        let entries = match fs::read_dir(&folder) {
            Err(_) if is_hidden => return Ok(()),
            entries => entries.with_context(reading)?,
        };
        let mut names = Vec::new();
        for entry in entries {
            names.push(entry.with_context(reading)?.file_name());
        }
        names.sort();
        for name in names {
            let path = below.join(name);
            if self.skips_rules && path.as_os_str() == IGNORE_FILE {
                continue;
            }
            let metadata = fs::symlink_metadata(self.folder.join(&path)).with_context(reading)?;
            let is_hidden = self.ignore.hides(path.as_os_str().as_bytes());
            if !is_hidden {
                self.add(&path, &metadata)?;
            }
            if metadata.is_dir() && (!is_hidden || self.ignore.has_exceptions()) {
                self.add_all(&path, is_hidden)?;
            }
        }
        Ok(())
    }

    /// Adds an entry without its owner or timestamps, so that a fresh clone produces the same archive.
    fn add(&mut self, path: &Path, metadata: &Metadata) -> Result<()> {
        let source = self.folder.join(path);
        let adding =
            || format!("add {} to the build context (you can exclude it in {IGNORE_FILE})", source.display());
        let mut header = Header::new_gnu();
        header.set_mode(metadata.permissions().mode() & 0o7777);
        header.set_size(0);
        if metadata.is_dir() {
            header.set_entry_type(EntryType::Directory);
            self.tar.append_data(&mut header, path, io::empty()).with_context(adding)
        } else if metadata.is_symlink() {
            header.set_entry_type(EntryType::Symlink);
            let target = fs::read_link(&source).with_context(adding)?;
            self.tar.append_link(&mut header, path, target).with_context(adding)
        } else if metadata.is_file() {
            header.set_size(metadata.len());
            let file = File::open(&source).with_context(adding)?;
            // Pad or truncate the content, so that the archive stays well-formed if the file changes while it
            // is read.
            let content = file.take(metadata.len()).chain(io::repeat(0)).take(metadata.len());
            self.tar.append_data(&mut header, path, content).with_context(adding)
        } else {
            // Skip sockets and other special files.
            Ok(())
        }
    }
}

struct Hashing {
    file: File,
    sha256: Sha256,
    bytes: u64,
}

impl Write for Hashing {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        let written = self.file.write(buffer)?;
        self.sha256.update(&buffer[..written]);
        self.bytes += written as u64;
        if self.bytes > BYTES_MAX {
            let limit = BYTES_MAX >> 30;
            return Err(io::Error::other(format!(
                "the build context exceeds {limit} GiB; exclude files in {IGNORE_FILE}, or pass a smaller --context"
            )));
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// Uploads the archive and returns its SHA-256 hash, which identifies it in build requests.
async fn send(client: &Client, Packed { tar, bytes, sha256 }: Packed) -> Result<String> {
    let spec = json!({ "bytes": bytes, "sha256": sha256 });
    let begun = client.send(Method::POST, "/v2/build-contexts", Some(spec)).await?;
    if begun["state"] == "ready" {
        return Ok(sha256);
    }
    let [part] = begun["parts"].as_array().map(Vec::as_slice).unwrap_or_default() else {
        bail!("the response has no address for the build context")
    };
    let line = progress::sending("sending the build context:", bytes);
    let sent = line.clone();
    let chunks = ReaderStream::with_capacity(tokio::fs::File::from_std(tar), 256 * 1024)
        .inspect_ok(move |chunk| sent.inc(chunk.len() as u64));
    // The URL is presigned, so the API key is not sent.
    let put = client.plain(Method::PUT, text(part, "url")?).header(CONTENT_LENGTH, bytes).timeout(LONG);
    let answer = put.body(Body::wrap_stream(chunks)).send().await;
    line.finish_and_clear();
    let answer = answer.map_err(reqwest::Error::without_url).context("send the build context")?;
    ensure!(answer.status().is_success(), "the build context was refused with status {}", answer.status());
    let path = format!("/v2/build-contexts/{}/complete", text(&begun, "id")?);
    client.send(Method::POST, &path, Some(json!({}))).await?;
    Ok(sha256)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn world(files: &[(&str, &str)]) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        for (path, content) in files {
            let path = dir.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, content).unwrap();
        }
        dir
    }

    fn names(packed: Packed) -> Vec<String> {
        let mut tar = tar::Archive::new(packed.tar);
        let name =
            |entry: io::Result<tar::Entry<'_, File>>| entry.unwrap().path().unwrap().display().to_string();
        tar.entries().unwrap().map(name).collect()
    }

    #[test]
    fn what_is_ignored_is_left_out() {
        let files = [
            (".dockerignore", "node_modules\nbuild\n!build/keep\n*.log\n"),
            ("a.log", ""),
            ("app/main.py", "print(1)"),
            ("build/drop", ""),
            ("build/keep", ""),
            ("node_modules/x/y", ""),
        ];
        let dir = world(&files);

        let packed = pack(dir.path(), Path::new("/none")).unwrap();

        assert_eq!(names(packed), [".dockerignore", "app", "app/main.py", "build/keep"]);
    }

    #[test]
    fn a_dockerfile_may_have_rules_of_its_own() {
        let dir =
            world(&[(".dockerignore", "a\n"), ("Dockerfile.dockerignore", "b\n"), ("a", ""), ("b", "")]);
        let own = with_suffix(&dir.path().join("Dockerfile"), IGNORE_FILE);

        assert_eq!(names(pack(dir.path(), &own).unwrap()), ["Dockerfile.dockerignore", "a"]);
    }

    #[test]
    fn equal_files_are_an_equal_context() {
        let files = [("a/b", "1"), ("c", "2")];
        let (one, other) = (world(&files), world(&files));
        File::open(one.path().join("c")).unwrap().set_modified(std::time::SystemTime::UNIX_EPOCH).unwrap();

        let hash = |dir: &tempfile::TempDir| pack(dir.path(), Path::new("/none")).unwrap().sha256;

        assert_eq!(hash(&one), hash(&other));
        fs::write(other.path().join("c"), "3").unwrap();
        assert_ne!(hash(&one), hash(&other));
    }
}
