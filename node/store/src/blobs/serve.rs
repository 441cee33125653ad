//! The server side of a `Blob` stream.

use std::fs::File;
use std::io::SeekFrom;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use atoll_images::store::{BlobVerifier, Store};
use atoll_mesh::dial::ByteStream;
use atoll_mesh::stream::{read_message, respond, write_message};
use atoll_runtime::{Digest, Layer, LayerPart};
use futures_util::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncSeekExt, AsyncWriteExt};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::{AcceptOffer, BlobAccess, BlobRequest, BlobResponse, MAX_MESSAGE_BYTES, MAX_NAME_RECORDS};
use crate::gc::other_regions::sandbox_images;
use crate::layers::LayerCache;

/// Maximum number of concurrent transfers. Each uses one chunk buffer and one stream window.
const MAX_TRANSFERS: usize = 24;
/// Parts have their own limit, so that a process that needs one file does not wait behind whole blobs.
const MAX_PART_TRANSFERS: usize = 64;
/// How long a blob request waits for a permit before the server responds with `Busy`.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(1);
/// Short, because a peer sends its request as soon as the stream opens.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Short, because a peer accepts or drops an offer immediately.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(10);
/// A peer that reads nothing for this long is assumed to be gone, or to have lost its client. It can resume
/// from its last offset.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
const EXPORT_TIMEOUT: Duration = Duration::from_secs(2);
const PART_CHUNK_BYTES: usize = 128 * 1024;
/// Each read of a file costs two thread switches, so blobs use larger chunks.
const BLOB_CHUNK_BYTES: u64 = 512 * 1024;

pub struct BlobServer {
    store: Store,
    access: Arc<BlobAccess>,
    transfers: Semaphore,
    layers: Option<Arc<LayerCache>>,
    part_transfers: Semaphore,
    daemons_dir: Option<PathBuf>,
}

impl BlobServer {
    pub fn new(store: Store, access: Arc<BlobAccess>) -> BlobServer {
        BlobServer {
            store,
            access,
            transfers: Semaphore::new(MAX_TRANSFERS),
            layers: None,
            part_transfers: Semaphore::new(MAX_PART_TRANSFERS),
            daemons_dir: None,
        }
    }

    /// Also serves the requests that concern the runtime's layers.
    pub fn with_layers(self, layers: Arc<LayerCache>) -> BlobServer {
        BlobServer { layers: Some(layers), ..self }
    }

    /// Also serves the daemons in `dir`, which other nodes need to restore memory that an earlier release has saved.
    pub fn with_daemons(self, dir: PathBuf) -> BlobServer {
        BlobServer { daemons_dir: Some(dir), ..self }
    }

    fn open_daemon(&self, digest: &Digest) -> Option<(File, u64)> {
        let file = File::open(self.daemons_dir.as_ref()?.join(digest.hex())).ok()?;
        let bytes = file.metadata().ok()?.len();
        (bytes > 0).then_some((file, bytes))
    }

    fn layers(&self) -> anyhow::Result<&Arc<LayerCache>> {
        self.layers.as_ref().context("this server has no runtime")
    }

