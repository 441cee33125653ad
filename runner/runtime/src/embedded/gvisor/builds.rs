//! Keeps a copy of each gVisor build that sandboxes have run on. Saved memory can only be restored by the build
//! that wrote it or by one of the [`SUBSTITUTES`], and an upgrade may replace the installed binaries at any time.
//!
//! ```text
//! <state>/gvisor/<release id>/    mounted in sandboxes; its modification time is that of its last use
//!     runsc  gvisor-bin/          the binaries, whose digest is the release ID
//!     flags  version              what runsc reports, because it cannot be asked here if the disk is mounted noexec
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::SystemTime;

use parking_lot::Mutex;

use super::release::{Release, ReleaseCache, is_digest, sidecars_in};
use super::{PASS_FD, RUNSC, SIDECAR_DIR, supported_flags};
use crate::embedded::sys::SYSTEM_PATH;

/// How many builds are kept although no running or suspended sandbox needs them. They serve the memory in
/// checkpoints and snapshots, which the runner does not know of.
const UNUSED_BUILDS_MAX: usize = 4;
const FLAGS_FILE: &str = "flags";
const VERSION_FILE: &str = "version";
const PARTIAL_DIR: &str = "partial";
/// The version of the build that `deploy/gvisor.sh` makes.
pub(super) const INCLUDED_VERSION: &str = "v0.0.0-20261203234649-79e94b173005+atoll.modified.2";
const BUILD_OF_0_4_0: Released = Released {
    id: "7d0f9d1bcef1bb2ce4795edf6ea4a2d2805ceb1a8d44551960ca137f39029277",
    version: "v0.0.0-20261203234649-79e94b173005",
};
const BUILD_OF_0_5_0: Released = Released {
    id: "730527798f414c57fc09b7d13c866bf45c4f410b5dd603f17b6799ad768ccdf9",
    version: "v0.0.0-20261203234649-79e94b173005+atoll.modified",
};
/// In order of preference.
const SUBSTITUTES: [Substitute; 3] = [
    Substitute { released: BUILD_OF_0_5_0, version: INCLUDED_VERSION },
    Substitute { released: BUILD_OF_0_4_0, version: INCLUDED_VERSION },
    // An upgrade from source does not replace the installed gVisor.
    Substitute { released: BUILD_OF_0_4_0, version: BUILD_OF_0_5_0.version },
];

/// A build that a release of Atoll included.
struct Released {
    /// The release ID for amd64 on Debian 12. It identifies the build on a node that has no copy of it.
    id: &'static str,
    /// Identifies a copy, whose ID depends on the architecture and the C compiler.
    version: &'static str,
}

/// A build that replaces a released one. Each restores the other's memory, so a sandbox keeps its release ID while it
/// runs on a substitute.
struct Substitute {
    released: Released,
    version: &'static str,
}

/// A build in the state directory. Its files never change.
#[derive(Debug)]
pub(crate) struct Build {
    pub(super) dir: PathBuf,
    pub(super) release: Release,
    pub(super) flags: BTreeSet<String>,
    /// `None` if the copy has no version file, and cannot be executed in place.
    version: Option<String>,
}

/// All methods block. The first use of a build hashes it, which takes a few hundred milliseconds.
#[derive(Debug)]
pub(super) struct Builds {
    dir: PathBuf,
    /// The `runsc` for new sandboxes.
    preferred: Source,
    /// The other installed builds, which may have saved memory on this node or another one.
    others: Vec<Source>,
    /// The builds that this process has verified. The lock also serializes changes to the directory.
    loaded: Mutex<BTreeMap<String, Arc<Build>>>,
}

/// An installed `runsc`.
#[derive(Debug)]
struct Source {
    path: PathBuf,
    releases: ReleaseCache,
}

impl Builds {
    pub(super) fn new(dir: PathBuf, preferred: PathBuf, others: Vec<PathBuf>) -> Builds {
        let others = others.into_iter().filter(|path| *path != preferred).map(Source::new).collect();
        Builds { dir, preferred: Source::new(preferred), others, loaded: Mutex::default() }
    }

    /// Identifies the build for new sandboxes, without copying it.
    pub(super) fn preferred_release(&self) -> io::Result<Release> {
        self.preferred.release()
    }

    /// Returns the build for new sandboxes.
    pub(super) fn preferred(&self) -> io::Result<Arc<Build>> {
        let found = self.find_exact(&self.preferred.release()?.id)?;
        found.ok_or_else(|| self.preferred.changed())
    }

