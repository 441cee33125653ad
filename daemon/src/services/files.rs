//! Reads service declarations from `/etc/atoll/services/NAME.json`.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Error, Result, ensure};
use atoll_api::services::{
    SERVICES_MAX, SPEC_BYTES_MAX, Service, ServiceSource, ServiceSpec, ServiceState, validate_name,
};
use atoll_api::text;

use super::Definition;
use crate::sandbox::Sandbox;
use crate::sys::accounts::is_root_only;

/// Relative to `/etc`.
const DIRECTORY: &str = "atoll/services";
const DIRECTORY_ENTRIES_MAX: usize = 1024;
/// Leaves room for JSON syntax and escapes.
const FILE_BYTES_MAX: u64 = 4 * SPEC_BYTES_MAX as u64;
/// The number of ignored files that are reported individually.
const REPORTED_MAX: usize = 16;

/// The files of the services directory.
#[derive(Default)]
struct Listing {
    /// The service files by service name.
    services: BTreeMap<String, PathBuf>,
    /// The other files, and why each is ignored.
    ignored: BTreeMap<PathBuf, String>,
}

/// Returns the definitions by name.
pub(super) async fn read_all(sandbox: &Sandbox) -> BTreeMap<String, Definition> {
    let mut definitions = BTreeMap::new();
    for (name, path) in list(&sandbox.etc_dir().join(DIRECTORY)).services {
        let spec = read(sandbox, path.clone()).await.map_err(|error| format!("{}: {error}", path.display()));
        definitions.insert(name, Definition { source: ServiceSource::File, spec });
    }
    definitions
}

/// Reports each file that has no effect as a failed service. Its name is the file's path, which no service can have.
pub(super) fn ignored(etc_dir: &Path, is_loaded: impl Fn(&str) -> bool) -> Vec<Service> {
    let directory = etc_dir.join(DIRECTORY);
    let Listing { services, mut ignored } = list(&directory);
    for (name, path) in services.into_iter().filter(|(name, _)| !is_loaded(name)) {
        ignored.insert(path, format!("it is new; load it with `atoll service restart SANDBOX {name}`"));
    }
    let report = |path: &Path, error: String| Service {
        error: Some(error),
        ..Service::new(&path.to_string_lossy(), ServiceSource::File, None, ServiceState::Failed)
    };
    let individual = ignored.iter().take(REPORTED_MAX);
    let mut reports: Vec<_> =
        individual.map(|(path, reason)| report(path, format!("this file is ignored: {reason}"))).collect();
    if let more @ 1.. = ignored.len().saturating_sub(REPORTED_MAX) {
        reports.push(report(&directory, format!("{more} more files are ignored")));
    }
    reports
}

fn list(directory: &Path) -> Listing {
    let entries = std::fs::read_dir(directory).into_iter().flatten().take(DIRECTORY_ENTRIES_MAX).flatten();
    let mut files: Vec<_> = entries
        .map(|entry| (entry.file_name().to_string_lossy().into_owned(), entry))
        // An empty hidden file, such as `.gitkeep`, only keeps the directory in version control.
        .filter(|(file, entry)| {
            !(file.starts_with('.') && entry.metadata().is_ok_and(|found| found.len() == 0))
        })
        .collect();
    // Lowercase names come first, so they win among names that differ only in case.
    files.sort_by_cached_key(|(file, _)| (*file != file.to_ascii_lowercase(), file.clone()));
    let mut listing = Listing::default();
    for (file, entry) in files {
        match listing.service_name(&file) {
            Ok(name) => drop(listing.services.insert(name, entry.path())),
            Err(reason) => drop(listing.ignored.insert(entry.path(), reason)),
        }
    }
    listing
}

impl Listing {
    /// Returns the name of the service that the next file declares, or why the file is ignored.
    fn service_name(&self, file: &str) -> Result<String, String> {
        let file = file.to_ascii_lowercase();
        let name = file.strip_suffix(".json").ok_or("its name does not end in .json")?;
        validate_name(name)?;
        if let Some(other) = self.services.get(name) {
            return Err(format!("{} declares the same service", other.display()));
        }
        if self.services.len() >= SERVICES_MAX {
            return Err(format!("only the first {SERVICES_MAX} service files are used; remove some"));
        }
        Ok(name.to_owned())
    }
}

