//! Validators that all APIs share. If the APIs name a value differently, its validator takes the name of the field,
//! so that an error refers to the request that the client sent.

mod mounts;

use std::collections::BTreeMap;

use atoll_api::ids::RegionName;
use atoll_api::labels::{LABELS_MAX, LabelSettings, LabelUpdate};
use atoll_ops::SandboxReference;
use atoll_store::s3::ContextHash;
pub use mounts::{MountFields, mounts};

use crate::common::errors::ApiError;
use crate::common::input::{NAME_CHARS_MAX, check_range};

pub const CPU_MAX: u32 = 256;
pub const MEMORY_GIB_MAX: u32 = 4_096;
pub(crate) const DISK_GIB_MAX: u32 = 65_536;
/// A year.
pub(crate) const INTERVAL_MINUTES_MAX: i64 = 525_600;
/// A week.
const QUEUE_MINUTES_MAX: i64 = 10_080;
/// Thirty days. An interval of 0 also selects this value.
pub(crate) const AUTO_ARCHIVE_MINUTES_MAX: u32 = 43_200;
/// Linux accepts at least 128 KiB of environment and arguments together. Half of that is left to programs.
const ENV_BYTES_MAX: usize = 64 * 1024;
const ENV_KEY_CHARS_MAX: usize = 256;
const LABEL_KEY_CHARS_MAX: usize = 256;
const LABEL_VALUE_CHARS_MAX: usize = 1_024;
const USER_CHARS_MAX: usize = 32;
/// Limited because the text is stored in the Raft log.
pub(crate) const DOCKERFILE_BYTES_MAX: usize = 128 * 1024;
const CONTEXTS_MAX: usize = 64;
const MIB_PER_GIB: u32 = 1_024;

/// Some clients send empty strings for omitted fields.
pub(crate) fn non_empty(text: Option<String>) -> Option<String> {
    text.filter(|text| !text.is_empty())
}

pub fn sandbox_name(name: String) -> Result<String, ApiError> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    let ok = name.len() <= NAME_CHARS_MAX
        && name.chars().all(is_allowed)
        && name.starts_with(|c: char| c.is_ascii_alphanumeric());
    if !ok {
        return Err(ApiError::Invalid(format!(
            "name must be 1 to {NAME_CHARS_MAX} letters, digits, '-', '_' or '.', and begin with a letter or digit"
        )));
    }
    match SandboxReference::parse(&name) {
        SandboxReference::Name(name) => Ok(name),
        SandboxReference::Id(_) => Err(ApiError::Invalid("name must not look like a sandbox id".to_owned())),
    }
}

/// Validates the name or ID of the snapshot that a sandbox starts from.
pub(crate) fn snapshot_reference(field: &str, snapshot: String) -> Result<String, ApiError> {
    const SNAPSHOT_CHARS_MAX: usize = 256;
    if snapshot.chars().count() > SNAPSHOT_CHARS_MAX || snapshot.chars().any(char::is_control) {
        return Err(ApiError::Invalid(format!(
            "{field} must be at most {SNAPSHOT_CHARS_MAX} characters, none of them control characters"
        )));
    }
    Ok(snapshot)
}

/// An account name that `useradd` accepts, or a number.
pub(crate) fn user_name(user: String) -> Result<String, ApiError> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    let ok = user.len() <= USER_CHARS_MAX && user.chars().all(is_allowed) && !user.starts_with(['-', '.']);
    ok.then_some(user).ok_or_else(|| {
        ApiError::Invalid(format!(
            "user must be an account name: 1 to {USER_CHARS_MAX} letters, digits, '-', '_' or '.'"
        ))
    })
}

pub fn environment(field: &str, env: BTreeMap<String, String>) -> Result<BTreeMap<String, String>, ApiError> {
    let bytes: usize = env.iter().map(|(key, value)| key.len() + value.len() + 2).sum();
    if bytes > ENV_BYTES_MAX {
        return Err(ApiError::Invalid(format!("{field} must be at most {ENV_BYTES_MAX} bytes in total")));
    }
    for (key, value) in &env {
        let key_ok = (1..=ENV_KEY_CHARS_MAX).contains(&key.len())
            && key.bytes().all(|b| b.is_ascii_graphic() && b != b'=')
            && !key.starts_with(|c: char| c.is_ascii_digit());
        if !key_ok {
            return Err(ApiError::Invalid(format!(
                "{field}: {key:?} is not a valid variable name: use 1 to {ENV_KEY_CHARS_MAX} visible ASCII characters without '=', not beginning with a digit"
            )));
        }
        if value.contains('\0') {
            return Err(ApiError::Invalid(format!("{field}: the value of {key} contains a NUL character")));
        }
    }
    Ok(env)
}

pub fn labels(field: &str, labels: BTreeMap<String, String>) -> Result<BTreeMap<String, String>, ApiError> {
    if labels.len() > LABELS_MAX {
        return Err(ApiError::Invalid(format!("{field}: at most {LABELS_MAX} are allowed")));
    }
    for (key, value) in &labels {
        let key_ok =
            (1..=LABEL_KEY_CHARS_MAX).contains(&key.chars().count()) && !key.chars().any(char::is_control);
        if !key_ok {
            return Err(ApiError::Invalid(format!(
                "{field}: a key must be 1 to {LABEL_KEY_CHARS_MAX} characters, none of them control characters"
            )));
        }
        if value.chars().count() > LABEL_VALUE_CHARS_MAX || value.contains('\0') {
            return Err(ApiError::Invalid(format!(
                "{field}: the value of {key} must be at most {LABEL_VALUE_CHARS_MAX} characters without NUL"
            )));
        }
    }
    LabelSettings::parse(&labels).map_err(|error| ApiError::Invalid(format!("{field}: {error}")))?;
    Ok(labels)
}

