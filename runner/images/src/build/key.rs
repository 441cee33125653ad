//! Cache keys of steps: a hash of everything that a step's layer depends on.

use atoll_runtime::{Digest, Layer};
use ring::digest::{Context, SHA256};

use super::BuildError;
use super::copy::Fetched;
use super::host::StepOutput;
use super::instruction::Network;
use super::plan::{CopyStep, DirStep, RunStep};
use super::selection::Selection;

/// Must change whenever the same step starts to produce a different layer.
const CACHE_VERSION: &[u8] = b"atoll build 3";

pub struct Key(Context);

impl Key {
    fn new(kind: &str) -> Key {
        let mut key = Key(Context::new(&SHA256));
        key.field(CACHE_VERSION);
        key.field(kind.as_bytes());
        key
    }

    /// Returns the key of a stage's base layers, from which all its step keys derive. It includes the owner,
    /// because shared cache hits would reveal what other owners have built.
    pub fn base(owner: &str, layers: &[Layer]) -> Digest {
        let mut key = Key::new("base");
        key.field(owner.as_bytes());
        for layer in layers {
            key.field(layer.diff_id.to_string().as_bytes());
        }
        key.digest()
    }

    pub fn dir(parent: &Digest, dir: &DirStep) -> Digest {
        let mut key = Key::new("dir");
        key.field(parent.to_string().as_bytes());
        key.list([&dir.path].into_iter().chain(&dir.owner).map(String::as_str));
        key.digest()
    }

    /// Returns the key of a RUN. `mount_digests` has one digest per mount source, which excludes the contents
    /// of cache mounts.
    pub fn run(parent: &Digest, run: &RunStep, mount_digests: &[Digest]) -> Digest {
        let mut key = Key::new("run");
        key.field(parent.to_string().as_bytes());
        key.list(run.argv.iter().map(String::as_str));
        key.list(run.env.iter().flat_map(|(name, value)| [name.as_str(), value]));
        key.list([run.user.as_str(), &run.work_dir]);
        key.field(match run.network {
            Network::Open => b"open",
            Network::Blocked => b"blocked",
        });
        for (mount, digest) in run.mounts.iter().zip(mount_digests) {
            key.field(format!("{:?} {}", mount.kind, mount.target).as_bytes());
            key.field(digest.to_string().as_bytes());
        }
        key.digest()
    }

    /// Returns the digest of a bind mount of the build context.
    pub fn context_mount(selection: &Selection<'_>) -> Result<Digest, BuildError> {
        let mut key = Key::new("seen");
        selection.digest(|part| key.field(part))?;
        Ok(key.digest())
    }

    /// Returns the digest of a mount of a stage or image.
    pub fn image_mount(from: &Digest, source: &str) -> Digest {
        let mut key = Key::new("seen in");
        key.list([from.to_string().as_str(), source]);
        key.digest()
    }

    /// Returns the key of a `RUN --mount=type=cache` directory. Cache mounts are never shared between owners.
    pub fn cache_mount(owner: &str, id: &str) -> Digest {
        let mut key = Key::new("folder");
        key.list([owner, id]);
        key.digest()
    }

    /// Returns the key of a COPY from the build context.
    pub fn copy(
        parent: &Digest,
        copy: &CopyStep,
        fetched: &[Fetched],
        selection: &Selection<'_>,
    ) -> Result<Digest, BuildError> {
        let mut key = Key::copy_common("copy", parent, copy);
        for Fetched { name, sha256, mtime_s, .. } in fetched {
            key.field(format!("{name} {mtime_s}").as_bytes());
            key.field(sha256);
        }
        selection.digest(|part| key.field(part))?;
        Ok(key.digest())
    }

    /// Returns the key of a COPY from the stage or image whose key is `from`.
    pub fn copy_from(parent: &Digest, copy: &CopyStep, from: &Digest) -> Digest {
        let mut key = Key::copy_common("copy from", parent, copy);
        key.field(from.to_string().as_bytes());
        key.list(copy.sources.iter().map(String::as_str));
        key.digest()
    }

    /// Returns the parent key for the next step. It includes the step's output: a rerun may produce a
    /// different layer, which must invalidate the steps cached on top of the old layer.
    pub fn after(step: &Digest, output: &StepOutput) -> Digest {
        let mut key = Key::new("after");
        key.field(step.to_string().as_bytes());
        key.field(output.map(|layer| layer.diff_id.to_string()).unwrap_or_default().as_bytes());
        key.digest()
    }

    fn copy_common(kind: &str, parent: &Digest, copy: &CopyStep) -> Key {
        let mut key = Key::new(kind);
        key.field(parent.to_string().as_bytes());
        key.list(copy.inline.iter().flat_map(|(name, body)| [name.as_str(), body]));
        let CopyStep { dest, chown, chmod, link, unpack, unpack_urls, parents, exclude, archive, .. } = copy;
        let flags = (dest, chown, chmod, link, unpack, unpack_urls, parents, exclude, archive.is_some());
        key.field(format!("{flags:?}").as_bytes());
        key
    }

    fn list<'a>(&mut self, items: impl IntoIterator<Item = &'a str>) {
        let items: Vec<&str> = items.into_iter().collect();
        self.field(&(items.len() as u64).to_le_bytes());
        items.into_iter().for_each(|item| self.field(item.as_bytes()));
    }

    /// Hashes a length-prefixed field, so that field boundaries are unambiguous.
    fn field(&mut self, bytes: &[u8]) {
        self.0.update(&(bytes.len() as u64).to_le_bytes());
        self.0.update(bytes);
    }

    fn digest(self) -> Digest {
        let mut bytes = [0; 32];
        bytes.copy_from_slice(self.0.finish().as_ref());
        Digest::new(bytes)
    }
}