/// Reads one file. A file that the sandbox's user could have written gets only that user's privileges.
async fn read(sandbox: &Sandbox, path: PathBuf) -> Result<ServiceSpec> {
    // Check from the top down, so that a component cannot be replaced after its check.
    let components: Vec<_> =
        path.ancestors().take_while(|path| path.starts_with(sandbox.etc_dir())).collect();
    if components.into_iter().rev().all(is_root_only) {
        return parse(&path);
    }
    let spec = sandbox.workers.run(move || parse(&path)).await?;
    ensure!(
        spec.user.is_none(),
        "\"user\" requires that only root can modify this file and its directories; use chown root and chmod go-w"
    );
    Ok(spec)
}

fn parse(path: &Path) -> Result<ServiceSpec> {
    // Opening a FIFO would otherwise block.
    let file = File::options().read(true).custom_flags(nix::libc::O_NONBLOCK).open(path)?;
    let metadata = file.metadata()?;
    ensure!(
        metadata.is_file() && metadata.len() <= FILE_BYTES_MAX,
        "expected a regular file of at most {FILE_BYTES_MAX} bytes"
    );
    let mut json = Vec::new();
    file.take(FILE_BYTES_MAX).read_to_end(&mut json)?;
    let spec: ServiceSpec = serde_json::from_str(&text::decode(&json).map_err(Error::msg)?)?;
    spec.validate().map_err(Error::msg)?;
    Ok(spec)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SPEC: &str = "{\r\n  \"command\": \"echo é\"\r\n}\r\n";

    fn etc_with(files: &[impl AsRef<Path>]) -> tempfile::TempDir {
        let etc = tempfile::tempdir().unwrap();
        let directory = etc.path().join(DIRECTORY);
        std::fs::create_dir_all(&directory).unwrap();
        std::fs::write(directory.join(".gitkeep"), "").unwrap();
        for file in files {
            std::fs::write(directory.join(file), SPEC).unwrap();
        }
        etc
    }

    #[test]
    fn files_from_windows_editors_are_parsed() {
        let with_mark = format!("\u{feff}{SPEC}");
        let utf16: Vec<u8> = with_mark.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [SPEC.as_bytes(), with_mark.as_bytes(), &utf16] {
            let file = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(&file, bytes).unwrap();

            assert_eq!(parse(file.path()).unwrap().command, "echo é");
        }
    }

    #[test]
    fn every_file_is_either_used_or_reported() {
        let etc =
            etc_with(&["a.JSON", "B.Json", "new.json", "web.json", "web.JSON", "web.json.txt", ".old.json"]);

        let services = list(&etc.path().join(DIRECTORY)).services;
        let reports = ignored(etc.path(), |name| name != "new");

        assert_eq!(services.keys().collect::<Vec<_>>(), ["a", "b", "new", "web"]);
        let expected = [
            ("/.old.json", "start with a letter"),
            ("/new.json", "atoll service restart SANDBOX new"),
            ("/web.JSON", "/web.json declares the same service"),
            ("/web.json.txt", "does not end in .json"),
        ];
        assert_eq!(reports.len(), expected.len(), "{reports:?}");
        for (report, (file, reason)) in reports.iter().zip(expected) {
            assert!(
                report.name.ends_with(file) && report.error.as_ref().unwrap().contains(reason),
                "{report:?}"
            );
        }
    }

    #[test]
    fn services_and_reports_are_limited() {
        let files: Vec<_> = (0..SERVICES_MAX + REPORTED_MAX + 3).map(|n| format!("s{n}.json")).collect();
        let etc = etc_with(&files);

        let reports = ignored(etc.path(), |_| true);

        assert_eq!(list(&etc.path().join(DIRECTORY)).services.len(), SERVICES_MAX);
        assert_eq!(reports.len(), REPORTED_MAX + 1);
        assert_eq!(reports[REPORTED_MAX].error.as_deref(), Some("3 more files are ignored"));
    }
}