pub(crate) fn label_update(
    set: BTreeMap<String, String>,
    remove: Vec<String>,
) -> Result<LabelUpdate, ApiError> {
    if remove.len() > LABELS_MAX || remove.iter().any(|key| key.chars().count() > LABEL_KEY_CHARS_MAX) {
        return Err(ApiError::Invalid(format!(
            "remove: at most {LABELS_MAX} keys of up to {LABEL_KEY_CHARS_MAX} characters are allowed"
        )));
    }
    if let Some(key) = remove.iter().find(|key| set.contains_key(*key)) {
        return Err(ApiError::Invalid(format!("the label {key:?} cannot be both set and removed")));
    }
    Ok(LabelUpdate { set: labels("set", set)?, remove: remove.into_iter().collect(), pins: false })
}

/// Rejects a variable that has both a value and a secret.
pub(crate) fn distinct_variables(
    env: &BTreeMap<String, String>,
    secrets: &BTreeMap<String, String>,
) -> Result<(), ApiError> {
    match secrets.keys().find(|variable| env.contains_key(*variable)) {
        Some(duplicate) => Err(ApiError::Invalid(format!("{duplicate} is both in env and in secrets"))),
        None => Ok(()),
    }
}

pub(crate) fn region(field: &str, name: &str) -> Result<RegionName, ApiError> {
    name.parse().map_err(|error| ApiError::Invalid(format!("{field}: {error}")))
}

/// Validates the size and syntax of a Dockerfile.
pub fn dockerfile(field: &str, text: String) -> Result<String, ApiError> {
    if text.trim().is_empty() {
        return Err(ApiError::Invalid(format!("{field} is empty: it must begin with FROM")));
    }
    if text.len() > DOCKERFILE_BYTES_MAX {
        return Err(ApiError::Invalid(format!("{field} must be at most {DOCKERFILE_BYTES_MAX} bytes")));
    }
    if let Err(error) = atoll_images::build::check(&text) {
        return Err(ApiError::Invalid(format!("{field}: {error}")));
    }
    Ok(text)
}

/// Validates the hashes of a build's uploaded contexts.
pub fn context_hashes(field: &str, hashes: Vec<String>) -> Result<Vec<String>, ApiError> {
    if hashes.len() > CONTEXTS_MAX {
        return Err(ApiError::Invalid(format!("{field}: at most {CONTEXTS_MAX} are allowed")));
    }
    if let Some(error) = hashes.iter().find_map(|hash| hash.parse::<ContextHash>().err()) {
        return Err(ApiError::Invalid(format!("{field}: {error}")));
    }
    Ok(hashes)
}

/// Validates that a resource amount is in `1..=max`.
pub fn resource(field: &str, value: Option<i64>, max: u32) -> Result<Option<u32>, ApiError> {
    let checked = value.map(|value| check_range(field, value, 1..=i64::from(max))).transpose()?;
    Ok(checked.map(|value| u32::try_from(value).expect("the range is below 2^32")))
}

/// Validates a size in MiB, and rounds it up to whole GiB.
pub fn gib_from_mib(field: &str, mib: Option<i64>, max_gib: u32) -> Result<Option<u32>, ApiError> {
    Ok(resource(field, mib, max_gib * MIB_PER_GIB)?.map(|mib| mib.div_ceil(MIB_PER_GIB)))
}

/// Validates a TTL, or an auto-stop or auto-pause interval. 0 disables the timer.
pub(crate) fn interval(field: &str, minutes: i64) -> Result<u32, ApiError> {
    let minutes = check_range(field, minutes, 0..=INTERVAL_MINUTES_MAX)?;
    Ok(u32::try_from(minutes).expect("the range is below 2^32"))
}

/// Validates how long a create request may wait for capacity.
pub(crate) fn queue_minutes(field: &str, minutes: i64) -> Result<u32, ApiError> {
    let minutes = check_range(field, minutes, 1..=QUEUE_MINUTES_MAX)?;
    Ok(u32::try_from(minutes).expect("the range is below 2^32"))
}

/// Validates the auto-archive interval. 0 selects the maximum.
pub(crate) fn auto_archive(field: &str, minutes: i64) -> Result<u32, ApiError> {
    match check_range(field, minutes, 0..=i64::from(AUTO_ARCHIVE_MINUTES_MAX))? {
        0 => Ok(AUTO_ARCHIVE_MINUTES_MAX),
        minutes => Ok(u32::try_from(minutes).expect("the range is below 2^32")),
    }
}

/// Validates the auto-delete interval. A negative value disables auto-delete, and 0 deletes on stop.
pub(crate) fn auto_delete(field: &str, minutes: i64) -> Result<i32, ApiError> {
    let minutes = check_range(field, minutes.max(-1), -1..=INTERVAL_MINUTES_MAX)?;
    Ok(i32::try_from(minutes).expect("the range is below 2^31"))
}
