//! The client side of a `Blob` stream: finds blobs and name records on other nodes.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use atoll_api::ids::{NodeId, OrganizationId};
use atoll_images::store::{Named, PeerBlob, Peers};
use atoll_mesh::dial::ByteStream;
use atoll_mesh::link::{Link, LinkError};
use atoll_mesh::stream::{StreamHeader, call, read_message, write_message};
use atoll_runtime::Digest;
use futures_util::StreamExt;
use tokio::io::AsyncRead;
use tokio::time::Instant;
use tracing::debug;

use super::reader;
use super::{Answer, MESSAGE_BYTES_MAX, Question, Take};

/// Number of nodes queried concurrently for a blob.
const ASKED_AT_ONCE: usize = 4;
/// Number of nodes queried concurrently for names. All nodes are queried eventually.
const ASKED_ABOUT_NAMES_AT_ONCE: usize = 64;
const CONNECT_DEADLINE: Duration = Duration::from_secs(2);
/// Timeout per node, including connection setup.
const ANSWER_DEADLINE: Duration = Duration::from_secs(4);
/// How long an unresponsive node is skipped.
const SHUNNED_FOR: Duration = Duration::from_secs(5);
/// How long the last known holder of a blob is queried first.
const HOLDER_FOR: Duration = Duration::from_secs(120);
const HOLDERS_MAX: usize = 10_000;
/// Maximum number of retry rounds while all holders of a blob are busy.
const BUSY_ROUNDS_MAX: usize = 20;
const BUSY_PAUSE: Duration = Duration::from_millis(500);

/// Client for the other nodes' stores. Cheap to clone.
#[derive(Clone)]
pub struct PeerStores(Arc<Inner>);

struct Inner {
    link: Arc<dyn Link>,
    /// The other nodes, nearest first.
    members: Box<dyn Fn() -> Vec<NodeId> + Send + Sync>,
    memory: Mutex<Memory>,
}

#[derive(Default)]
struct Memory {
    holders: HashMap<Digest, (NodeId, Instant)>,
    swept_at: Option<Instant>,
    silent: HashMap<NodeId, Instant>,
}

/// The nodes that did not respond. One of them may have the requested item.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Silent(pub Vec<NodeId>);

/// A peer has the blob and is waiting for [`Offer::accept`].
pub struct Offer {
    pub peer: NodeId,
    pub bytes: u64,
    stream: ByteStream,
}

impl Offer {
    /// Accepts the offer and streams the blob from offset `from`.
    pub async fn take(mut self, from: u64) -> Result<ByteStream, LinkError> {
        let broken = |cause: String| LinkError::Broken { peer: self.peer, cause };
        write_message(&mut self.stream, &Take { from }).await.map_err(|error| broken(error.to_string()))?;
        Ok(self.stream)
    }
}

enum Found {
    Offer(Offer),
    Busy,
    Nothing,
}

impl PeerStores {
    /// `members` returns the other nodes, nearest first.
    pub fn new(link: Arc<dyn Link>, members: impl Fn() -> Vec<NodeId> + Send + Sync + 'static) -> PeerStores {
        PeerStores(Arc::new(Inner { link, members: Box::new(members), memory: Mutex::default() }))
    }

    /// Queries peers for a blob and returns the first offer.
    pub async fn find(&self, digest: Digest) -> Result<Offer, Silent> {
        let mut silent = Silent::default();
        for _ in 0..BUSY_ROUNDS_MAX {
            let (candidates, shunned) = self.candidates(&digest);
            silent = Silent(shunned);
            let mut is_busy = false;
            let asked =
                candidates.into_iter().map(|peer| async move { (peer, self.ask_for(peer, digest).await) });
            let mut answers = futures_util::stream::iter(asked).buffer_unordered(ASKED_AT_ONCE);
            while let Some((peer, found)) = answers.next().await {
                match found {
                    Ok(Found::Offer(offer)) => {
                        self.remember(digest, peer);
                        return Ok(offer);
                    }
                    Ok(Found::Busy) => is_busy = true,
                    Ok(Found::Nothing) => {}
                    Err(error) => {
                        debug!(%peer, %digest, %error, "blob request to a peer failed");
                        self.shun(peer);
                        silent.0.push(peer);
                    }
                }
            }
            if !is_busy {
                break;
            }
            tokio::time::sleep(BUSY_PAUSE).await;
        }
        Err(silent)
    }

    /// Reads a blob from byte `from` on, and continues from another node if one fails. Returns the length of the whole
    /// blob, and its remaining bytes.
    pub async fn read(
        &self,
        digest: Digest,
        from: u64,
    ) -> Result<(u64, impl AsyncRead + Send + Unpin + use<>), Silent> {
        let offer = self.find(digest).await?;
        let bytes = offer.bytes;
        Ok((bytes, reader::read(self.clone(), digest, offer, from.min(bytes))))
    }

    /// Returns all peers' records for names that start with `prefix`, and the peers that did not respond.
    pub async fn words_below(&self, prefix: &str) -> (Vec<Named>, Silent) {
        self.words(&Question::Words { prefix: prefix.to_owned() }).await
    }

    /// Returns all peers' records for a name, and the peers that did not respond.
    pub async fn words_about(&self, name: &str) -> (Vec<Named>, Silent) {
        self.words(&Question::Word { name: name.to_owned() }).await
    }

