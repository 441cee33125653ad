//! Runs sandboxes: the trait [`Runtime`], implemented with Linux namespaces directly ([`embedded`]) or with Docker
//! Engine ([`docker`]). Both need root and run in the process `atoll runner`, which serves them on a Unix socket. The
//! node has no privileges and uses them through [`remote`].

#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::panic))]

pub mod boot_id;
pub mod docker;
pub mod embedded;
#[cfg(any(test, feature = "fake"))]
pub mod fake;
pub mod layer_tar;
pub mod remote;

mod blocking;
mod capabilities;
mod daemon_sample;
mod disk_space;
mod host_memory;
mod image;
mod keyed_mutex;
mod layer_part;
mod mount_dir;
mod namespace;
mod runtime;
mod sync_counter;
mod uptime;

pub use blocking::blocking;
pub use capabilities::{
    BucketMounts, Changes, Checkpoints, DiskPressure, EgressTraffic, EngineCommits, Flush, IndexedLayers,
    MemoryImages, Outgoing, PendingUploads, RunnerConnection, SelfTest, SuspendCause, Unsupported,
    UploadScope,
};
pub use daemon_sample::DaemonSample;
pub use disk_space::{DiskSpace, NoSpace, SpaceMeter};
pub use host_memory::HostMemory;
pub use image::{CommittedImage, Compression, Digest, Image, ImageConfig, Layer, LayerFormat, NotADigest};
pub use keyed_mutex::{AsyncKeyGuard, AsyncKeyedMutex};
pub use layer_part::{LayerEvent, LayerPart, OBJECTS_PER_PART_MAX, ObjectId};
pub use mount_dir::MountDir;
pub use runtime::{
    ByteStream, Exit, Finding, Found, FoundState, HaltMode, Incarnation, LayerTar, Runtime, RuntimeError,
};
pub use sync_counter::{SyncCount, SyncCounter};
pub use uptime::uptime;
