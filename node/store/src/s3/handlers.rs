//! The handlers: authentication, the operation, and the response. Contexts are streamed, never held in memory whole.

use std::collections::HashMap;
use std::io::SeekFrom;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use atoll_api::access;
use atoll_api::ids::{OrganizationId, RequestId};
use atoll_images::store::Artifact;
use atoll_runtime::Digest;
use axum::Router;
use axum::body::{Body, BodyDataStream, Bytes};
use axum::extract::{Request, State};
use axum::response::Response;
use axum::routing::any;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use http::header::{ACCEPT_RANGES, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, ETAG, EXPECT, LAST_MODIFIED};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, StatusCode};
use parking_lot::Mutex;
use time::OffsetDateTime;
use tokio::io::{AsyncReadExt, AsyncSeekExt};
use tokio::time::timeout;
use tokio_util::io::ReaderStream;

use super::contexts::{ContextHash, Contexts, MAX_CONTEXT_BYTES};
use super::credentials::{CREDENTIALS_TTL, Issued, Issuer, VerifiedSession};
use super::errors::S3Error;
use super::operation::{Key, List, Operation, Query};
use super::payload::{BodyDecoder, Payload};
use super::signature::{Chain, Claim, Head, presigned_put};
use super::{BUCKET, REGION, xml};

/// Maximum uploads that a node receives at the same time.
const MAX_UPLOADS: usize = 64;
/// Maximum uploads per organization. An SDK sends four parts at once.
const MAX_UPLOADS_PER_ORGANIZATION: usize = 16;
/// An upload that sends nothing for this long is aborted.
const BODY_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum duration of one upload, however slowly it arrives.
const BODY_TIMEOUT: Duration = CREDENTIALS_TTL;
/// Space that must remain free on the store's disk after an upload of the announced length.
const MIN_FREE_BYTES: u64 = 1 << 30;
/// After an error, the rest of the body is read within these bounds, so that the client gets to read the response.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
const MAX_DRAIN_BYTES: usize = 16 << 20;
pub(super) const READ_BYTES: usize = 128 * 1024;

/// The build contexts, and the issuer of credentials for them. Cheap to clone.
#[derive(Clone)]
pub struct ObjectStorage {
    pub(super) issuer: Issuer,
    pub(super) contexts: Contexts,
    uploads: Arc<Mutex<HashMap<OrganizationId, usize>>>,
}

/// The limits that upload credentials inherit from their requester.
#[derive(Debug, Clone, Copy, Default)]
pub struct CredentialLimits {
    pub not_after_ms: Option<u64>,
    pub requester: Option<access::Issuer>,
}

/// Returns whether the requester of upload credentials may still upload.
pub type MayUpload = Arc<dyn Fn(access::Issuer) -> BoxFuture<'static, bool> + Send + Sync>;

/// A permit for one upload, released when it is dropped.
pub(super) struct UploadPermit {
    uploads: Arc<Mutex<HashMap<OrganizationId, usize>>>,
    organization_id: OrganizationId,
}

impl Drop for UploadPermit {
    fn drop(&mut self) {
        let mut uploads = self.uploads.lock();
        if let Some(count) = uploads.get_mut(&self.organization_id) {
            *count -= 1;
            if *count == 0 {
                uploads.remove(&self.organization_id);
            }
        }
    }
}

/// Returns the routes under the bucket's path. They are separate from the REST API because timeouts, request
/// IDs and errors follow S3 conventions.
pub fn router(objects: ObjectStorage, may_upload: MayUpload) -> Router {
    Router::new()
        .route(&format!("/{BUCKET}"), any(handle))
        .route(&format!("/{BUCKET}/"), any(handle))
        .route(&format!("/{BUCKET}/{{*key}}"), any(handle))
        .with_state((objects, may_upload))
}

async fn handle(
    State((objects, may_upload)): State<(ObjectStorage, MayUpload)>,
    request: Request,
) -> Response {
    let (parts, body) = request.into_parts();
    let mut body = Incoming(body.into_data_stream());
    let request_id = parts.headers.get(RequestId::HEADER).and_then(|id| id.to_str().ok()?.parse().ok());
    let request_id: RequestId = request_id.unwrap_or_else(|| RequestId::from_random(rand::random()));
    let mut response = match objects.dispatch(&parts, &mut body, &may_upload).await {
        Ok(response) => response,
        Err(error) => {
            // A client that waits for `100 Continue` has not sent its body.
            if !parts.headers.contains_key(EXPECT) {
                let _ = timeout(DRAIN_TIMEOUT, body.drain()).await;
            }
            let path: String = parts.uri.path().chars().take(512).collect();
            error.into_response(&parts.method, &path, request_id.as_str())
        }
    };
    if let Ok(value) = HeaderValue::from_str(request_id.as_str()) {
        response.headers_mut().insert("x-amz-request-id", value);
    }
    response
}