    /// Returns an installed substitute, or else the build with this release ID. The substitute comes first because
    /// it has fixes that a restore needs, such as stable inode numbers.
    pub(super) fn find(&self, id: &str) -> io::Result<Option<Arc<Build>>> {
        let exact = self.find_exact(id)?;
        // The operator may have chosen the released build.
        if self.preferred.release().is_ok_and(|release| release.id == id) {
            return Ok(exact);
        }
        let version = exact.as_ref().and_then(|build| build.version.as_deref());
        let mut substitutes =
            SUBSTITUTES.iter().filter(|it| it.released.id == id || Some(it.released.version) == version);
        let source = substitutes.find_map(|substitute| {
            self.sources().find(|source| version_of(&source.path).as_deref() == Some(substitute.version))
        });
        match source {
            Some(source) => Ok(self.find_exact(&source.release()?.id)?.or(exact)),
            None => Ok(exact),
        }
    }

    fn sources(&self) -> impl Iterator<Item = &Source> {
        std::iter::once(&self.preferred).chain(&self.others)
    }

    /// Returns the build with this release ID, and marks it as used. Copies it first if it is only installed.
    fn find_exact(&self, id: &str) -> io::Result<Option<Arc<Build>>> {
        // The ID may come from another node, and is used in a path.
        if !is_digest(id) {
            return Ok(None);
        }
        let mut loaded = self.loaded.lock();
        let build = match loaded.get(id).filter(|build| build.dir.is_dir()) {
            Some(build) => build.clone(),
            None => {
                let Some(build) = self.load_or_copy(id)? else { return Ok(None) };
                let build = Arc::new(build);
                loaded.insert(id.to_owned(), build.clone());
                build
            }
        };
        File::open(&build.dir)?.set_modified(SystemTime::now())?;
        Ok(Some(build))
    }

    /// Copies a build if it is installed and has no copy yet.
    pub(super) fn keep(&self, id: &str) -> io::Result<()> {
        if !self.dir.join(id).is_dir() {
            self.find_exact(id)?;
        }
        Ok(())
    }

    /// Removes the least recently used builds in excess of [`UNUSED_BUILDS_MAX`], except those `in_use`.
    pub(super) fn collect(&self, in_use: &BTreeSet<String>) -> io::Result<()> {
        let mut loaded = self.loaded.lock();
        if !self.dir.is_dir() {
            return Ok(());
        }
        remove(&self.dir.join(PARTIAL_DIR))?;
        let mut unused = Vec::new();
        for entry in fs::read_dir(&self.dir)? {
            let entry = entry?;
            let id = entry.file_name().to_string_lossy().into_owned();
            if is_digest(&id) && !in_use.contains(&id) {
                unused.push((entry.metadata()?.modified()?, id));
            }
        }
        unused.sort();
        for (_, id) in unused.iter().rev().skip(UNUSED_BUILDS_MAX) {
            loaded.remove(id);
            remove(&self.dir.join(id))?;
            tracing::info!(%id, "removed an unused gVisor build");
        }
        Ok(())
    }

    fn load_or_copy(&self, id: &str) -> io::Result<Option<Build>> {
        if let Some(build) = load(self.dir.join(id), id)? {
            return Ok(Some(build));
        }
        for source in self.sources() {
            if let Some(release) = source.release().ok().filter(|release| release.id == id) {
                return self.copy(source, release).map(Some);
            }
        }
        Ok(None)
    }

    /// The files are not synced, because [`load`] detects a copy that a host crash has damaged.
    fn copy(&self, source: &Source, release: Release) -> io::Result<Build> {
        let runsc = source.path.canonicalize()?;
        let flags = supported_flags(&runsc).map_err(io::Error::other)?;
        let (partial, dir) = (self.dir.join(PARTIAL_DIR), self.dir.join(&release.id));
        remove(&partial)?;
        let copied = write_files(&partial, &runsc, &flags).and_then(|()| {
            if source.release()? != release {
                return Err(source.changed());
            }
            remove(&dir)?;
            fs::rename(&partial, &dir)
        });
        if copied.is_err() {
            let _ = remove(&partial);
        }
        copied.map(|()| Build::new(dir, release, flags))
    }
}

impl Build {
    fn new(dir: PathBuf, release: Release, flags: BTreeSet<String>) -> Build {
        let version =
            version_of(&dir.join(RUNSC)).or_else(|| fs::read_to_string(dir.join(VERSION_FILE)).ok());
        Build { version, dir, release, flags }
    }

    pub(super) fn is_included(&self) -> bool {
        self.version.as_deref() == Some(INCLUDED_VERSION)
    }
}

