//! ID newtypes. Each parses strictly and displays in the form used in URLs and logs.

use std::fmt;
use std::ops::Deref;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use uuid::Uuid;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{what} is malformed: expected {expected}")]
pub struct ParseIdError {
    pub what: &'static str,
    pub expected: &'static str,
}

/// A node's ID: the first eight bytes of the SHA-256 of its public key, written as 16 hex digits. IDs are
/// derived rather than assigned, so nodes can join concurrently without coordination.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct NodeId(pub u64);

/// Counts a sandbox's owner assignments. Only the owner of the latest generation may run the sandbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Generation(pub u64);

impl Generation {
    pub const FIRST: Generation = Generation(1);

    pub fn next(self) -> Generation {
        Generation(self.0 + 1)
    }
}

impl fmt::Display for Generation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A region's number. It is less than 36², so it fits in the two-digit base-36 prefix of a token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct RegionOrdinal(u16);

impl RegionOrdinal {
    pub const COUNT: u16 = 36 * 36;

    pub fn new(ordinal: u16) -> Option<RegionOrdinal> {
        (ordinal < Self::COUNT).then_some(RegionOrdinal(ordinal))
    }

    pub fn value(self) -> u16 {
        self.0
    }

    /// Two digits of `0-9a-z`.
    pub fn to_base36(self) -> [u8; 2] {
        const DIGITS: &[u8; 36] = b"0123456789abcdefghijklmnopqrstuvwxyz";
        [DIGITS[usize::from(self.0 / 36)], DIGITS[usize::from(self.0 % 36)]]
    }

    pub fn from_base36(digits: [u8; 2]) -> Option<RegionOrdinal> {
        let digit = |d: u8| match d {
            b'0'..=b'9' => Some(u16::from(d - b'0')),
            b'a'..=b'z' => Some(u16::from(d - b'a') + 10),
            _ => None,
        };
        Some(RegionOrdinal(digit(digits[0])? * 36 + digit(digits[1])?))
    }
}

/// A region's name: 1 to 32 of `a-z0-9-`, beginning and ending with a letter or digit.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RegionName(String);

impl RegionName {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for RegionName {
    type Err = ParseIdError;

    fn from_str(text: &str) -> Result<Self, ParseIdError> {
        let inner = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-';
        let ok = (1..=32).contains(&text.len())
            && text.bytes().all(inner)
            && !text.starts_with('-')
            && !text.ends_with('-');
        ok.then(|| RegionName(text.to_owned()))
            .ok_or(ParseIdError { what: "region", expected: "1 to 32 of a-z, 0-9 and -" })
    }
}

/// A sandbox's ID: a UUIDv8 whose first two bytes are the region ordinal, so requests can be routed by ID
/// alone.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SandboxId(Uuid);

/// Includes the UUID's version and variant.
const E2B_MARK: [u8; 4] = [0x8e, 0x2b, 0x8e, 0x2b];

impl SandboxId {
    pub fn new(region: RegionOrdinal, random: [u8; 14]) -> SandboxId {
        let mut bytes = [0u8; 16];
        bytes[..2].copy_from_slice(&region.value().to_be_bytes());
        bytes[2..].copy_from_slice(&random);
        SandboxId(uuid::Builder::from_custom_bytes(bytes).into_uuid())
    }

    /// Marks the ID of a new sandbox as E2B's, so that any node can respond in E2B's format even after the sandbox
    /// is deleted. The ID then contains `-8e2b-8e2b-`, and keeps 80 random bits.
    pub fn with_e2b_mark(self) -> SandboxId {
        let mut bytes = self.to_bytes();
        bytes[6..10].copy_from_slice(&E2B_MARK);
        SandboxId(Uuid::from_bytes(bytes))
    }

    /// One in 67 million other IDs has the mark by chance, so only the format of errors may depend on it.
    pub fn has_e2b_mark(self) -> bool {
        self.0.as_bytes()[6..10] == E2B_MARK
    }

    pub fn region(self) -> RegionOrdinal {
        let bytes = self.0.as_bytes();
        RegionOrdinal(u16::from_be_bytes([bytes[0], bytes[1]]))
    }

    pub fn to_bytes(self) -> [u8; 16] {
        self.0.into_bytes()
    }

    /// Returns `None` if the bytes are not a valid sandbox ID.
    pub fn from_bytes(bytes: [u8; 16]) -> Option<SandboxId> {
        let id = SandboxId(Uuid::from_bytes(bytes));
        (id.0.get_version_num() == 8 && id.region().value() < RegionOrdinal::COUNT).then_some(id)
    }
}

impl FromStr for SandboxId {
    type Err = ParseIdError;

