//! The platform that this node builds for.

use std::collections::BTreeMap;

/// This machine's architecture, as OCI names it.
pub fn host_architecture() -> &'static str {
    oci_architecture(std::env::consts::ARCH)
}

fn oci_architecture(name: &str) -> &str {
    match name {
        "x86_64" | "x86-64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

/// The arguments that BuildKit predefines for every Dockerfile.
pub fn platform_args() -> BTreeMap<String, String> {
    let arch = host_architecture();
    let platform = format!("linux/{arch}");
    let values =
        [("PLATFORM", &*platform), ("OS", "linux"), ("OSVERSION", ""), ("ARCH", arch), ("VARIANT", "")];
    let of = |side| values.map(|(name, value)| (format!("{side}{name}"), value.to_owned()));
    ["TARGET", "BUILD"].into_iter().flat_map(of).collect()
}

/// Checks the value of `FROM --platform`. It may omit the operating system or the architecture, and any variant gets
/// the architecture's baseline image.
pub fn check_platform(platform: &str) -> Result<(), String> {
    let lowercase = platform.to_ascii_lowercase();
    match lowercase.split('/').collect::<Vec<_>>()[..] {
        ["" | "linux"] => Ok(()),
        [arch] | ["linux", arch] | ["linux", arch, _] if oci_architecture(arch) == host_architecture() => {
            Ok(())
        }
        _ => Err(format!("platform {platform}: this node builds for linux/{}", host_architecture())),
    }
}
