//! OCI images, identified by their content, from which sandboxes get their root file systems.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use atoll_api::ids::ImageRef;
use serde::{Deserialize, Serialize};

/// A SHA-256 as OCI writes it: `sha256:` and 64 hex digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Digest([u8; 32]);

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a digest must be sha256: followed by 64 lowercase hex digits")]
pub struct NotADigest;

impl Digest {
    pub const fn new(sha256: [u8; 32]) -> Digest {
        Digest(sha256)
    }

    /// The digest of `bytes`.
    pub fn of(bytes: &[u8]) -> Digest {
        Digest::from_context({
            let mut sha256 = ring::digest::Context::new(&ring::digest::SHA256);
            sha256.update(bytes);
            sha256
        })
    }

    /// Finalizes a SHA-256 context.
    pub fn from_context(sha256: ring::digest::Context) -> Digest {
        let mut bytes = [0; 32];
        bytes.copy_from_slice(sha256.finish().as_ref());
        Digest(bytes)
    }

    pub fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }

    /// Returns the 64 hex digits without the prefix, for use as a file name.
    pub fn hex(&self) -> String {
        hex::encode(self.0)
    }
}

impl FromStr for Digest {
    type Err = NotADigest;

    fn from_str(text: &str) -> Result<Digest, NotADigest> {
        let digits = text.strip_prefix("sha256:").filter(|digits| digits.len() == 64).ok_or(NotADigest)?;
        if digits.bytes().any(|byte| byte.is_ascii_uppercase()) {
            return Err(NotADigest);
        }
        let mut sha256 = [0; 32];
        hex::decode_to_slice(digits, &mut sha256).map_err(|_| NotADigest)?;
        Ok(Digest(sha256))
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "sha256:{}", self.hex())
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl Serialize for Digest {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Digest {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Digest, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

/// An image, resolved for use by a runtime. Images with the same `id` have the same content.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Image {
    /// The name in the specification. Docker's engine may already have an image of that name.
    pub reference: String,
    /// Digest of the OCI image configuration, which covers every layer. `None` for an image that only the runtime's
    /// own engine knows.
    pub id: Option<Digest>,
    /// The layers, from bottom to top.
    pub layers: Vec<Layer>,
    pub config: ImageConfig,
}

impl Image {
    /// Marks an image that was captured from a sandbox's disk. The value is the `diff_id` of its top layer, so the mark
    /// does not apply to derived images, which inherit labels.
    pub const CAPTURE_LABEL: &'static str = "atoll.captured-layer";

    /// An image that only the runtime's own engine knows.
    pub fn named(reference: &str) -> Image {
        Image {
            reference: reference.to_owned(),
            id: None,
            layers: Vec::new(),
            config: ImageConfig::default(),
        }
    }

    /// Returns the layers that may have come from sandboxes' disks, newest first. Such layers are uncompressed.
    pub fn captured_layers(&self) -> impl Iterator<Item = &Layer> {
        let marked =
            self.config.labels.get(Image::CAPTURE_LABEL).and_then(|text| text.parse::<Digest>().ok());
        let is_capture = marked == self.layers.last().map(|top| top.diff_id);
        self.layers
            .iter()
            .skip(1)
            .rev()
            .take_while(move |layer| is_capture && layer.compression == Compression::None)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Layer {
    /// Digest of the uncompressed tar.
    pub diff_id: Digest,
    /// Digest and length of the blob as it is stored.
    pub blob: Digest,
    pub blob_bytes: u64,
    pub compression: Compression,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Compression {
    None,
    Gzip,
    Zstd,
}

/// How a saved disk stores a large file that has changed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum LayerFormat {
    /// Whole, so that every release can read it.
    #[default]
    Oci,
    /// As a patch, if an earlier layer of the disk has much of its content.
    Patches,
}

/// The part of an OCI image configuration that says how to run it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageConfig {
    /// `NAME=value`.
    pub env: Vec<String>,
    pub entrypoint: Vec<String>,
    pub cmd: Vec<String>,
    pub work_dir: Option<String>,
    pub user: Option<String>,
    pub labels: BTreeMap<String, String>,
}

/// An image committed from a sandbox's disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommittedImage {
    /// Pinned by its digest.
    pub reference: ImageRef,
    /// Size of the changes on top of the sandbox's base image.
    pub bytes: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digest_round_trips_and_rejects_invalid_input() {
        let text = format!("sha256:{}", "0a".repeat(32));

        assert_eq!(text.parse::<Digest>().unwrap().to_string(), text);
        for wrong in ["", "sha256:", &text[7..], &text.to_uppercase(), &format!("{text}00"), "sha512:00"] {
            assert_eq!(wrong.parse::<Digest>(), Err(NotADigest), "{wrong}");
        }
    }
}
