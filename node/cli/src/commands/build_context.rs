//! Packs and uploads a Dockerfile's build context. The tar archive is reproducible, so an unchanged context
//! is uploaded to a cluster only once.

use std::ffi::OsStr;
use std::fs::{self, File, Metadata};
use std::io::{self, Read, Seek, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use atoll_images::build::{IGNORE_FILE, Ignore, uses_context};
use futures_util::TryStreamExt;
use reqwest::header::CONTENT_LENGTH;
use reqwest::{Body, Method};
use ring::digest;
use serde::Deserialize;
use serde_json::{Value, json};
use tar::{Builder, EntryType, Header};
use tokio_util::io::ReaderStream;

use crate::client::responses::Link;
use crate::client::{Client, LONG_TIMEOUT};
use crate::{input, progress};

/// The largest build context that nodes accept.
const MAX_CONTEXT_BYTES: u64 = 1 << 30;

/// Uploads the build context, if there is one, and returns the API's `buildInfo` object.
pub async fn build_info(client: &Client, dockerfile: &Path, context: Option<PathBuf>) -> Result<Value> {
    let text = input::read_text(dockerfile)?;
    let dir = match context {
        Some(dir) => Some(dir),
        // Ignore parse errors here. The node reports them in more detail.
        None if !uses_context(&text).unwrap_or(false) => None,
        None => Some(match dockerfile.parent() {
            Some(parent) if !parent.as_os_str().is_empty() => parent.to_owned(),
            _ => PathBuf::from("."),
        }),
    };
    let hashes = match dir {
        None => vec![],
        Some(dir) => {
            let dockerfile_ignore = with_suffix(dockerfile, IGNORE_FILE);
            let packing = tokio::task::spawn_blocking(move || pack(&dir, &dockerfile_ignore));
            let packed = progress::with_spinner("packing the build context", packing).await??;
            vec![client.idempotent(async || upload(client, &packed).await).await?]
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

struct PackedContext {
    tar: File,
    bytes: u64,
    sha256: String,
}

/// Archives `dir`. If `dockerfile_ignore` exists, it replaces the directory's `.dockerignore`.
fn pack(dir: &Path, dockerfile_ignore: &Path) -> Result<PackedContext> {
    let file = if dockerfile_ignore.exists() { dockerfile_ignore.to_owned() } else { dir.join(IGNORE_FILE) };
    let rules = match fs::read(&file) {
        Ok(rules) => rules,
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        Err(error) => return Err(error).with_context(|| format!("read {}", file.display())),
    };
    let ignore =
        Ignore::from_bytes(&rules).map_err(|reason| anyhow::anyhow!("{}: {reason}", file.display()))?;
    let out = HashingWriter {
        file: tempfile::tempfile()?,
        sha256: digest::Context::new(&digest::SHA256),
        bytes: 0,
    };
    // Omit an overridden `.dockerignore`, or the node would apply its rules as well.
    let omit_ignore_file = file == dockerfile_ignore;
    let mut packer = Packer { dir, ignore, omit_ignore_file, tar: Builder::new(out) };
    packer.add_all(Path::new(""), false)?;
    let HashingWriter { mut file, sha256, bytes } =
        packer.tar.into_inner().context("write the build context")?;
    file.rewind()?;
    Ok(PackedContext { tar: file, bytes, sha256: hex::encode(sha256.finish()) })
}

struct Packer<'a> {
    dir: &'a Path,
    ignore: Ignore,
    omit_ignore_file: bool,
    tar: Builder<HashingWriter>,
}

impl Packer<'_> {
    /// Recursively adds `subdir`, which is relative to the context. An ignored directory is only searched for
    /// `!` exceptions.
    fn add_all(&mut self, subdir: &Path, is_ignored: bool) -> Result<()> {
        let dir = self.dir.join(subdir);
        let error_context = || format!("read {} (you can exclude it in {IGNORE_FILE})", dir.display());
        let entries = match fs::read_dir(&dir) {
            Err(_) if is_ignored => return Ok(()),
            entries => entries.with_context(error_context)?,
        };
        let mut names = Vec::new();
        for entry in entries {
            names.push(entry.with_context(error_context)?.file_name());
        }
        names.sort();
        for name in names {
            let path = join_with_slash(subdir, &name);
            if self.omit_ignore_file && path.as_os_str() == IGNORE_FILE {
                continue;
            }
            let metadata = fs::symlink_metadata(self.dir.join(&path)).with_context(error_context)?;
            let is_ignored = self.ignore.is_ignored(path.as_os_str().as_encoded_bytes());
            if !is_ignored {
                self.add(&path, &metadata)?;
            }
            if metadata.is_dir() && (!is_ignored || self.ignore.has_exceptions()) {
                self.add_all(&path, is_ignored)?;
            }
        }
        Ok(())
    }

    /// Adds an entry without its owner or timestamps, so that a fresh clone produces the same archive.
    fn add(&mut self, path: &Path, metadata: &Metadata) -> Result<()> {
        let source = self.dir.join(path);
        let error_context =
            || format!("add {} to the build context (you can exclude it in {IGNORE_FILE})", source.display());
        let mut header = Header::new_gnu();
        header.set_mode(mode_of(metadata));
        header.set_size(0);
        if metadata.is_dir() {
            header.set_entry_type(EntryType::Directory);
            self.tar.append_data(&mut header, path, io::empty()).with_context(error_context)
        } else if metadata.is_symlink() {
            header.set_entry_type(EntryType::Symlink);
            let target = fs::read_link(&source).with_context(error_context)?;
            self.tar.append_link(&mut header, path, target).with_context(error_context)
        } else if metadata.is_file() {
            header.set_size(metadata.len());
            let file = File::open(&source).with_context(error_context)?;
            // Pad or truncate the content, so that the archive stays well-formed if the file changes while it
            // is read.
            let content = file.take(metadata.len()).chain(io::repeat(0)).take(metadata.len());
            self.tar.append_data(&mut header, path, content).with_context(error_context)
        } else {
            // Skip sockets and other special files.
            Ok(())
        }
    }
}

/// Ignore rules separate directories with `/`, also on Windows.
fn join_with_slash(dir: &Path, name: &OsStr) -> PathBuf {
    let separator = if dir.as_os_str().is_empty() { "" } else { "/" };
    [dir.as_os_str(), name].join(OsStr::new(separator)).into()
}

#[cfg(unix)]
fn mode_of(metadata: &Metadata) -> u32 {
    std::os::unix::fs::PermissionsExt::mode(&metadata.permissions()) & 0o7777
}

/// Windows has no executable bit, so every file gets it, as with Docker.
#[cfg(windows)]
fn mode_of(_: &Metadata) -> u32 {
    0o755
}

struct HashingWriter {
    file: File,
    sha256: digest::Context,
    bytes: u64,
}

impl Write for HashingWriter {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        let written = self.file.write(buffer)?;
        self.sha256.update(&buffer[..written]);
        self.bytes += written as u64;
        if self.bytes > MAX_CONTEXT_BYTES {
            let limit = MAX_CONTEXT_BYTES >> 30;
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

#[derive(Deserialize)]
struct Upload {
    id: String,
    state: String,
    parts: Vec<Link>,
}

/// Uploads the archive and returns its SHA-256 hash, which identifies it in build requests.
async fn upload(client: &Client, packed: &PackedContext) -> Result<String> {
    let (mut tar, bytes, sha256) = (packed.tar.try_clone()?, packed.bytes, packed.sha256.clone());
    tar.rewind()?;
    let spec = json!({ "bytes": bytes, "sha256": sha256 });
    let created: Upload = client.post("/v2/build-contexts", spec).await?;
    if created.state == "ready" {
        return Ok(sha256);
    }
    let [part] = created.parts.as_slice() else { bail!("the response has no address for the build context") };
    let bar = progress::upload_bar("sending the build context:", bytes);
    let stream_bar = bar.clone();
    let chunks = ReaderStream::with_capacity(tokio::fs::File::from_std(tar), 256 * 1024)
        .inspect_ok(move |chunk| stream_bar.inc(chunk.len() as u64));
    // The URL is presigned, so the API key is not sent.
    let url = part.url.as_str();
    let put =
        client.request_without_auth(Method::PUT, url).header(CONTENT_LENGTH, bytes).timeout(LONG_TIMEOUT);
    // Errors name the URL, so its signature is omitted.
    let unsigned = url.split_once('?').map_or(url, |(unsigned, _)| unsigned);
    let response = client.execute(put.body(Body::wrap_stream(chunks)), unsigned).await;
    bar.finish_and_clear();
    let response = response.context("send the build context")?;
    ensure!(
        response.status().is_success(),
        "the build context was refused with status {}",
        response.status()
    );
    let path = format!("/v2/build-contexts/{}/complete", created.id);
    client.send(Method::POST, &path, Some(json!({}))).await?;
    Ok(sha256)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dir_with_files(files: &[(&str, &str)]) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        for (path, content) in files {
            let path = dir.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, content).unwrap();
        }
        dir
    }

    fn names(packed: PackedContext) -> Vec<String> {
        let mut tar = tar::Archive::new(packed.tar);
        let name =
            |entry: io::Result<tar::Entry<'_, File>>| entry.unwrap().path().unwrap().display().to_string();
        tar.entries().unwrap().map(name).collect()
    }

    #[test]
    fn ignored_files_are_excluded() {
        let files = [
            (".dockerignore", "node_modules\nbuild\n!build/keep\n*.log\n"),
            ("a.log", ""),
            ("app/main.py", "print(1)"),
            ("build/drop", ""),
            ("build/keep", ""),
            ("node_modules/x/y", ""),
        ];
        let dir = dir_with_files(&files);

        let packed = pack(dir.path(), Path::new("/none")).unwrap();

        assert_eq!(names(packed), [".dockerignore", "app", "app/main.py", "build/keep"]);
    }

    #[test]
    fn dockerfile_specific_ignore_file_takes_precedence() {
        let dir = dir_with_files(&[
            (".dockerignore", "a\n"),
            ("Dockerfile.dockerignore", "b\n"),
            ("a", ""),
            ("b", ""),
        ]);
        let ignore_file = with_suffix(&dir.path().join("Dockerfile"), IGNORE_FILE);

        assert_eq!(names(pack(dir.path(), &ignore_file).unwrap()), ["Dockerfile.dockerignore", "a"]);
    }

    #[test]
    fn hash_depends_on_content_but_not_mtime() {
        let files = [("a/b", "1"), ("c", "2")];
        let (first, second) = (dir_with_files(&files), dir_with_files(&files));
        File::open(first.path().join("c")).unwrap().set_modified(std::time::SystemTime::UNIX_EPOCH).unwrap();

        let hash = |dir: &tempfile::TempDir| pack(dir.path(), Path::new("/none")).unwrap().sha256;

        assert_eq!(hash(&first), hash(&second));
        fs::write(second.path().join("c"), "3").unwrap();
        assert_ne!(hash(&first), hash(&second));
    }
}
