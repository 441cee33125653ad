//! The server side of a `Blob` stream.

use std::fs::File;
use std::io::SeekFrom;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use atoll_images::store::{BlobVerifier, Store};
use atoll_mesh::dial::ByteStream;
use atoll_mesh::stream::{read_message, respond, write_message};
use atoll_runtime::Digest;
use futures_util::future::BoxFuture;
use tokio::io::{AsyncReadExt, AsyncSeekExt, AsyncWriteExt};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::{AcceptOffer, BlobAccess, BlobRequest, BlobResponse, MAX_MESSAGE_BYTES, MAX_NAME_RECORDS};

/// Maximum number of concurrent transfers. Each uses one chunk buffer and one stream window.
const MAX_TRANSFERS: usize = 24;
/// How long a blob request waits for a permit before the server responds with `Busy`.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(1);
/// Short, because a peer sends its request as soon as the stream opens.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Short, because a peer accepts or drops an offer immediately.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(10);
/// A peer that reads nothing for this long is assumed to be gone, or to have lost its client. It can resume
/// from its last offset.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
const CHUNK_BYTES: usize = 128 * 1024;

pub struct BlobServer {
    store: Store,
    access: Arc<BlobAccess>,
    transfers: Semaphore,
}

impl BlobServer {
    pub fn new(store: Store, access: Arc<BlobAccess>) -> BlobServer {
        BlobServer { store, access, transfers: Semaphore::new(MAX_TRANSFERS) }
    }

    pub fn serve(&self, mut stream: ByteStream) -> BoxFuture<'_, anyhow::Result<()>> {
        Box::pin(async move {
            let request = read_message(&mut stream, MAX_MESSAGE_BYTES);
            let response = match timeout(REQUEST_TIMEOUT, request)
                .await
                .context("timed out waiting for the request")??
            {
                BlobRequest::Blob { digest } => return self.offer(digest, stream).await,
                BlobRequest::NameRecord { name } => {
                    let name = name.parse().context("a peer sent an invalid image name")?;
                    BlobResponse::NameRecords(self.store.local_record(&name).into_iter().collect())
                }
                BlobRequest::NameRecords { prefix } => {
                    let store = self.store.clone();
                    let mut records =
                        tokio::task::spawn_blocking(move || store.records_with_prefix(&prefix)).await??;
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
        let Some((file, bytes)) = self.store.open_local(&digest) else {
            return Ok(respond(&mut stream, &BlobResponse::Nothing).await?);
        };
        let Ok(_permit) = timeout(PERMIT_TIMEOUT, self.transfers.acquire()).await else {
            return Ok(respond(&mut stream, &BlobResponse::Busy).await?);
        };
        write_message(&mut stream, &BlobResponse::Offer { bytes }).await?;
        let acceptance = timeout(ACCEPT_TIMEOUT, read_message(&mut stream, MAX_MESSAGE_BYTES)).await;
        // A peer that does not accept the offer has found the blob elsewhere.
        let Ok(Ok(AcceptOffer { from })) = acceptance else { return Ok(()) };
        let check = (from == 0).then(|| self.store.verifier(digest, bytes));
        send(file, from, check, &mut stream).await.with_context(|| format!("send {digest}"))
    }
}

async fn send(
    file: File,
    from: u64,
    mut check: Option<BlobVerifier>,
    stream: &mut ByteStream,
) -> anyhow::Result<()> {
    let mut file = tokio::fs::File::from_std(file);
    file.seek(SeekFrom::Start(from)).await?;
    let mut chunk = vec![0; CHUNK_BYTES];
    loop {
        let count = file.read(&mut chunk).await?;
        if let Some(check) = &mut check {
            // The peer also detects the corruption and retries. By then, this node no longer offers the blob.
            let _ = check.update(&chunk[..count]);
        }
        if count == 0 {
            return Ok(timeout(STALL_TIMEOUT, stream.shutdown()).await??);
        }
        timeout(STALL_TIMEOUT, stream.write_all(&chunk[..count])).await??;
    }
}
