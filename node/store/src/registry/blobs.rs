//! Blob downloads, served from the local disk or proxied from another node.

use atoll_runtime::Digest;
use axum::body::Body;
use axum::response::Response;
use http::header::{ACCEPT_RANGES, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, ETAG, RANGE};
use http::{HeaderValue, Method, StatusCode};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncSeekExt};
use tokio_util::io::ReaderStream;

use super::errors::RegistryError;
use super::path::Repository;
use super::range::{self, Part, RequestedRange};
use super::{CONTENT_DIGEST, Registry, RequestParts, header_value};
use crate::blobs::UnreachablePeers;

const CHUNK_BYTES: usize = 128 * 1024;

impl Registry {
    pub(super) async fn read_blob(
        &self,
        repository: &Repository,
        digest: Digest,
        request: &RequestParts<'_>,
    ) -> Result<Response, RegistryError> {
        let unknown = |unreachable| RegistryError::BlobUnknown { what: digest.to_string(), unreachable };
        self.check_access(repository, digest).await?.map_err(unknown)?;
        let local = self.store.open_local(&digest);
        let bytes = match &local {
            Some((_, bytes)) => *bytes,
            None => self.peers.find(digest).await.map_err(unknown)?.bytes,
        };
        let range = request.headers.get(RANGE).and_then(|range| range.to_str().ok());
        let (status, part) =
            match range.map_or(RequestedRange::Whole, |range| range::parse_range(range, bytes)) {
                RequestedRange::Whole => {
                    (StatusCode::OK, bytes.checked_sub(1).map(|last| Part { first: 0, last }))
                }
                RequestedRange::Part(part) => (StatusCode::PARTIAL_CONTENT, Some(part)),
                RequestedRange::Unsatisfiable => return Err(RegistryError::RangeInvalid { bytes }),
            };
        let body = match (part, local) {
            (None, _) => Body::empty(),
            _ if *request.method == Method::HEAD => Body::empty(),
            (Some(part), Some((file, _))) => {
                let mut file = tokio::fs::File::from_std(file);
                file.seek(std::io::SeekFrom::Start(part.first)).await?;
                body(file, part)
            }
            (Some(part), None) => body(self.peers.read(digest, part.first).await.map_err(unknown)?.1, part),
        };
        let mut response = Response::new(body);
        *response.status_mut() = status;
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
        headers.insert(CONTENT_LENGTH, part.map_or(0, Part::bytes).into());
        headers.insert(ACCEPT_RANGES, HeaderValue::from_static("bytes"));
        headers.insert(CONTENT_DIGEST, header_value(&digest.to_string())?);
        headers.insert(ETAG, header_value(&format!("\"{digest}\""))?);
        if status == StatusCode::PARTIAL_CONTENT
            && let Some(Part { first, last }) = part
        {
            headers.insert(CONTENT_RANGE, header_value(&format!("bytes {first}-{last}/{bytes}"))?);
        }
        Ok(response)
    }

    /// Checks, locally and then on peers, that the repository's organization may read the blob.
    pub(super) async fn check_access(
        &self,
        repository: &Repository,
        digest: Digest,
    ) -> Result<Result<(), UnreachablePeers>, RegistryError> {
        Ok(self.blob_access.check(&self.peers, repository.organization_id, digest).await?)
    }
}

fn body(from: impl AsyncRead + Send + 'static, part: Part) -> Body {
    Body::from_stream(ReaderStream::with_capacity(from.take(part.bytes()), CHUNK_BYTES))
}
