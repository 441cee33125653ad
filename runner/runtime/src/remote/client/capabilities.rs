//! The client offers every capability, because the protocol does not say which ones the runner's runtime has. The
//! server responds for those that are missing.

use std::fs::File;
use std::os::fd::AsFd;
use std::time::Duration;

use async_trait::async_trait;
use atoll_api::buckets::BucketMount;
use atoll_api::egress::{EgressEvent, EgressLog};
use atoll_api::ids::SandboxId;
use atoll_api::isolation::Isolation;

use super::{RemoteRuntime, Response, into_tcp_stream, layer, unexpected};
use crate::capabilities::{
    BucketMounts, Changes, Checkpoints, DiskPressure, EgressTraffic, EngineCommits, Flush, IndexedLayers,
    MemoryImages, Outgoing, PendingUploads, RunnerConnection, SelfTest, SuspendCause, UploadScope,
};
use crate::image::{CommittedImage, Digest, Image, Layer, LayerFormat};
use crate::layer_part::{LayerEvent, LayerPart, ObjectId};
use crate::remote::wire::{Call, Reply, WireIncarnation};
use crate::runtime::{Incarnation, LayerTar, RuntimeError};
use crate::sync_counter::SyncCount;

#[async_trait]
impl Checkpoints for RemoteRuntime {
    async fn has_changed(
        &self,
        incarnation: Incarnation,
        since: Option<u64>,
        flush: Flush,
    ) -> Result<bool, RuntimeError> {
        match self.call(Call::HasChanged { which: incarnation.into(), since, flush }).await?.reply {
            Reply::HasChanged { changed } => Ok(changed),
            other => Err(unexpected(&other)),
        }
    }

    async fn saved_syncs(
        &self,
        incarnation: Incarnation,
        mark: u64,
    ) -> Result<Option<SyncCount>, RuntimeError> {
        match self.call(Call::SavedSyncs { which: incarnation.into(), mark }).await?.reply {
            Reply::SavedSyncs { count } => Ok(count),
            other => Err(unexpected(&other)),
        }
    }

    async fn write_stamps(&self, disks: Vec<Incarnation>) -> Result<Vec<Option<u64>>, RuntimeError> {
        let disks = disks.into_iter().map(WireIncarnation::from).collect();
        match self.call(Call::WriteStamps { disks }).await?.reply {
            Reply::WriteStamps { stamps } => Ok(stamps),
            other => Err(unexpected(&other)),
        }
    }

    async fn sync_disk(&self, incarnation: Incarnation) -> Result<(), RuntimeError> {
        match self.call(Call::SyncDisk { which: incarnation.into() }).await?.reply {
            Reply::Done => Ok(()),
            other => Err(unexpected(&other)),
        }
    }

    async fn oversized_changes(
        &self,
        incarnation: Incarnation,
        since: Option<u64>,
        bytes_max: u64,
    ) -> Result<Option<u64>, RuntimeError> {
        match self.call(Call::OversizedChanges { which: incarnation.into(), since, bytes_max }).await?.reply {
            Reply::Size { bytes } => Ok(bytes),
            other => Err(unexpected(&other)),
        }
    }

    async fn read_ahead(
        &self,
        incarnation: Incarnation,
        since: Option<u64>,
        format: LayerFormat,
    ) -> Result<Option<Changes>, RuntimeError> {
        let call = Call::ReadAhead { which: incarnation.into(), since, format };
        let Response { reply, mut fds, stream } = self.call(call).await?;
        match (reply, fds.pop()) {
            (Reply::Changes { mark, replaces, is_repair }, Some(pipe)) => {
                Ok(Some(Changes { layer: layer(pipe, stream)?, mark, replaces, is_repair }))
            }
            (Reply::Done, _) => Ok(None),
            (other, _) => Err(unexpected(&other)),
        }
    }

    async fn changes(
        &self,
        incarnation: Incarnation,
        since: Option<u64>,
        format: LayerFormat,
    ) -> Result<Changes, RuntimeError> {
        let call = Call::Changes { which: incarnation.into(), since, format };
        let Response { reply, mut fds, stream } = self.call(call).await?;
        match (reply, fds.pop()) {
            (Reply::Changes { mark, replaces, is_repair }, Some(pipe)) => {
                Ok(Changes { layer: layer(pipe, stream)?, mark, replaces, is_repair })
            }
            (other, _) => Err(unexpected(&other)),
        }
    }
}

#[async_trait]
impl MemoryImages for RemoteRuntime {
    async fn suspend(&self, incarnation: Incarnation, cause: SuspendCause) -> Result<(), RuntimeError> {
        self.call_unit(Call::Suspend { which: incarnation.into(), cause }).await
    }

    async fn memory(&self, incarnation: Incarnation) -> Result<Option<LayerTar>, RuntimeError> {
        self.call_optional_layer(Call::Memory { which: incarnation.into() }).await
    }

    async fn copy_memory(&self, incarnation: Incarnation) -> Result<Option<LayerTar>, RuntimeError> {
        self.call_optional_layer(Call::CopyMemory { which: incarnation.into() }).await
    }

    async fn import_memory(&self, incarnation: Incarnation, memory: &Image) -> Result<(), RuntimeError> {
        self.call_unit(Call::Recall { which: incarnation.into(), memory: Box::new(memory.clone()) }).await
    }
}