pub(super) struct Incoming(BodyDataStream);

impl Incoming {
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, S3Error> {
        match timeout(BODY_IDLE_TIMEOUT, self.0.next()).await {
            Err(_) => Err(S3Error::RequestTimeout),
            Ok(None) => Ok(None),
            Ok(Some(Ok(bytes))) => Ok(Some(bytes)),
            Ok(Some(Err(_))) => Err(S3Error::IncompleteBody),
        }
    }

    async fn drain(&mut self) {
        let mut bytes = 0;
        while let Ok(Some(chunk)) = self.next().await {
            bytes += chunk.len();
            if bytes > MAX_DRAIN_BYTES {
                return;
            }
        }
    }
}

/// A request whose signature has been verified.
pub(super) struct Signed<'a> {
    pub(super) head: Head<'a>,
    pub(super) session: VerifiedSession,
    pub(super) payload: Payload,
    pub(super) chain: Chain,
}

impl ObjectStorage {
    pub fn new(issuer: Issuer, contexts: Contexts) -> ObjectStorage {
        ObjectStorage { issuer, contexts, uploads: Arc::default() }
    }

    /// Issues credentials for an organization's build contexts.
    pub fn issue(&self, organization_id: OrganizationId, limits: CredentialLimits) -> Issued {
        let not_after_s = limits.not_after_ms.map_or(u64::MAX, |at_ms| at_ms / 1000);
        let expires_at_s = not_after_s.min(now_s() + CREDENTIALS_TTL.as_secs());
        self.issuer.issue(organization_id, expires_at_s, rand::random(), limits.requester)
    }

    /// Returns a presigned PUT URL for the context with this SHA-256. The URL expires with its credentials.
    pub fn upload_url(
        &self,
        base: &str,
        organization_id: OrganizationId,
        hash: &ContextHash,
        limits: CredentialLimits,
    ) -> String {
        self.presign(base, organization_id, hash, &hash.to_string(), limits)
    }

    /// Like [`Self::upload_url`], for a context whose hash is not the SHA-256 of its archive.
    pub fn unverified_upload_url(
        &self,
        base: &str,
        organization_id: OrganizationId,
        hash: &ContextHash,
        limits: CredentialLimits,
    ) -> String {
        self.presign(base, organization_id, hash, "UNSIGNED-PAYLOAD", limits)
    }

    fn presign(
        &self,
        base: &str,
        organization_id: OrganizationId,
        hash: &ContextHash,
        payload: &str,
        limits: CredentialLimits,
    ) -> String {
        let key = Key { organization_id, hash: hash.clone() };
        let host = base.split_once("://").map_or(base, |(_, host)| host);
        let path = format!("/{BUCKET}/{key}");
        let issued = self.issue(organization_id, limits);
        let query = presigned_put(host, &path, payload, &issued, now_s(), CREDENTIALS_TTL.as_secs());
        format!("{base}{path}?{query}")
    }

    pub fn contexts(&self) -> &Contexts {
        &self.contexts
    }