impl Source {
    fn new(path: PathBuf) -> Source {
        Source { path, releases: ReleaseCache::default() }
    }

    fn release(&self) -> io::Result<Release> {
        let runsc = self.path.canonicalize()?;
        self.releases.detect(&runsc, &runsc.with_file_name(SIDECAR_DIR))
    }

    fn changed(&self) -> io::Error {
        io::Error::other(format!("{} is being replaced; try again", self.path.display()))
    }
}

/// Reads and verifies a copy. Returns `None` if it is missing or damaged.
fn load(dir: PathBuf, id: &str) -> io::Result<Option<Build>> {
    let read = fs::read(dir.join(FLAGS_FILE)).and_then(|flags| {
        Ok((flags, ReleaseCache::default().detect(&dir.join(RUNSC), &dir.join(SIDECAR_DIR))?))
    });
    let (flags, release) = match read {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        read => read?,
    };
    let flags: BTreeSet<String> = serde_json::from_slice(&flags).unwrap_or_default();
    let is_intact = release.id == id && flags.contains(PASS_FD);
    Ok(is_intact.then(|| Build::new(dir, release, flags)))
}

pub(super) fn version_of(runsc: &Path) -> Option<String> {
    let output = Command::new(runsc).arg("--version").stdin(Stdio::null()).env_clear().output().ok()?;
    let text = String::from_utf8_lossy(&output.stdout);
    Some(text.lines().next()?.strip_prefix("runsc version ")?.to_owned())
}

fn write_files(dir: &Path, runsc: &Path, flags: &BTreeSet<String>) -> io::Result<()> {
    create_public_dir(dir)?;
    copy_binary(runsc, &dir.join(RUNSC))?;
    for sidecar in sidecars_in(&runsc.with_file_name(SIDECAR_DIR))? {
        create_public_dir(&dir.join(SIDECAR_DIR))?;
        copy_binary(&sidecar, &dir.join(SIDECAR_DIR).join(sidecar.file_name().unwrap_or_default()))?;
    }
    fs::write(dir.join(VERSION_FILE), version_of(runsc).unwrap_or_default())?;
    fs::write(dir.join(FLAGS_FILE), serde_json::to_vec(flags)?)
}

/// gVisor runs under the sandbox's user IDs, so everyone must be able to read its files.
fn create_public_dir(dir: &Path) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    fs::set_permissions(dir, Permissions::from_mode(0o755))
}

/// Uses a subprocess, because a concurrent fork could inherit a write descriptor of this process. Executing the
/// copy would then fail with `ETXTBSY`.
fn copy_binary(from: &Path, to: &Path) -> io::Result<()> {
    let mut command = Command::new("cp");
    command.env_clear().env("PATH", SYSTEM_PATH).args(["-L", "--"]).arg(from).arg(to);
    let output = command.stdin(Stdio::null()).output()?;
    match output.status.success() {
        true => fs::set_permissions(to, Permissions::from_mode(0o755)),
        false => Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim().to_owned())),
    }
}

