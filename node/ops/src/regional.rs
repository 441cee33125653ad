//! Operations that a region executes, grouped by subject.
//!
//! Nodes of different versions forward these operations to each other, so an operation only gains optional fields.
//! The subjects are not part of the wire format: an operation is encoded as a variant of one flat enum, and its name
//! must be unique across all subjects.

use std::fmt;

use serde::de::{self, EnumAccess, VariantAccess};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Declares the operations of one subject, and how each is decoded from its name.
macro_rules! regional_operations {
    ($group:ident in $subject:ident {
        $($(#[$doc:meta])* $name:ident $fields:tt -> $response:ty $(as $wire:tt)?,)*
    }) => {
        operations! {
            #[allow(clippy::large_enum_variant, reason = "moved only a few times per request")]
            $group in Region { $($(#[$doc])* $name $fields -> $response $(as $wire)?,)* }
        }
        $(
            impl From<$name> for super::RegionOp {
                fn from(op: $name) -> Self {
                    Self::$subject(op.into())
                }
            }
        )*

        impl super::Subject for $group {
            fn decode<'de, A: serde::de::VariantAccess<'de>>(name: &str, fields: A) -> Result<Self, A::Error> {
                match name {
                    $(operations!(@wire_name $name $($wire)?) => fields.newtype_variant().map(Self::$name),)*
                    _ => Err(serde::de::Error::unknown_variant(name, Self::NAMES)),
                }
            }
        }
    };
}

mod access;
mod audit;
mod disk;
mod egress;
mod list;
mod outbox;
mod peer;
mod reads;
mod sandbox;
mod services;
mod settings;
#[cfg(test)]
mod tests;
mod usage;
mod volume;

pub use access::*;
pub use audit::*;
pub use disk::*;
pub use egress::*;
pub use list::*;
pub use outbox::*;
pub use peer::*;
pub use sandbox::*;
pub use services::*;
pub use settings::*;
pub use usage::*;
pub use volume::*;

/// The enum of one subject's operations.
trait Subject: Sized {
    fn decode<'de, A: VariantAccess<'de>>(name: &str, fields: A) -> Result<Self, A::Error>;
}

/// Declares [`RegionOp`] and its encoding from the list of subjects.
macro_rules! subjects {
    ($($subject:ident($group:ident),)*) => {
        /// An operation that a region executes.
        #[derive(Debug, Clone, PartialEq, Eq)]
        pub enum RegionOp {
            $($subject($group),)*
        }

        impl RegionOp {
            pub(crate) const NAMES: &[&[&str]] = &[$($group::NAMES,)*];

            pub fn name(&self) -> &'static str {
                match self {
                    $(Self::$subject(op) => op.name(),)*
                }
            }

            fn decode<'de, A: VariantAccess<'de>>(name: &str, fields: A) -> Result<Self, A::Error> {
                $(if $group::NAMES.contains(&name) {
                    return $group::decode(name, fields).map(Self::$subject);
                })*
                Err(de::Error::custom(format_args!("unknown operation `{name}`")))
            }
        }

        impl Serialize for RegionOp {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                match self {
                    $(Self::$subject(op) => op.serialize(serializer),)*
                }
            }
        }

        $(impl From<$group> for RegionOp {
            fn from(op: $group) -> Self {
                Self::$subject(op)
            }
        })*
    };
}

subjects! {
    Sandbox(SandboxOp),
    Settings(SettingsOp),
    Service(ServiceOp),
    Egress(EgressOp),
    Access(AccessOp),
    Disk(DiskOp),
    List(ListOp),
    Volume(VolumeOp),
    Usage(UsageOp),
    Audit(AuditOp),
    Outbox(OutboxOp),
    Peer(PeerOp),
}

impl RegionOp {
    pub fn timeout_ms(&self) -> u64 {
        match self {
            RegionOp::Disk(DiskOp::TakeRestorePoint(_)) => crate::RESTORE_POINT_TIMEOUT_MS,
            _ => crate::OP_TIMEOUT_MS,
        }
    }
}

// `#[serde(untagged)]` would buffer the input in a form that claims to be human-readable. Ids, which MessagePack
// carries in binary, could then not be decoded.
impl<'de> Deserialize<'de> for RegionOp {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct ByName;

        impl<'de> de::Visitor<'de> for ByName {
            type Value = RegionOp;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an operation")
            }

            fn visit_enum<A: EnumAccess<'de>>(self, data: A) -> Result<RegionOp, A::Error> {
                let (name, fields): (String, _) = data.variant()?;
                RegionOp::decode(&name, fields)
            }
        }

        deserializer.deserialize_enum("RegionOp", &[], ByName)
    }
}