    async fn dispatch(
        &self,
        parts: &Parts,
        body: &mut Incoming,
        may_upload: &MayUpload,
    ) -> Result<Response, S3Error> {
        let head = Head { method: &parts.method, uri: &parts.uri, headers: &parts.headers };
        let query = Query::parse(parts.uri.query().unwrap_or_default())?;
        let claim = Claim::read(&head, &query, REGION)?;
        let now_s = now_s();
        let session = self.issuer.verify_session(&claim.access_key, &claim.session_token, now_s)?;
        let payload = claim.payload.clone();
        let chain = claim.check(&head, &query, &session.secret, now_s)?;
        if let Some(requester) = session.requester
            && !may_upload(requester).await
        {
            return Err(S3Error::AccessDenied(
                "the API key or member that requested these credentials was revoked",
            ));
        }
        let signed = Signed { head, session, payload, chain };

        let operation = Operation::parse(&parts.method, &parts.uri, &query)?;
        if operation.organization_id().is_some_and(|owner| owner != signed.session.organization_id) {
            return Err(S3Error::AccessDenied("these credentials are for another organization's contexts"));
        }
        match operation {
            Operation::HeadBucket => Ok(empty(StatusCode::OK)),
            Operation::Location => Ok(document(xml::location())),
            Operation::List(list) => self.list(&list).await,
            Operation::Head(key) => self.read(&key, None, ReadMode::Head).await,
            Operation::Get(key) => {
                let range = head.text("range").map(str::to_owned);
                self.read(&key, range.as_deref(), ReadMode::Content).await
            }
            Operation::Put(key) => self.put(signed, &key, body).await,
            Operation::Delete(key) => {
                self.contexts.delete(&key).await?;
                Ok(empty(StatusCode::NO_CONTENT))
            }
            Operation::Begin(key) => {
                Ok(document(xml::initiate_result(&key, &self.new_upload_id(&key, now_s))))
            }
            Operation::PutPart { key, upload, number } => {
                self.verify_upload_id(&key, &upload, now_s)?;
                let (digest, _) = self.receive(signed, body).await?;
                etag_response(&self.part_tag(&upload, number, &digest))
            }
            Operation::Complete { key, upload } => {
                self.verify_upload_id(&key, &upload, now_s)?;
                self.complete(signed, &key, &upload, body).await
            }
            // The parts are unreferenced blobs, so garbage collection removes them.
            Operation::Abort { key, upload } => {
                self.verify_upload_id(&key, &upload, now_s)?;
                Ok(empty(StatusCode::NO_CONTENT))
            }
            Operation::MakeDir(_) => put_dir_marker(signed, body).await,
            Operation::FindDir(_) => Err(S3Error::NoSuchKey),
            Operation::RemoveDir(_) => Ok(empty(StatusCode::NO_CONTENT)),
        }
    }

    async fn put(&self, signed: Signed<'_>, key: &Key, body: &mut Incoming) -> Result<Response, S3Error> {
        reject_preconditions(signed.head.headers)?;
        let (digest, bytes) = self.receive(signed, body).await?;
        self.contexts.put(key, digest, bytes).await?;
        etag_response(&digest.hex())
    }

    /// Receives a body into the store.
    async fn receive(&self, signed: Signed<'_>, body: &mut Incoming) -> Result<(Digest, u64), S3Error> {
        if signed.head.headers.contains_key("x-amz-copy-source") {
            return Err(S3Error::NotImplemented("copying objects is not supported".to_owned()));
        }
        let mut decoder =
            BodyDecoder::for_object(&signed.head, signed.payload, signed.chain, MAX_CONTEXT_BYTES)?;
        let _permit = self.acquire_permit(signed.session.organization_id)?;
        self.check_space(decoder.length().unwrap_or(0))?;
        let mut writer = self.contexts.writer()?;
        let receiving = async {
            while let Some(input) = body.next().await? {
                let mut input = &input[..];
                while let Some(piece) = decoder.next(&mut input)? {
                    writer.write(piece).await?;
                }
            }
            Ok::<(), S3Error>(())
        };
        timeout(BODY_TIMEOUT, receiving).await.unwrap_or(Err(S3Error::RequestTimeout))?;
        decoder.finish()?;
        Ok(writer.finish(None).await?)
    }

    pub(super) fn acquire_permit(&self, organization_id: OrganizationId) -> Result<UploadPermit, S3Error> {
        let mut uploads = self.uploads.lock();
        let all: usize = uploads.values().sum();
        let own = uploads.get(&organization_id).copied().unwrap_or(0);
        if all >= MAX_UPLOADS || own >= MAX_UPLOADS_PER_ORGANIZATION {
            return Err(S3Error::SlowDown);
        }
        uploads.insert(organization_id, own + 1);
        Ok(UploadPermit { uploads: self.uploads.clone(), organization_id })
    }

    pub(super) fn check_space(&self, bytes: u64) -> Result<(), S3Error> {
        match self.contexts.free_bytes()? >= bytes.saturating_add(MIN_FREE_BYTES) {
            true => Ok(()),
            false => Err(S3Error::ServiceUnavailable("this node has insufficient disk space".to_owned())),
        }
    }

