//! Keeps the audit log within its size by dropping the oldest entries of the organizations that use the most. One
//! organization therefore cannot push another's entries out of the log.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use atoll_common::files::write_private;

/// Shrinks the files, which are ordered oldest first, to `budget` bytes in total.
pub(super) fn trim(files: &[PathBuf], budget: u64) -> io::Result<()> {
    let mut usage: HashMap<String, u64> = HashMap::new();
    for path in files {
        for line in read(path)?.split_inclusive('\n') {
            *usage.entry(organization_of(line).to_owned()).or_default() += line.len() as u64;
        }
    }
    let share = fair_share(usage.values().copied().collect(), budget);
    for path in files {
        let text = read(path)?;
        let mut retained = String::new();
        for line in text.split_inclusive('\n') {
            match usage.get_mut(organization_of(line)) {
                Some(used) if *used > share => *used -= line.len() as u64,
                _ => retained.push_str(line),
            }
        }
        if retained.trim().is_empty() {
            fs::remove_file(path)?;
        } else if retained.len() < text.len() {
            // The modification time decides when the file expires.
            let modified = fs::metadata(path)?.modified()?;
            write_private(path, retained.as_bytes())?;
            File::open(path)?.set_modified(modified)?;
        }
    }
    Ok(())
}

/// The largest limit per organization at which all of them fit in the budget.
fn fair_share(mut usages: Vec<u64>, mut budget: u64) -> u64 {
    usages.sort_unstable();
    for (index, used) in usages.iter().enumerate() {
        let share = budget / (usages.len() - index) as u64;
        if *used > share {
            return share;
        }
        budget -= used;
    }
    u64::MAX
}

/// Extracts the organization ID without parsing the line. The field precedes all client-supplied text.
fn organization_of(line: &str) -> &str {
    line.split_once(r#""organization_id":""#).and_then(|(_, rest)| rest.split('"').next()).unwrap_or_default()
}

fn read(path: &Path) -> io::Result<String> {
    Ok(String::from_utf8_lossy(&fs::read(path)?).into_owned())
}