fn remove(dir: &Path) -> io::Result<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::fake_runsc;
    use super::*;

    /// Installs a build that has `marker` as a flag and as its version, in place of the previous one.
    fn install(root: &Path, marker: &str) -> PathBuf {
        fake_runsc(&root.join("installed"), &format!("{PASS_FD} {marker}"))
    }

    fn open(root: &Path, others: &[PathBuf]) -> Builds {
        Builds::new(root.join("kept"), root.join("installed/runsc"), others.to_vec())
    }

    #[test]
    fn build_is_found_after_its_binaries_are_replaced() {
        let root = tempfile::tempdir().unwrap();
        let sidecars = install(root.path(), "first").with_file_name(SIDECAR_DIR);
        fs::create_dir(&sidecars).unwrap();
        fs::write(sidecars.join("sentry"), "first kernel").unwrap();
        let builds = open(root.path(), &[]);
        let first = builds.preferred().unwrap();

        install(root.path(), "the-second");
        fs::write(sidecars.join("sentry"), "second kernel").unwrap();

        assert!(builds.preferred().unwrap().flags.contains("the-second"));
        for builds in [builds, open(root.path(), &[])] {
            let found = builds.find(&first.release.id).unwrap().unwrap();
            assert!(found.flags.contains("first"));
            assert_eq!(fs::read(found.dir.join("gvisor-bin/sentry")).unwrap(), b"first kernel");
        }
    }

    #[test]
    fn other_installed_build_is_kept_once_a_sandbox_names_it() {
        let root = tempfile::tempdir().unwrap();
        install(root.path(), "included");
        let own = fake_runsc(&root.path().join("own"), "pass-fd own");
        let id = Source::new(own.clone()).release().unwrap().id;

        open(root.path(), std::slice::from_ref(&own)).keep(&id).unwrap();
        fs::remove_file(own).unwrap();

        assert!(open(root.path(), &[]).find(&id).unwrap().unwrap().flags.contains("own"));
    }

    #[test]
    fn missing_build_is_replaced_only_by_its_substitute() {
        for Substitute { released: Released { id, .. }, version } in SUBSTITUTES {
            let root = tempfile::tempdir().unwrap();
            let builds = open(root.path(), &[]);
            install(root.path(), "another-version");
            assert!(builds.find(id).unwrap().is_none());

            install(root.path(), version);

            assert_eq!(builds.find(id).unwrap().unwrap().dir, builds.preferred().unwrap().dir);
            assert!(builds.find(&"0".repeat(64)).unwrap().is_none());
        }
    }

    #[test]
    fn substitutes_name_the_version_that_the_script_builds() {
        let script = include_str!("../../../../../deploy/gvisor.sh");
        let value = |name: &str| script.lines().find_map(|line| line.strip_prefix(name)).unwrap();

        assert_eq!([value("VERSION="), value("SUFFIX=")].concat(), INCLUDED_VERSION);
    }

    #[test]
    fn substitute_is_preferred_to_a_copy_of_the_released_build() {
        let root = tempfile::tempdir().unwrap();
        let builds = open(root.path(), &[]);
        install(root.path(), SUBSTITUTES[0].released.version);
        let released = builds.preferred().unwrap();
        install(root.path(), "another-version");
        let other = builds.preferred().unwrap();
        let find = |build: &Build| builds.find(&build.release.id).unwrap().unwrap().dir.clone();
        assert_eq!(find(&released), released.dir);

        install(root.path(), SUBSTITUTES[0].version);

        assert_eq!(find(&released), builds.preferred().unwrap().dir);
        assert_eq!(find(&other), other.dir);
    }

    #[test]
    fn preferred_build_is_not_replaced() {
        let root = tempfile::tempdir().unwrap();
        install(root.path(), SUBSTITUTES[0].released.version);
        let flags = format!("{PASS_FD} {}", SUBSTITUTES[0].version);
        let builds = open(root.path(), &[fake_runsc(&root.path().join("included"), &flags)]);
        let preferred = builds.preferred().unwrap();

        assert_eq!(builds.find(&preferred.release.id).unwrap().unwrap().dir, preferred.dir);
    }

    #[test]
    fn unknown_and_malformed_ids_are_not_found() {
        let root = tempfile::tempdir().unwrap();
        install(root.path(), "first");
        let builds = open(root.path(), &[]);
        let known = builds.preferred().unwrap().release.id.clone();

        for id in ["0".repeat(64), String::new(), format!("../kept/{known}")] {
            assert!(builds.find(&id).unwrap().is_none(), "{id}");
        }
    }

    #[test]
    fn damaged_copy_is_replaced_or_ignored() {
        let root = tempfile::tempdir().unwrap();
        for name in [RUNSC, FLAGS_FILE] {
            install(root.path(), "first");
            let build = open(root.path(), &[]).preferred().unwrap();
            let (path, id) = (build.dir.join(name), &build.release.id);
            let intact = fs::read(&path).unwrap();

            fs::write(&path, "").unwrap();
            assert!(open(root.path(), &[]).find(id).unwrap().is_some());
            assert_eq!(fs::read(&path).unwrap(), intact);

            fs::write(&path, "").unwrap();
            install(root.path(), "second");
            assert!(open(root.path(), &[]).find(id).unwrap().is_none());
        }
    }

    #[test]
    fn collection_keeps_builds_in_use_and_the_most_recently_used() {
        let root = tempfile::tempdir().unwrap();
        let builds = open(root.path(), &[]);
        let ids: Vec<String> = (1..=UNUSED_BUILDS_MAX + 3)
            .map(|length| {
                install(root.path(), &"x".repeat(length));
                builds.preferred().unwrap().release.id.clone()
            })
            .collect();
        builds.find(&ids[1]).unwrap();

        builds.collect(&BTreeSet::from([ids[0].clone()])).unwrap();

        let removed: Vec<&String> = ids.iter().filter(|id| builds.find(id).unwrap().is_none()).collect();
        assert_eq!(removed, [&ids[2], &ids[3]]);
        assert_eq!(fs::read_dir(root.path().join("kept")).unwrap().count(), UNUSED_BUILDS_MAX + 1);
    }
}