    async fn read(&self, key: &Key, range: Option<&str>, mode: ReadMode) -> Result<Response, S3Error> {
        let artifact = self.contexts.find(key).await?.ok_or(S3Error::NoSuchKey)?;
        let (status, first, length) = match range.map(|range| parse_range(range, artifact.bytes)) {
            None | Some(ByteRange::Ignored) => (StatusCode::OK, 0, artifact.bytes),
            Some(ByteRange::Part { first, length }) => (StatusCode::PARTIAL_CONTENT, first, length),
            Some(ByteRange::Unsatisfiable) => return Err(S3Error::InvalidRange),
        };
        let body = match mode {
            ReadMode::Head => Body::empty(),
            ReadMode::Content => {
                let mut file = tokio::fs::File::from_std(self.contexts.read(&artifact).await?);
                let seek_result = file.seek(SeekFrom::Start(first)).await;
                seek_result.map_err(|error| S3Error::InternalError(error.to_string()))?;
                Body::from_stream(ReaderStream::with_capacity(file.take(length), READ_BYTES))
            }
        };
        let mut response = Response::new(body);
        *response.status_mut() = status;
        let headers = response.headers_mut();
        headers.insert(CONTENT_LENGTH, HeaderValue::from(length));
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/x-tar"));
        headers.insert(ACCEPT_RANGES, HeaderValue::from_static("bytes"));
        headers.insert(ETAG, etag(&artifact.digest.hex())?);
        headers.insert(LAST_MODIFIED, http_date(artifact.set_ms));
        if status == StatusCode::PARTIAL_CONTENT {
            let range = format!("bytes {first}-{}/{}", first + length - 1, artifact.bytes);
            let range =
                HeaderValue::from_str(&range).map_err(|error| S3Error::InternalError(error.to_string()))?;
            headers.insert(CONTENT_RANGE, range);
        }
        Ok(response)
    }

    /// Lists the build contexts recorded on this node. Peers are queried only if the prefix names a single
    /// context.
    async fn list(&self, list: &List) -> Result<Response, S3Error> {
        let mut found: Vec<(Key, Artifact)> = match list.single_key() {
            Some(key) => {
                self.contexts.find(&key).await?.map(|artifact| (key, artifact)).into_iter().collect()
            }
            None => self.contexts.list_local(list.organization_id).await?,
        };
        found.retain(|(key, _)| key.to_string().starts_with(&list.prefix));
        found.sort_by_key(|(key, _)| key.to_string());
        let mut page = xml::Page {
            prefix: &list.prefix,
            max_keys: list.max_keys,
            contents: Vec::new(),
            common_prefixes: Vec::new(),
            next: None,
        };
        let mut last = String::new();
        for (key, artifact) in found {
            let text = key.to_string();
            let group = list.delimiter.as_deref().and_then(|delimiter| {
                let rest = text.get(list.prefix.len()..)?;
                let end = rest.find(delimiter)? + delimiter.len();
                Some(text[..list.prefix.len() + end].to_owned())
            });
            let entry = group.clone().unwrap_or(text);
            if entry <= list.after || page.common_prefixes.last() == Some(&entry) {
                continue;
            }
            if page.contents.len() + page.common_prefixes.len() == list.max_keys {
                // Like S3, gives no next page if `max-keys` is 0.
                page.next = (list.max_keys > 0).then_some(last);
                break;
            }
            last.clone_from(&entry);
            match group {
                Some(_) => page.common_prefixes.push(entry),
                None => page.contents.push(xml::Listed {
                    key,
                    tag: artifact.digest.hex(),
                    bytes: artifact.bytes,
                    set_ms: artifact.set_ms,
                }),
            }
        }
        Ok(document(xml::list_result(&page)))
    }
}

