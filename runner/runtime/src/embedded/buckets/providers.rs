//! The rclone options for specific S3 services.
//!
//! rclone's own presets for these services switch to virtual-hosted URLs, which the client cannot resolve and which
//! fail TLS verification for bucket names with dots. Every service therefore uses the preset `Other`.

use std::io;
use std::path::Path;
use std::process::Command;

/// The first rclone version with all options that Google Cloud Storage needs.
const GOOGLE_RCLONE_MIN: (u32, u32) = (1, 70);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Provider {
    Amazon,
    Google,
    Other,
}

impl Provider {
    pub(super) fn for_host(host: &str) -> Provider {
        match host {
            _ if host.ends_with(".amazonaws.com") => Provider::Amazon,
            _ if host.ends_with(".googleapis.com") => Provider::Google,
            _ => Provider::Other,
        }
    }

    pub(super) fn rclone_options(self) -> &'static [(&'static str, &'static str)] {
        match self {
            Provider::Amazon => &[("LIST_VERSION", "2")],
            // Google rewrites `Accept-Encoding` before it checks the signature, and rejects the `x-id` parameter.
            Provider::Google => &[
                ("USE_ACCEPT_ENCODING_GZIP", "false"),
                ("SIGN_ACCEPT_ENCODING", "false"),
                ("USE_X_ID", "false"),
            ],
            Provider::Other => &[],
        }
    }

    /// Rejects an rclone that would ignore the options, and so mount the bucket but fail to read it.
    pub(super) fn check_rclone(self, rclone: &Path) -> io::Result<()> {
        if self != Provider::Google {
            return Ok(());
        }
        let output = Command::new(rclone).args(["version", "--config", ""]).env_clear().output()?;
        match parse_version(&String::from_utf8_lossy(&output.stdout)) {
            Some((major, minor)) if (major, minor) < GOOGLE_RCLONE_MIN => Err(io::Error::other(format!(
                "Google Cloud Storage needs rclone {}.{} or later, but this node has {major}.{minor}; install a \
                 newer version as /usr/local/bin/rclone",
                GOOGLE_RCLONE_MIN.0, GOOGLE_RCLONE_MIN.1
            ))),
            _ => Ok(()),
        }
    }
}

fn parse_version(output: &str) -> Option<(u32, u32)> {
    let mut numbers = output.strip_prefix("rclone ")?.trim_start_matches('v').split(['.', '-', '\n']);
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}
