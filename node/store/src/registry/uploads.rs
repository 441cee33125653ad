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
use super::{CONTENT_DIGEST, Registry, RequestParts, Untaken, value};

const UPLOAD_ID: HeaderName = HeaderName::from_static("docker-upload-uuid");
/// A client that sends nothing for this long is assumed to be gone.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// Space that uploads must leave free on the disk, for the Raft log.
const FREE_BYTES_MIN: u64 = 2 << 30;
/// Free space is checked again after this many bytes.
const FREE_CHECKED_EVERY: u64 = 32 << 20;

impl Registry {
    /// Handles `POST`: mounts a blob, receives a monolithic upload or starts a chunked upload.
    pub(super) async fn begin_upload(
        self: &Arc<Self>,
        repository: &Repository,
        asked: &RequestParts<'_>,
        body: &mut Untaken,
    ) -> Result<Response, RegistryError> {
        if let Some(mount) = asked.query("mount") {
            let digest = path::digest(mount)?;
            // The blob may be in any of the organization's repositories.
            if self.reached(repository, digest).await?.is_ok() {
                self.reach.pushed(repository.organization_id, digest);
                return created(repository, digest);
            }
        }
        let whole = asked.query("digest").map(path::digest).transpose()?;
        room(&self.store)?;
        check_length(asked, 0)?;
        let upload = self.uploads.begin(repository, self.store.writer()?, Instant::now())?;
        match whole {
            Some(digest) => {
                let written = self.write(upload.clone(), 0, body.take(), Then::Finish(digest)).await;
                self.uploads.remove(&upload);
                written?;
                self.reach.pushed(repository.organization_id, digest);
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
        asked: &RequestParts<'_>,
        body: &mut Untaken,
    ) -> Result<Response, RegistryError> {
        let upload = self.uploads.find(repository, id)?;
        let from = self.check_chunk(repository, &upload, asked)?;
        self.write(upload.clone(), from, body.take(), Then::Wait).await?;
        progress(repository, &upload, StatusCode::ACCEPTED)
    }

    /// Handles `PUT`: appends an optional final chunk and completes the upload.
    pub(super) async fn finish_upload(
        self: &Arc<Self>,
        repository: &Repository,
        id: &str,
        asked: &RequestParts<'_>,
        body: &mut Untaken,
    ) -> Result<Response, RegistryError> {
        let upload = self.uploads.find(repository, id)?;
        let digest = asked.query("digest").ok_or_else(|| {
            RegistryError::DigestInvalid("finishing an upload requires ?digest=sha256:…".to_owned())
        })?;
        let digest = path::digest(digest)?;
        let from = self.check_chunk(repository, &upload, asked)?;
        self.write(upload.clone(), from, body.take(), Then::Finish(digest)).await?;
        self.uploads.remove(&upload);
        self.reach.pushed(repository.organization_id, digest);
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
        asked: &RequestParts<'_>,
    ) -> Result<u64, RegistryError> {
        room(&self.store)?;
        let written = upload.written();
        check_length(asked, written)?;
        let Some(given) = asked.headers.get(CONTENT_RANGE) else { return Ok(written) };
        let part = given.to_str().ok().and_then(range::chunk).ok_or_else(|| {
            RegistryError::BlobUploadInvalid("Content-Range must be <first>-<last>".to_owned())
        })?;
        if part.first != written {
            let location = location(repository, upload);
            return Err(RegistryError::OutOfOrder { written, location });
        }
        match content_length(asked) {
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
        then: Then,
    ) -> Result<(), RegistryError> {
        let registry = self.clone();
        let written = self.tasks.spawn(async move {
            let result = registry.write_alone(&upload, from, body, then).await;
            // After any other error the file is in an unknown state, so the upload cannot continue.
            if !matches!(result, Ok(()) | Err(RegistryError::BodyBroken | RegistryError::BlobUploadBusy)) {
                registry.uploads.remove(&upload);
            }
            result
        });
        written.await.map_err(|error| RegistryError::Bug(error.to_string()))?
    }

    async fn write_alone(
        &self,
        upload: &Upload,
        from: u64,
        body: Body,
        then: Then,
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
            let chunk = match tokio::time::timeout(SILENCE_MAX, body.next()).await {
                Ok(None) => break,
                Ok(Some(Ok(chunk))) => chunk,
                Ok(Some(Err(_))) | Err(_) => return Err(RegistryError::BodyBroken),
            };
            unchecked_bytes += chunk.len() as u64;
            if unchecked_bytes > FREE_CHECKED_EVERY {
                room(&self.store)?;
                unchecked_bytes = 0;
            }
            writer.write(&chunk).await.map_err(too_large)?;
            upload.note(writer.written());
        }
        if let Then::Finish(digest) = then {
            let writer = slot.take().ok_or_else(ended)?;
            writer.finish(Some(&digest)).await.map_err(|error| match error {
                StoreError::Bad(text) => RegistryError::DigestInvalid(text),
                error => error.into(),
            })?;
        }
        Ok(())
    }
}

#[derive(Debug, Clone, Copy)]
enum Then {
    /// Wait for more chunks.
    Wait,
    Finish(Digest),
}

fn room(store: &Store) -> Result<(), RegistryError> {
    if store.free_bytes()? < FREE_BYTES_MIN { Err(RegistryError::Full) } else { Ok(()) }
}

fn too_large(error: StoreError) -> RegistryError {
    match error {
        StoreError::Bad(_) => RegistryError::TooLarge { bytes_max: BLOB_BYTES_MAX },
        error => error.into(),
    }
}

fn content_length(asked: &RequestParts<'_>) -> Option<u64> {
    asked.headers.get(CONTENT_LENGTH)?.to_str().ok()?.parse().ok()
}

/// Rejects a blob that is too large before it is received, if its length is announced.
fn check_length(asked: &RequestParts<'_>, written: u64) -> Result<(), RegistryError> {
    match content_length(asked) {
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
    headers.insert(LOCATION, value(&location(repository, upload))?);
    let Part { first, last } = Part { first: 0, last: upload.written().saturating_sub(1) };
    headers.insert(RANGE, value(&format!("{first}-{last}"))?);
    headers.insert(UPLOAD_ID, value(&upload.id.to_string())?);
    if status == StatusCode::ACCEPTED {
        headers.insert(CONTENT_LENGTH, 0.into());
    }
    Ok(response)
}

fn created(repository: &Repository, digest: Digest) -> Result<Response, RegistryError> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::CREATED;
    let headers = response.headers_mut();
    headers.insert(LOCATION, value(&repository.location(&format!("blobs/{digest}")))?);
    headers.insert(CONTENT_DIGEST, value(&digest.to_string())?);
    headers.insert(CONTENT_LENGTH, 0.into());
    Ok(response)
}
