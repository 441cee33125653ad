//! The server side of a `Blob` stream.

use std::fs::File;
use std::io::SeekFrom;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use atoll_images::store::{BlobCheck, Store};
use atoll_mesh::dial::ByteStream;
use atoll_mesh::stream::{answer, read_message, write_message};
use atoll_runtime::Digest;
use futures_util::future::BoxFuture;
use tokio::io::{AsyncReadExt, AsyncSeekExt, AsyncWriteExt};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::{Answer, MESSAGE_BYTES_MAX, Question, Reach, Take, WORDS_MAX};

/// Maximum number of concurrent transfers. Each uses one chunk buffer and one stream window.
const SENDING_MAX: usize = 24;
/// How long a blob request waits for a permit before the server responds with `Busy`.
const TURN_WAIT: Duration = Duration::from_secs(1);
/// Short, because a peer sends its request as soon as the stream opens.
const QUESTION_DEADLINE: Duration = Duration::from_secs(5);
/// Short, because a peer accepts or drops an offer immediately.
const TAKE_DEADLINE: Duration = Duration::from_secs(10);
/// A peer that reads nothing for this long is assumed to be gone, or to have lost its client. It can resume
/// from its last offset.
const STALL_MAX: Duration = Duration::from_secs(60);
const CHUNK_BYTES: usize = 128 * 1024;

pub struct BlobServer {
    store: Store,
    reach: Arc<Reach>,
    sending: Semaphore,
}

impl BlobServer {
    pub fn new(store: Store, reach: Arc<Reach>) -> BlobServer {
        BlobServer { store, reach, sending: Semaphore::new(SENDING_MAX) }
    }

    pub fn serve(&self, mut stream: ByteStream) -> BoxFuture<'_, anyhow::Result<()>> {
        Box::pin(async move {
            let question = read_message(&mut stream, MESSAGE_BYTES_MAX);
            let said = match timeout(QUESTION_DEADLINE, question).await.context("timed out waiting for the request")?? {
                Question::Blob { digest } => return self.offer(digest, stream).await,
                Question::Word { name } => {
                    let name = name.parse().context("a peer sent an invalid image name")?;
                    Answer::Words(self.store.word_here(&name).into_iter().collect())
                }
                Question::Words { prefix } => {
                    let store = self.store.clone();
                    let mut words = tokio::task::spawn_blocking(move || store.words_below(&prefix)).await??;
                    words.truncate(WORDS_MAX);
                    Answer::Words(words)
                }
                Question::Reaches { organization_id, digest } => {
                    Answer::Reaches(self.reach.here(organization_id, digest).await?)
                }
                Question::Tags => {
                    let store = self.store.clone();
                    Answer::Words(tokio::task::spawn_blocking(move || store.pushed_tags()).await??)
                }
                Question::Replicas { manifests } => {
                    let store = self.store.clone();
                    let present =
                        move || manifests.into_iter().filter(|digest| store.has_replica(*digest)).collect();
                    Answer::Replicas(tokio::task::spawn_blocking(present).await?)
                }
                Question::Announce(named) => {
                    self.store.adopt_name(&named)?;
                    Answer::Nothing
                }
            };
            timeout(STALL_MAX, answer(&mut stream, &said))
                .await
                .context("a peer is not reading the response")??;
            Ok(())
        })
    }

    async fn offer(&self, digest: Digest, mut stream: ByteStream) -> anyhow::Result<()> {
        let Some((file, bytes)) = self.store.open_here(&digest) else {
            return Ok(answer(&mut stream, &Answer::Nothing).await?);
        };
        let Ok(_turn) = timeout(TURN_WAIT, self.sending.acquire()).await else {
            return Ok(answer(&mut stream, &Answer::Busy).await?);
        };
        write_message(&mut stream, &Answer::Offer { bytes }).await?;
        let take = timeout(TAKE_DEADLINE, read_message(&mut stream, MESSAGE_BYTES_MAX)).await;
        // A peer that does not accept the offer has found the blob elsewhere.
        let Ok(Ok(Take { from })) = take else { return Ok(()) };
        let check = (from == 0).then(|| self.store.check(digest, bytes));
        send(file, from, check, &mut stream).await.with_context(|| format!("send {digest}"))
    }
}

async fn send(
    file: File,
    from: u64,
    mut check: Option<BlobCheck>,
    stream: &mut ByteStream,
) -> anyhow::Result<()> {
    let mut file = tokio::fs::File::from_std(file);
    file.seek(SeekFrom::Start(from)).await?;
    let mut chunk = vec![0; CHUNK_BYTES];
    loop {
        let count = file.read(&mut chunk).await?;
        if let Some(check) = &mut check {
            // The peer also detects the corruption and retries. By then, this node no longer offers the blob.
            let _ = check.follow(&chunk[..count]);
        }
        if count == 0 {
            return Ok(timeout(STALL_MAX, stream.shutdown()).await??);
        }
        timeout(STALL_MAX, stream.write_all(&chunk[..count])).await??;
    }
}