#[async_trait]
impl IndexedLayers for RemoteRuntime {
    async fn importable_layers(&self, image: &Image) -> Result<Vec<Layer>, RuntimeError> {
        match self.call(Call::ImportableLayers { image: image.clone() }).await?.reply {
            Reply::Layers { layers } => Ok(layers),
            other => Err(unexpected(&other)),
        }
    }

    async fn import_part(
        &self,
        layer: Layer,
        part: LayerPart,
        file: File,
    ) -> Result<Vec<ObjectId>, RuntimeError> {
        match self.call_with(Call::ImportPart { layer, part }, &[file.as_fd()]).await?.reply {
            Reply::Objects { objects } => Ok(objects),
            other => Err(unexpected(&other)),
        }
    }

    async fn export_part(&self, layer: Layer, part: LayerPart) -> Result<Option<LayerTar>, RuntimeError> {
        self.call_optional_layer(Call::ExportPart { layer, part }).await
    }

    async fn incomplete_images(&self) -> Result<Vec<Image>, RuntimeError> {
        match self.call(Call::IncompleteImages).await?.reply {
            Reply::Images { images } => Ok(images),
            other => Err(unexpected(&other)),
        }
    }

    async fn list_indexed(&self) -> Result<Vec<Digest>, RuntimeError> {
        match self.call(Call::IndexedLayers).await?.reply {
            Reply::Blobs { digests } => Ok(digests),
            other => Err(unexpected(&other)),
        }
    }

    async fn verify_layer(&self, diff_id: Digest) -> Result<u64, RuntimeError> {
        match self.call(Call::VerifyLayer { diff_id }).await?.reply {
            Reply::Verified { corrupt } => Ok(corrupt),
            other => Err(unexpected(&other)),
        }
    }

    async fn layer_events(&self) -> Result<Vec<LayerEvent>, RuntimeError> {
        match self.call(Call::LayerEvents).await?.reply {
            Reply::LayerEvents { events } => Ok(events),
            other => Err(unexpected(&other)),
        }
    }
}

#[async_trait]
impl EgressTraffic for RemoteRuntime {
    async fn outgoing(&self) -> Result<Outgoing, RuntimeError> {
        let Response { reply, mut fds, .. } = self.call(Call::Outgoing).await?;
        match (reply, fds.pop()) {
            (Reply::Outgoing { which, to, names }, Some(socket)) => {
                Ok(Outgoing { incarnation: which.into(), to, names, stream: into_tcp_stream(socket)? })
            }
            (other, _) => Err(unexpected(&other)),
        }
    }

    async fn egress_log(&self, sandbox_id: SandboxId, after_us: u64) -> Result<EgressLog, RuntimeError> {
        match self.call(Call::EgressLog { sandbox_id, after_us }).await?.reply {
            Reply::EgressLog(log) => Ok(log),
            other => Err(unexpected(&other)),
        }
    }

    async fn record_egress(&self, events: Vec<(SandboxId, EgressEvent)>) -> Result<(), RuntimeError> {
        self.call_unit(Call::RecordEgress { events }).await
    }
}

#[async_trait]
impl BucketMounts for RemoteRuntime {
    async fn open_buckets(
        &self,
        incarnation: Incarnation,
        buckets: &[BucketMount],
    ) -> Result<(), RuntimeError> {
        self.call_unit(Call::OpenBuckets { which: incarnation.into(), buckets: buckets.to_vec() }).await
    }

    async fn wait_for_uploads(
        &self,
        scope: UploadScope,
        timeout: Duration,
    ) -> Result<Vec<PendingUploads>, RuntimeError> {
        match self.call(Call::WaitForUploads { scope, timeout }).await?.reply {
            Reply::PendingUploads { volumes } => Ok(volumes),
            other => Err(unexpected(&other)),
        }
    }
}

#[async_trait]
impl DiskPressure for RemoteRuntime {
    async fn frozen_for_disk(&self, known: Vec<Incarnation>) -> Result<Vec<Incarnation>, RuntimeError> {
        let known = known.into_iter().map(WireIncarnation::from).collect();
        match self.call(Call::FrozenForDisk { known }).await?.reply {
            Reply::Frozen { sandboxes } => Ok(sandboxes.into_iter().map(Incarnation::from).collect()),
            other => Err(unexpected(&other)),
        }
    }
}

#[async_trait]
impl EngineCommits for RemoteRuntime {
    async fn commit_image(
        &self,
        incarnation: Incarnation,
        name: &str,
    ) -> Result<Option<CommittedImage>, RuntimeError> {
        let call = Call::CommitImage { which: incarnation.into(), name: name.to_owned() };
        match self.call(call).await?.reply {
            Reply::Kept { image } => Ok(image),
            other => Err(unexpected(&other)),
        }
    }
}

#[async_trait]
impl SelfTest for RemoteRuntime {
    async fn run(&self, isolation: Isolation) -> Result<(), RuntimeError> {
        self.call_unit(Call::SelfTest { isolation }).await
    }
}

#[async_trait]
impl RunnerConnection for RemoteRuntime {
    fn unreachable_for(&self) -> Option<Duration> {
        self.unreachable_since.lock().map(|since| since.elapsed())
    }

    async fn lease(&self, ttl: Option<Duration>, spared: Vec<Incarnation>) -> Result<bool, RuntimeError> {
        let ms = ttl.map(|ttl| ttl.as_millis() as u64);
        let spared = spared.into_iter().map(WireIncarnation::from).collect();
        match self.call(Call::Lease { ms, spared }).await?.reply {
            Reply::Leased { had_ended } => Ok(had_ended),
            other => Err(unexpected(&other)),
        }
    }
}