    /// Accepts only a lowercase, hyphenated UUIDv8. Callers treat any other text as a sandbox name.
    fn from_str(text: &str) -> Result<Self, ParseIdError> {
        const ERROR: ParseIdError = ParseIdError { what: "sandbox id", expected: "a UUID of version 8" };
        if text.len() != 36 || text.bytes().any(|b| b.is_ascii_uppercase()) {
            return Err(ERROR);
        }
        let uuid = Uuid::try_parse(text).map_err(|_| ERROR)?;
        SandboxId::from_bytes(uuid.into_bytes()).ok_or(ERROR)
    }
}

/// Defines IDs that are stored, sent and displayed as plain UUIDs.
macro_rules! uuid_ids {
    ($($(#[$doc:meta])* $id:ident,)*) => {$(
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $id(pub Uuid);

        impl fmt::Display for $id {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    )*};
}

uuid_ids! {
    /// An organization: the unit that owns sandboxes, names and keys.
    OrganizationId,
    /// A user of the API.
    UserId,
    /// A warm pool of pre-started sandboxes.
    WarmPoolId,
    /// A create request that claims a sandbox from a warm pool. It distinguishes a retry from a new request.
    ClaimId,
    /// A snapshot in the catalogue. A snapshot that is deleted and created again keeps its name, but not its ID.
    SnapshotId,
    /// A checkpoint in a sandbox's history.
    CheckpointId,
}

/// The reference by which a node's store or engine finds an image, as opposed to a snapshot's name or an image name
/// that a user has entered. Saved disks and memory are pinned by digest. Any text is valid, because the Docker runtime
/// passes it to the engine.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ImageRef(String);

impl ImageRef {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl Deref for ImageRef {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

impl From<String> for ImageRef {
    fn from(reference: String) -> ImageRef {
        ImageRef(reference)
    }
}

impl From<&str> for ImageRef {
    fn from(reference: &str) -> ImageRef {
        ImageRef(reference.to_owned())
    }
}

impl PartialEq<&str> for ImageRef {
    fn eq(&self, other: &&str) -> bool {
        self.0 == *other
    }
}

impl fmt::Display for ImageRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Debug for ImageRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A request's ID, propagated between the edge and the daemon in `X-Request-Id`. It has 1 to 64 characters
/// from `A-Za-z0-9-_.`.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct RequestId(String);

impl RequestId {
    pub const HEADER: &'static str = "x-request-id";

    pub fn from_random(random: [u8; 16]) -> RequestId {
        RequestId(Uuid::from_bytes(random).simple().encode_lower(&mut Uuid::encode_buffer()).to_owned())
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for RequestId {
    type Err = ParseIdError;

    fn from_str(text: &str) -> Result<Self, ParseIdError> {
        let ok = (1..=64).contains(&text.len())
            && text.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.'));
        ok.then(|| RequestId(text.to_owned()))
            .ok_or(ParseIdError { what: "request id", expected: "1 to 64 of A-Z, a-z, 0-9, -, _ and ." })
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl FromStr for NodeId {
    type Err = ParseIdError;

    fn from_str(text: &str) -> Result<Self, ParseIdError> {
        const ERROR: ParseIdError = ParseIdError { what: "node id", expected: "16 hex digits" };
        if text.len() != 16 || !text.bytes().all(|b| b.is_ascii_digit() || (b'a'..=b'f').contains(&b)) {
            return Err(ERROR);
        }
        u64::from_str_radix(text, 16).map(NodeId).map_err(|_| ERROR)
    }
}

impl fmt::Display for RegionName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Display for SandboxId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.hyphenated().fmt(f)
    }
}

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Serializes IDs in their display form, so that JSON parsers cannot round them and IDs from logs can be
/// pasted into URLs.
macro_rules! as_text {
    ($($id:ty),*) => {$(
        impl fmt::Debug for $id {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }
        impl Serialize for $id {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_str(self)
            }
        }
        impl<'de> Deserialize<'de> for $id {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                String::deserialize(deserializer)?.parse().map_err(de::Error::custom)
            }
        }
    )*};
}
as_text!(NodeId, RegionName, SandboxId, RequestId);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sandbox_id_encodes_region() {
        let region = RegionOrdinal::new(1295).unwrap();

        let id = SandboxId::new(region, [0xff; 14]);

        assert_eq!(id.region(), region);
        assert_eq!(id.to_string().parse::<SandboxId>().unwrap(), id);
    }

    #[test]
    fn other_uuids_are_not_sandbox_ids() {
        assert!("7f2c3f0e-8b1e-4c7e-9a51-5a4f3a1f0c11".parse::<SandboxId>().is_err());
        assert!("ffff0000-0000-8000-8000-000000000000".parse::<SandboxId>().is_err());
        assert!("{00000000-0000-8000-8000-000000000000}".parse::<SandboxId>().is_err());
    }

    #[test]
    fn region_ordinal_round_trips_through_base36() {
        for ordinal in 0..RegionOrdinal::COUNT {
            let region = RegionOrdinal::new(ordinal).unwrap();
            assert_eq!(RegionOrdinal::from_base36(region.to_base36()), Some(region));
        }
        assert_eq!(RegionOrdinal::new(RegionOrdinal::COUNT), None);
        assert_eq!(RegionOrdinal::from_base36(*b"A0"), None);
    }

    #[test]
    fn newtypes_keep_the_released_encoding() {
        use crate::wire::encode;

        let uuid = Uuid::from_u128(7);

        assert_eq!(encode(&SnapshotId(uuid)).unwrap(), encode(&uuid).unwrap());
        assert_eq!(encode(&CheckpointId(uuid)).unwrap(), encode(&uuid).unwrap());
        assert_eq!(encode(&ImageRef::from("debian:12")).unwrap(), encode(&"debian:12").unwrap());
    }

    #[test]
    fn ids_serialize_as_json_strings() {
        let node = NodeId(u64::MAX - 1);

        let json = serde_json::to_string(&node).unwrap();

        assert_eq!(json, "\"fffffffffffffffe\"");
        assert_eq!(serde_json::from_str::<NodeId>(&json).unwrap(), node);
        assert!("+000000000000001".parse::<NodeId>().is_err());
    }
}
