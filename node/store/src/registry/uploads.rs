//! Blob uploads: monolithic, chunked, or by mounting a blob that the organization already has.

use std::sync::Arc;
use std::time::{Duration, Instant};

use atoll_images::store::{BLOB_BYTES_MAX, Store, StoreError};
use atoll_runtime::Digest;
use axum::body::Body;
use axum::response::Response;
use futures_util::StreamExt;
use http::header::{CONTENT_LENGTH, CONTENT_RANGE, LOCATION, RANGE};
use http::{HeaderName, StatusCode};

use super::errors::RegistryError;
use super::path::{self, Repository};
use super::pending::Upload;
use super::range::{self, Part};
use super::{CONTENT_DIGEST, Registry, RequestParts, UnreadBody, header_value};

const UPLOAD_ID: HeaderName = HeaderName::from_static("docker-upload-uuid");
/// A client that sends nothing for this long is assumed to be gone.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Space that uploads must leave free on the disk, for the Raft log.
const MIN_FREE_BYTES: u64 = 2 << 30;
/// Free space is checked again after this many bytes.
const SPACE_CHECK_INTERVAL_BYTES: u64 = 32 << 20;

impl Registry {
    /// Handles `POST`: mounts a blob, receives a monolithic upload or starts a chunked upload.
    pub(super) async fn begin_upload(
        self: &Arc<Self>,
        repository: &Repository,
        request: &RequestParts<'_>,
        body: &mut UnreadBody,
    ) -> Result<Response, RegistryError> {
        if let Some(mount) = request.query("mount") {
            let digest = path::digest(mount)?;
            // The blob may be in any of the organization's repositories.
            if self.check_access(repository, digest).await?.is_ok() {
                self.blob_access.record_push(repository.organization_id, digest);
                return created(repository, digest);
            }
        }
        let monolithic = request.query("digest").map(path::digest).transpose()?;
        check_free_space(&self.store)?;
        check_length(request, 0)?;
        let upload = self.uploads.begin(repository, self.store.writer()?, Instant::now())?;
        match monolithic {
            Some(digest) => {
                let written = self.write(upload.clone(), 0, body.take(), AfterWrite::Finish(digest)).await;
                self.uploads.remove(&upload);
                written?;
                self.blob_access.record_push(repository.organization_id, digest);
                created(repository, digest)
            }
            None => progress(repository, &upload, StatusCode::ACCEPTED),
        }
    }

    /// Handles `PATCH`: appends a chunk.
    pub(super) async fn continue_upload(
        self: &Arc<Self>,
        repository: &Repository,
        id: &str,
        request: &RequestParts<'_>,
        body: &mut UnreadBody,
    ) -> Result<Response, RegistryError> {
        let upload = self.uploads.find(repository, id)?;
        let from = self.check_chunk(repository, &upload, request)?;
        self.write(upload.clone(), from, body.take(), AfterWrite::Wait).await?;
        progress(repository, &upload, StatusCode::ACCEPTED)
    }

    /// Handles `PUT`: appends an optional final chunk and completes the upload.
    pub(super) async fn finish_upload(
        self: &Arc<Self>,
        repository: &Repository,
        id: &str,
        request: &RequestParts<'_>,
        body: &mut UnreadBody,
    ) -> Result<Response, RegistryError> {
        let upload = self.uploads.find(repository, id)?;
        let digest = request.query("digest").ok_or_else(|| {
            RegistryError::DigestInvalid("finishing an upload requires ?digest=sha256:…".to_owned())
        })?;
        let digest = path::digest(digest)?;
        let from = self.check_chunk(repository, &upload, request)?;
        self.write(upload.clone(), from, body.take(), AfterWrite::Finish(digest)).await?;
        self.uploads.remove(&upload);
        self.blob_access.record_push(repository.organization_id, digest);
        created(repository, digest)
    }

    pub(super) fn upload_status(&self, repository: &Repository, id: &str) -> Result<Response, RegistryError> {
        progress(repository, &*self.uploads.find(repository, id)?, StatusCode::NO_CONTENT)
    }

    pub(super) fn cancel_upload(&self, repository: &Repository, id: &str) -> Result<Response, RegistryError> {
        let upload = self.uploads.find(repository, id)?;
        self.uploads.remove(&upload);
        let mut response = Response::new(Body::empty());
        *response.status_mut() = StatusCode::NO_CONTENT;
        Ok(response)
    }

    /// Validates a chunk's headers and returns its start offset.
    fn check_chunk(
        &self,
        repository: &Repository,
        upload: &Upload,
        request: &RequestParts<'_>,
    ) -> Result<u64, RegistryError> {
        check_free_space(&self.store)?;
        let written = upload.written();
        check_length(request, written)?;
        let Some(content_range) = request.headers.get(CONTENT_RANGE) else { return Ok(written) };
        let part = content_range.to_str().ok().and_then(range::parse_content_range).ok_or_else(|| {
            RegistryError::BlobUploadInvalid("Content-Range must be <first>-<last>".to_owned())
        })?;
        if part.first != written {
            let location = location(repository, upload);
            return Err(RegistryError::OutOfOrder { written, location });
        }
        match content_length(request) {
            Some(length) if length != part.bytes() => Err(RegistryError::SizeInvalid(format!(
                "Content-Length is {length}, but Content-Range covers {} bytes",
                part.bytes()
            ))),
            _ => Ok(written),
        }
    }