    pub fn serve(&self, mut stream: ByteStream) -> BoxFuture<'_, anyhow::Result<()>> {
        Box::pin(async move {
            let request = read_message(&mut stream, MAX_MESSAGE_BYTES);
            let response = match timeout(REQUEST_TIMEOUT, request)
                .await
                .context("timed out waiting for the request")??
            {
                BlobRequest::Blob { digest } => return self.offer(digest, stream).await,
                BlobRequest::LayerPart { layer, part } => return self.offer_part(layer, part, stream).await,
                BlobRequest::HasLayers { layers } => {
                    BlobResponse::HasLayers(self.layers()?.can_mount(layers).await)
                }
                BlobRequest::Warm { reference } => BlobResponse::Warm(self.layers()?.warm(&reference).await),
                BlobRequest::SandboxImages => {
                    BlobResponse::Digests(sandbox_images(self.layers()?.region()).await?)
                }
                BlobRequest::Served { host, blobs } => {
                    BlobResponse::Digests(self.store.recently_served(&host, &blobs))
                }
                BlobRequest::NameRecord { name } => {
                    let name = name.parse().context("a peer sent an invalid image name")?;
                    BlobResponse::NameRecords(self.store.local_record(&name).into_iter().collect())
                }
                BlobRequest::NameRecords { prefix } => {
                    let store = self.store.clone();
                    let mut records =
                        tokio::task::spawn_blocking(move || store.records_with_prefix(&prefix)).await??;
                    // Each build has a name with a digest, and those must not displace tags.
                    records.sort_by_key(|record| record.name.contains('@'));
                    records.truncate(MAX_NAME_RECORDS);
                    BlobResponse::NameRecords(records)
                }
                BlobRequest::HasAccess { organization_id, digest } => {
                    BlobResponse::HasAccess(self.access.check_local(organization_id, digest).await?)
                }
                BlobRequest::Tags => {
                    let store = self.store.clone();
                    BlobResponse::NameRecords(
                        tokio::task::spawn_blocking(move || store.pushed_tags()).await??,
                    )
                }
                BlobRequest::Replicas { manifests } => {
                    let store = self.store.clone();
                    let present =
                        move || manifests.into_iter().filter(|digest| store.has_replica(*digest)).collect();
                    BlobResponse::Replicas(tokio::task::spawn_blocking(present).await?)
                }
                BlobRequest::Announce(named) => {
                    self.store.adopt_name(&named)?;
                    BlobResponse::Nothing
                }
            };
            timeout(STALL_TIMEOUT, respond(&mut stream, &response))
                .await
                .context("a peer is not reading the response")??;
            Ok(())
        })
    }

    async fn offer(&self, digest: Digest, mut stream: ByteStream) -> anyhow::Result<()> {
        let Some((file, bytes)) = self.store.open_local(&digest).or_else(|| self.open_daemon(&digest)) else {
            return Ok(respond(&mut stream, &BlobResponse::Nothing).await?);
        };
        // A peer never accepts the offer of an empty file, so the transfer would not detect the truncation.
        if bytes == 0 && self.store.remove_if_corrupt(digest).await {
            return Ok(respond(&mut stream, &BlobResponse::Nothing).await?);
        }
        let Ok(_permit) = timeout(PERMIT_TIMEOUT, self.transfers.acquire()).await else {
            return Ok(respond(&mut stream, &BlobResponse::Busy).await?);
        };
        let Some(AcceptOffer { from }) = make_offer(&mut stream, bytes).await? else { return Ok(()) };
        let check = (from == 0).then(|| self.store.verifier(digest, bytes));
        let mut file = tokio::fs::File::from_std(file);
        file.seek(SeekFrom::Start(from)).await?;
        let chunk_bytes = bytes.clamp(1, BLOB_CHUNK_BYTES) as usize;
        send(&mut file, chunk_bytes, check, &mut stream).await.with_context(|| format!("send {digest}"))
    }

    async fn offer_part(&self, layer: Layer, part: LayerPart, mut stream: ByteStream) -> anyhow::Result<()> {
        let Ok(_permit) = timeout(PERMIT_TIMEOUT, self.part_transfers.acquire()).await else {
            return Ok(respond(&mut stream, &BlobResponse::Busy).await?);
        };
        // A hung runner must not make the peer treat this node's blobs as unreachable.
        let Ok(Some(mut content)) = timeout(EXPORT_TIMEOUT, self.layers()?.export(layer, part)).await else {
            return Ok(respond(&mut stream, &BlobResponse::Nothing).await?);
        };
        if make_offer(&mut stream, 0).await?.is_none() {
            return Ok(());
        }
        send(&mut content, PART_CHUNK_BYTES, None, &mut stream)
            .await
            .with_context(|| format!("send a part of {}", layer.blob))
    }
}

/// Returns `None` if the peer has found the content elsewhere.
async fn make_offer(stream: &mut ByteStream, bytes: u64) -> anyhow::Result<Option<AcceptOffer>> {
    write_message(stream, &BlobResponse::Offer { bytes }).await?;
    Ok(timeout(ACCEPT_TIMEOUT, read_message(stream, MAX_MESSAGE_BYTES)).await.ok().and_then(Result::ok))
}

async fn send(
    content: &mut (dyn AsyncRead + Send + Unpin),
    chunk_bytes: usize,
    mut check: Option<BlobVerifier>,
    stream: &mut ByteStream,
) -> anyhow::Result<()> {
    let mut chunk = vec![0; chunk_bytes];
    loop {
        let count = content.read(&mut chunk).await?;
        if let Some(check) = &mut check {
            // The peer also detects the corruption and retries. By then, this node no longer offers the blob.
            let _ = check.update(&chunk[..count]).await;
        }
        if count == 0 {
            return Ok(timeout(STALL_TIMEOUT, stream.shutdown()).await??);
        }
        timeout(STALL_TIMEOUT, stream.write_all(&chunk[..count])).await??;
    }
}