/// Accepts a directory marker without storing it, because directories exist only as key prefixes. A body is
/// rejected because it could never be read back.
async fn put_dir_marker(signed: Signed<'_>, body: &mut Incoming) -> Result<Response, S3Error> {
    let mut decoder = BodyDecoder::for_object(&signed.head, signed.payload, signed.chain, 0)?;
    while let Some(input) = body.next().await? {
        let mut input = &input[..];
        while decoder.next(&mut input)?.is_some() {}
    }
    decoder.finish()?;
    etag_response(&Digest::of(b"").hex())
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReadMode {
    Head,
    Content,
}

#[derive(Debug, PartialEq, Eq)]
enum ByteRange {
    Part {
        first: u64,
        length: u64,
    },
    /// Malformed, or several ranges. The whole object is a valid response to these.
    Ignored,
    Unsatisfiable,
}

fn parse_range(range: &str, bytes: u64) -> ByteRange {
    let Some((first, last)) = range.strip_prefix("bytes=").and_then(|range| range.split_once('-')) else {
        return ByteRange::Ignored;
    };
    let bounds = match (first.parse::<u64>(), last.parse::<u64>()) {
        (Ok(first), Ok(last)) if first <= last => Some((first, last)),
        (Ok(first), Err(_)) if last.is_empty() => Some((first, u64::MAX)),
        (Err(_), Ok(0)) if first.is_empty() => return ByteRange::Unsatisfiable,
        (Err(_), Ok(count)) if first.is_empty() => Some((bytes.saturating_sub(count), u64::MAX)),
        _ => None,
    };
    match bounds {
        None => ByteRange::Ignored,
        Some((first, _)) if first >= bytes => ByteRange::Unsatisfiable,
        Some((first, last)) => ByteRange::Part { first, length: last.min(bytes - 1) - first + 1 },
    }
}

/// Rejects conditional uploads. They are unsupported, and silently ignoring a condition would be worse than
/// failing.
pub(super) fn reject_preconditions(headers: &HeaderMap) -> Result<(), S3Error> {
    match ["if-match", "if-none-match"].into_iter().find(|name| headers.contains_key(*name)) {
        Some(name) => Err(S3Error::NotImplemented(format!("the upload condition {name} is not supported"))),
        None => Ok(()),
    }
}

fn empty(status: StatusCode) -> Response {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = status;
    response
}

pub(super) fn document(xml: String) -> Response {
    let mut response = Response::new(Body::from(xml));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(xml::CONTENT_TYPE));
    response
}

fn etag_response(text: &str) -> Result<Response, S3Error> {
    let mut response = empty(StatusCode::OK);
    response.headers_mut().insert(ETAG, etag(text)?);
    Ok(response)
}

fn etag(hex: &str) -> Result<HeaderValue, S3Error> {
    HeaderValue::from_str(&format!("\"{hex}\"")).map_err(|error| S3Error::InternalError(error.to_string()))
}

/// `Fri, 31 Jan 2026 12:00:00 GMT`
fn http_date(ms: u64) -> HeaderValue {
    let moment = i64::try_from(ms / 1000).ok().and_then(|s| OffsetDateTime::from_unix_timestamp(s).ok());
    let moment = moment.unwrap_or(OffsetDateTime::UNIX_EPOCH);
    let (weekday, month) = (moment.weekday().to_string(), moment.month().to_string());
    let text = format!(
        "{}, {:02} {} {:04} {:02}:{:02}:{:02} GMT",
        &weekday[..3],
        moment.day(),
        &month[..3],
        moment.year(),
        moment.hour(),
        moment.minute(),
        moment.second()
    );
    HeaderValue::from_str(&text).unwrap_or(HeaderValue::from_static("Thu, 01 Jan 1970 00:00:00 GMT"))
}

fn now_s() -> u64 {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_follow_rfc_semantics() {
        let part = |first, length| ByteRange::Part { first, length };
        for (range, expected) in [
            ("bytes=0-9", part(0, 10)),
            ("bytes=90-200", part(90, 10)),
            ("bytes=99-", part(99, 1)),
            ("bytes=-5", part(95, 5)),
            ("bytes=-500", part(0, 100)),
            ("bytes=100-", ByteRange::Unsatisfiable),
            ("bytes=-0", ByteRange::Unsatisfiable),
            ("bytes=5-1", ByteRange::Ignored),
            ("bytes=0-1,4-5", ByteRange::Ignored),
            ("bytes=-", ByteRange::Ignored),
            ("lines=1-2", ByteRange::Ignored),
            ("bytes=99999999999999999999-", ByteRange::Ignored),
        ] {
            assert_eq!(parse_range(range, 100), expected, "{range}");
        }
        assert_eq!(parse_range("bytes=0-", 0), ByteRange::Unsatisfiable);
    }

    #[test]
    fn dates_are_http_dates() {
        assert_eq!(http_date(1_369_353_600_000), "Fri, 24 May 2013 00:00:00 GMT");
    }
}
