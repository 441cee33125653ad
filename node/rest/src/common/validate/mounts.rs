//! Validation of a new sandbox's volume mounts.

use std::collections::BTreeSet;

use atoll_api_rest::SandboxVolume;
use atoll_consensus::state::region::VOLUMES_MAX;
use atoll_ops::{MountSpec, SandboxReference};

use crate::common::errors::ApiError;

const PATH_BYTES_MAX: usize = 1024;
/// Mounting over these directories would hide files that the sandbox needs to start.
const SYSTEM_DIRS: [&str; 13] = [
    "/.atoll",
    "/bin",
    "/boot",
    "/dev",
    "/etc",
    "/lib",
    "/lib64",
    "/proc",
    "/root/.ssh",
    "/run",
    "/sbin",
    "/sys",
    "/usr",
];

/// An API's names for the fields of a mount.
pub struct MountFields {
    pub volume: &'static str,
    pub path: &'static str,
}

pub fn mounts(fields: MountFields, requested: Vec<SandboxVolume>) -> Result<Vec<MountSpec>, ApiError> {
    let MountFields { volume: volume_field, path: path_field } = fields;
    if requested.len() > VOLUMES_MAX {
        return Err(invalid(format!("at most {VOLUMES_MAX} are allowed")));
    }
    let mounts = requested.into_iter().map(|requested| {
        let SandboxVolume { volume_id, mount_path, subpath, read_only } = requested;
        // Names cannot contain `@`. A suffix works in every client, whereas a new field would not.
        let (volume_id, is_version) = match volume_id.split_once('@') {
            None => (volume_id.as_str(), false),
            Some((volume_id, "latest")) => (volume_id, true),
            Some((_, version)) => {
                return Err(invalid(format!("the version must be latest, not {version:?}")));
            }
        };
        if volume_id.is_empty() {
            return Err(invalid(format!("{volume_field} is required: an ID or a name")));
        }
        let path = normalize(&mount_path).filter(|path| mount_path.starts_with('/') && !path.is_empty());
        let path = path.map(|path| format!("/{path}")).ok_or_else(|| {
            invalid(format!(
                "{path_field} {mount_path:?} must be an absolute path other than /, without . and .."
            ))
        })?;
        if let Some(system) = SYSTEM_DIRS.into_iter().find(|system| is_within(&path, system)) {
            return Err(invalid(format!(
                "{path_field} cannot be {path}, because {system} is a system directory"
            )));
        }
        let raw_subpath = subpath.unwrap_or_default();
        let sub_path = normalize(&raw_subpath).ok_or_else(|| {
            invalid(format!("subpath {raw_subpath:?} must be a path within the volume, without . and .."))
        })?;
        let read_only = is_version || read_only.unwrap_or_default();
        Ok(MountSpec { volume: SandboxReference::parse(volume_id), path, sub_path, read_only, is_version })
    });
    let mounts = mounts.collect::<Result<Vec<_>, _>>()?;
    let paths: BTreeSet<&str> = mounts.iter().map(|mount| mount.path.as_str()).collect();
    if paths.len() < mounts.len() {
        return Err(invalid(format!("two volumes have the same {path_field}")));
    }
    Ok(mounts)
}

/// Removes redundant slashes. Returns `None` if the path is too long or contains control characters, `.` or
/// `..`.
fn normalize(path: &str) -> Option<String> {
    let names: Vec<&str> = path.split('/').filter(|name| !name.is_empty()).collect();
    let is_valid = path.len() <= PATH_BYTES_MAX
        && !path.chars().any(char::is_control)
        && !names.iter().any(|name| matches!(*name, "." | ".."));
    is_valid.then(|| names.join("/"))
}

fn is_within(path: &str, dir: &str) -> bool {
    path.strip_prefix(dir).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

fn invalid(reason: String) -> ApiError {
    ApiError::Invalid(format!("volumes: {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIELDS: MountFields = MountFields { volume: "volumeId", path: "mountPath" };

    fn volume_at(mount_path: &str, subpath: Option<&str>) -> SandboxVolume {
        let subpath = subpath.map(str::to_owned);
        SandboxVolume { volume_id: "data".into(), mount_path: mount_path.into(), subpath, read_only: None }
    }

    #[test]
    fn paths_are_normalized() {
        let mounts =
            mounts(FIELDS, vec![volume_at("/mnt//data/", Some("/a/b/")), volume_at("/home/x", None)])
                .unwrap();
        assert_eq!((&*mounts[0].path, &*mounts[0].sub_path), ("/mnt/data", "a/b"));
        assert_eq!((&*mounts[1].path, &*mounts[1].sub_path), ("/home/x", ""));
    }

    #[test]
    fn the_suffix_latest_selects_a_read_only_version() {
        let parse = |volume_id: &str| {
            let requested = SandboxVolume { volume_id: volume_id.into(), ..volume_at("/a", None) };
            let mount = mounts(FIELDS, vec![requested]).ok()?.remove(0);
            Some((mount.volume, mount.is_version, mount.read_only))
        };
        let data = || SandboxReference::Name("data".into());

        assert_eq!(parse("data"), Some((data(), false, false)));
        assert_eq!(parse("data@latest"), Some((data(), true, true)));
        assert_eq!(["data@", "data@1", "@latest"].map(parse), [None, None, None]);
    }

    #[test]
    fn invalid_mounts_are_rejected() {
        for (requested, needle) in [
            (vec![volume_at("", None)], "absolute"),
            (vec![volume_at("data", None)], "absolute"),
            (vec![volume_at("/", None)], "absolute"),
            (vec![volume_at("/a/../etc", None)], "absolute"),
            (vec![volume_at("/etc", None)], "system"),
            (vec![volume_at("/usr/local", None)], "system"),
            (vec![volume_at("/a", Some("../b"))], "subpath"),
            (vec![volume_at("/a", Some("b\0"))], "subpath"),
            (vec![volume_at("/a", None), volume_at("/a/", None)], "same"),
            (vec![SandboxVolume { mount_path: "/a".into(), ..SandboxVolume::default() }], "volumeId"),
            ((0..9).map(|n| volume_at(&format!("/{n}"), None)).collect(), "at most"),
        ] {
            let error = mounts(FIELDS, requested.clone()).unwrap_err();
            assert!(error.to_string().contains(needle), "{requested:?}: {error}");
        }
    }
}