    /// Writes in a separate task for cancellation safety. The request future is dropped when the client
    /// disconnects, and an upload cannot resume after a partial write.
    async fn write(
        self: &Arc<Self>,
        upload: Arc<Upload>,
        from: u64,
        body: Body,
        after: AfterWrite,
    ) -> Result<(), RegistryError> {
        let registry = self.clone();
        let written = self.tasks.spawn(async move {
            let result = registry.write_locked(&upload, from, body, after).await;
            // After any other error the file is in an unknown state, so the upload cannot continue.
            if !matches!(result, Ok(()) | Err(RegistryError::BodyBroken | RegistryError::BlobUploadBusy)) {
                registry.uploads.remove(&upload);
            }
            result
        });
        written.await.map_err(|error| RegistryError::Internal(error.to_string()))?
    }

    async fn write_locked(
        &self,
        upload: &Upload,
        from: u64,
        body: Body,
        after: AfterWrite,
    ) -> Result<(), RegistryError> {
        let mut slot = upload.writer.try_lock().map_err(|_| RegistryError::BlobUploadBusy)?;
        let ended = || RegistryError::BlobUploadUnknown("the upload has ended".to_owned());
        let writer = slot.as_mut().ok_or_else(ended)?;
        // Another request has written since the offset was checked.
        if writer.written() != from {
            return Err(RegistryError::BlobUploadBusy);
        }
        let mut body = body.into_data_stream();
        let mut unchecked_bytes = 0;
        loop {
            let chunk = match tokio::time::timeout(IDLE_TIMEOUT, body.next()).await {
                Ok(None) => break,
                Ok(Some(Ok(chunk))) => chunk,
                Ok(Some(Err(_))) | Err(_) => return Err(RegistryError::BodyBroken),
            };
            unchecked_bytes += chunk.len() as u64;
            if unchecked_bytes > SPACE_CHECK_INTERVAL_BYTES {
                check_free_space(&self.store)?;
                unchecked_bytes = 0;
            }
            writer.write(&chunk).await.map_err(too_large)?;
            upload.record_progress(writer.written());
        }
        if let AfterWrite::Finish(digest) = after {
            let writer = slot.take().ok_or_else(ended)?;
            writer.finish(Some(&digest)).await.map_err(|error| match error {
                StoreError::Invalid(text) => RegistryError::DigestInvalid(text),
                error => error.into(),
            })?;
        }
        Ok(())
    }
}

#[derive(Debug, Clone, Copy)]
enum AfterWrite {
    /// Wait for more chunks.
    Wait,
    Finish(Digest),
}

fn check_free_space(store: &Store) -> Result<(), RegistryError> {
    if store.free_bytes()? < MIN_FREE_BYTES { Err(RegistryError::Full) } else { Ok(()) }
}

fn too_large(error: StoreError) -> RegistryError {
    match error {
        StoreError::Invalid(_) => RegistryError::TooLarge { bytes_max: BLOB_BYTES_MAX },
        error => error.into(),
    }
}

fn content_length(request: &RequestParts<'_>) -> Option<u64> {
    request.headers.get(CONTENT_LENGTH)?.to_str().ok()?.parse().ok()
}

/// Rejects a blob that is too large before it is received, if its length is announced.
fn check_length(request: &RequestParts<'_>, written: u64) -> Result<(), RegistryError> {
    match content_length(request) {
        Some(length) if written.saturating_add(length) > BLOB_BYTES_MAX => {
            Err(RegistryError::TooLarge { bytes_max: BLOB_BYTES_MAX })
        }
        _ => Ok(()),
    }
}

fn location(repository: &Repository, upload: &Upload) -> String {
    repository.location(&format!("blobs/uploads/{}", upload.id))
}

/// A response with the upload's progress and the URL at which it continues.
fn progress(repository: &Repository, upload: &Upload, status: StatusCode) -> Result<Response, RegistryError> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(LOCATION, header_value(&location(repository, upload))?);
    let Part { first, last } = Part { first: 0, last: upload.written().saturating_sub(1) };
    headers.insert(RANGE, header_value(&format!("{first}-{last}"))?);
    headers.insert(UPLOAD_ID, header_value(&upload.id.to_string())?);
    if status == StatusCode::ACCEPTED {
        headers.insert(CONTENT_LENGTH, 0.into());
    }
    Ok(response)
}

fn created(repository: &Repository, digest: Digest) -> Result<Response, RegistryError> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::CREATED;
    let headers = response.headers_mut();
    headers.insert(LOCATION, header_value(&repository.location(&format!("blobs/{digest}")))?);
    headers.insert(CONTENT_DIGEST, header_value(&digest.to_string())?);
    headers.insert(CONTENT_LENGTH, 0.into());
    Ok(response)
}