    /// Succeeds if another node knows an image of the organization that refers to the digest.
    pub async fn reach(&self, organization_id: OrganizationId, digest: Digest) -> Result<(), Silent> {
        let (answers, silent) = self.ask_all(&Question::Reaches { organization_id, digest }).await;
        if answers.contains(&Answer::Reaches(true)) { Ok(()) } else { Err(silent) }
    }

    /// Broadcasts a name record to all reachable nodes. The others fetch it later; see `GarbageCollector`.
    pub async fn announce(&self, named: &Named) {
        self.ask_all(&Question::Announce(named.clone())).await;
    }

    async fn words(&self, question: &Question) -> (Vec<Named>, Silent) {
        let (answers, silent) = self.ask_all(question).await;
        let words = answers.into_iter().flat_map(|answer| match answer {
            Answer::Words(words) => words,
            _ => Vec::new(),
        });
        (words.collect(), silent)
    }

    async fn ask_all(&self, question: &Question) -> (Vec<Answer>, Silent) {
        let (members, shunned) = self.members();
        let asked = members.into_iter().map(|peer| async move {
            let link = &*self.0.link;
            (peer, call::<_, Answer>(link, peer, StreamHeader::Blob, question, ANSWER_DEADLINE).await)
        });
        let mut asked = futures_util::stream::iter(asked).buffer_unordered(ASKED_ABOUT_NAMES_AT_ONCE);
        let (mut answers, mut silent) = (Vec::new(), Silent(shunned));
        while let Some((peer, answer)) = asked.next().await {
            match answer {
                Ok(answer) => answers.push(answer),
                Err(error) => {
                    debug!(%peer, %error, "image query to a peer failed");
                    self.shun(peer);
                    silent.0.push(peer);
                }
            }
        }
        (answers, silent)
    }

    async fn ask_for(&self, peer: NodeId, digest: Digest) -> Result<Found, LinkError> {
        let conversation = async {
            let broken = |cause: String| LinkError::Broken { peer, cause };
            let mut stream = self.0.link.open(peer, StreamHeader::Blob, CONNECT_DEADLINE).await?;
            let question = write_message(&mut stream, &Question::Blob { digest }).await;
            question.map_err(|error| broken(error.to_string()))?;
            let answer = read_message(&mut stream, MESSAGE_BYTES_MAX).await;
            Ok(match answer.map_err(|error| broken(error.to_string()))? {
                Answer::Offer { bytes } => Found::Offer(Offer { peer, bytes, stream }),
                Answer::Busy => Found::Busy,
                _ => Found::Nothing,
            })
        };
        let answered = tokio::time::timeout(ANSWER_DEADLINE, conversation).await;
        answered.unwrap_or(Err(LinkError::TimedOut(peer)))
    }

    /// Returns the nodes to query for a blob, in order, and the nodes to skip.
    fn candidates(&self, digest: &Digest) -> (Vec<NodeId>, Vec<NodeId>) {
        let (mut members, shunned) = self.members();
        let holder = self.memory().holders.get(digest).filter(|(_, at)| at.elapsed() < HOLDER_FOR).copied();
        if let Some((holder, _)) = holder
            && let Some(at) = members.iter().position(|member| *member == holder)
        {
            members[..=at].rotate_right(1);
        }
        (members, shunned)
    }

    /// Returns the nodes to query, and the nodes skipped because they were recently unresponsive.
    fn members(&self) -> (Vec<NodeId>, Vec<NodeId>) {
        let members = (self.0.members)();
        let mut memory = self.memory();
        memory.silent.retain(|_, since| since.elapsed() < SHUNNED_FOR);
        members.into_iter().partition(|member| !memory.silent.contains_key(member))
    }

    fn shun(&self, peer: NodeId) {
        self.memory().silent.insert(peer, Instant::now());
    }

    /// Removes a cached holder after it failed to deliver the blob.
    pub(super) fn forget(&self, digest: &Digest, peer: NodeId) {
        let mut memory = self.memory();
        if memory.holders.get(digest).is_some_and(|(holder, _)| *holder == peer) {
            memory.holders.remove(digest);
        }
    }

    fn remember(&self, digest: Digest, peer: NodeId) {
        let mut memory = self.memory();
        if memory.swept_at.is_none_or(|at| at.elapsed() >= HOLDER_FOR / 10) {
            memory.holders.retain(|_, (_, at)| at.elapsed() < HOLDER_FOR);
            memory.swept_at = Some(Instant::now());
        }
        if memory.holders.len() < HOLDERS_MAX {
            memory.holders.insert(digest, (peer, Instant::now()));
        }
    }

    fn memory(&self) -> MutexGuard<'_, Memory> {
        self.0.memory.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[async_trait]
impl Peers for PeerStores {
    async fn blob(&self, digest: &Digest, from: u64) -> Option<PeerBlob> {
        let offer = self.find(*digest).await.ok()?;
        let bytes = offer.bytes;
        let from = if from > bytes { 0 } else { from };
        Some(PeerBlob { bytes, from, content: Box::new(reader::read(self.clone(), *digest, offer, from)) })
    }

    async fn name(&self, name: &str) -> Option<Named> {
        let (words, _) = self.words_about(name).await;
        words
            .into_iter()
            .filter(|word| word.name == name)
            .fold(None, |latest, word| Named::later(latest, Some(word)))
    }
}
