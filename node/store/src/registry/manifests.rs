//! Manifests and indexes, by tag and by digest.

use std::collections::BTreeSet;
use std::time::Duration;

use atoll_api::access::Caller;
use atoll_api::permissions::Permission;
use atoll_images::store::{
    MANIFEST_BYTES_MAX, ManifestKind, ManifestOrIndex, NameRecord, Origin, StoreError, Version,
};
use atoll_runtime::Digest;
use axum::body::Body;
use axum::response::Response;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, ETAG, LOCATION};
use http::{HeaderValue, Method, StatusCode};
use tokio::io::AsyncReadExt;
use tokio::time::timeout;

use super::errors::RegistryError;
use super::path::Repository;
use super::{CONTENT_DIGEST, Registry, RequestParts, UnreadBody, header_value};
use crate::blobs::UnreachablePeers;
use crate::names::shadowing::push_shadows_image;

/// How long a manifest may take to arrive.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long it may take to fetch the blobs of an image that were pushed to other nodes.
const FETCH_TIMEOUT: Duration = Duration::from_secs(600);
/// Maximum number of manifests, configs and layers in one image.
const MAX_PARTS: usize = 50_000;
const MAX_BODY_BYTES: usize = MANIFEST_BYTES_MAX as usize;

/// Requires `write:snapshots` for a tag that would replace an external or built-in image.
fn authorize_tag(caller: &Caller, repository: &Repository, version: &Version) -> Result<(), RegistryError> {
    let Version::Tag(tag) = version else { return Ok(()) };
    if caller.has_permission(Permission::WriteSnapshots)
        || !push_shadows_image(repository.organization_id, &repository.path)
    {
        return Ok(());
    }
    Err(RegistryError::Denied(format!(
        "{}:{tag} would replace an external or built-in image for the whole organization; choose another name, or \
         use an API key with the permission {}",
        repository.path,
        Permission::WriteSnapshots
    )))
}

impl Registry {
    pub(super) async fn read_manifest(
        &self,
        repository: &Repository,
        version: &Version,
        request: &RequestParts<'_>,
    ) -> Result<Response, RegistryError> {
        let digest = match version {
            Version::Tag(_) => self.find_tag(repository, version).await?.digest,
            Version::Digest(digest) => {
                self.check_access(repository, *digest)
                    .await?
                    .map_err(|unreachable| unknown(version, unreachable))?;
                *digest
            }
        };
        let json = self.manifest_json(digest, version).await?;
        // The digest may be that of an ordinary blob, as both kinds are in one store.
        let parsed =
            ManifestOrIndex::read(&json).map_err(|_| unknown(version, UnreachablePeers::default()))?;
        let mut response = Response::new(Body::empty());
        let headers = response.headers_mut();
        headers.insert(CONTENT_LENGTH, json.len().into());
        let media_type = HeaderValue::from_str(parsed.media_type());
        headers.insert(CONTENT_TYPE, media_type.unwrap_or(HeaderValue::from_static("application/json")));
        headers.insert(CONTENT_DIGEST, header_value(&digest.to_string())?);
        headers.insert(ETAG, header_value(&format!("\"{digest}\""))?);
        if *request.method == Method::GET {
            *response.body_mut() = Body::from(json);
        }
        Ok(response)
    }

    pub(super) async fn put_manifest(
        &self,
        caller: &Caller,
        repository: &Repository,
        version: &Version,
        request: &RequestParts<'_>,
        body: &mut UnreadBody,
    ) -> Result<Response, RegistryError> {
        let json = read_body(request, body).await?;
        let digest = Digest::of(&json);
        if let Version::Digest(named) = version
            && *named != digest
        {
            return Err(RegistryError::DigestInvalid(format!("the manifest's digest is {digest}")));
        }
        let parsed = ManifestOrIndex::read(&json)
            .map_err(|error| RegistryError::ManifestInvalid(error.to_string()))?;
        check_type(request, &parsed)?;
        authorize_tag(caller, repository, version)?;
        timeout(FETCH_TIMEOUT, self.fetch_references(repository, &parsed)).await.map_err(|_| {
            RegistryError::Unavailable("cannot fetch the image's blobs from other nodes".to_owned())
        })??;
        self.store.put_manifest(&json).await.map_err(|error| match error {
            StoreError::NotFound(_) => {
                RegistryError::Unavailable("a blob of the image was removed concurrently".to_owned())
            }
            error => error.into(),
        })?;
        // The manifest stays available by digest while there is free space, even after the tag moves.
        let pinned = Version::Digest(digest);
        let mut names = vec![self.publish_name(repository, &pinned, digest, Origin::Untagged).await?];
        if let Version::Tag(_) = version {
            names.push(self.publish_name(repository, version, digest, Origin::Given).await?);
        }
        if let Some(replicator) = &self.replicator {
            let name = repository.reference(pinned)?.to_string();
            self.tasks.spawn(replicator.clone().copy_pushed(name.into(), names));
        }
        let mut response = Response::new(Body::empty());
        *response.status_mut() = StatusCode::CREATED;
        let headers = response.headers_mut();
        headers.insert(LOCATION, header_value(&repository.location(&format!("manifests/{digest}")))?);
        headers.insert(CONTENT_DIGEST, header_value(&digest.to_string())?);
        headers.insert(CONTENT_LENGTH, 0.into());
        Ok(response)
    }

    /// Deletes one tag, or a digest with all its tags. Blobs are collected once nothing refers to them.
    pub(super) async fn delete_manifest(
        &self,
        repository: &Repository,
        version: &Version,
    ) -> Result<Response, RegistryError> {
        let to_remove = match version {
            Version::Tag(_) => vec![self.find_tag(repository, version).await?],
            Version::Digest(digest) => {
                let (mut records, unreachable) = self.records_in(repository).await?;
                records.retain(|record| record.digest == *digest);
                if records.is_empty() {
                    return Err(unknown(version, unreachable));
                }
                records
            }
        };
        for named in to_remove {
            let name =
                named.name.parse().map_err(|_| RegistryError::Internal(format!("{:?}", named.name)))?;
            let record = self.store.set_name_after(&name, named.digest, Origin::Removed, named.set_ms)?;
            self.blob_access.invalidate(repository.organization_id);
            self.peers.announce(&record).await;
        }
        let mut response = Response::new(Body::empty());
        *response.status_mut() = StatusCode::ACCEPTED;
        response.headers_mut().insert(CONTENT_LENGTH, 0.into());
        Ok(response)
    }

    /// Resolves a tag using the latest record from all nodes.
    async fn find_tag(
        &self,
        repository: &Repository,
        version: &Version,
    ) -> Result<NameRecord, RegistryError> {
        let (latest, unreachable) = self.latest(repository, version).await?;
        latest.filter(|named| !named.is_removed()).ok_or_else(|| unknown(version, unreachable))
    }

    async fn latest(
        &self,
        repository: &Repository,
        version: &Version,
    ) -> Result<(Option<NameRecord>, UnreachablePeers), RegistryError> {
        let name = repository.reference(version.clone())?;
        let (records, unreachable) = self.peers.records_for(&name.to_string()).await;
        let records = records.into_iter().filter(|record| record.name == name.to_string());
        let latest = records
            .fold(self.store.local_record(&name), |latest, record| NameRecord::newer(latest, Some(record)));
        Ok((latest, unreachable))
    }

    /// Records that the version refers to the digest, and announces it to all nodes that can be reached.
    async fn publish_name(
        &self,
        repository: &Repository,
        version: &Version,
        digest: Digest,
        origin: Origin,
    ) -> Result<NameRecord, RegistryError> {
        let (latest, _) = self.latest(repository, version).await?;
        let name = repository.reference(version.clone())?;
        let after_ms = latest.map_or(0, |named| named.set_ms);
        let record = self.store.set_name_after(&name, digest, origin, after_ms)?;
        self.blob_access.invalidate(repository.organization_id);
        self.peers.announce(&record).await;
        Ok(record)
    }

    /// Fetches the blobs that the manifest refers to, if the organization may read them.
    async fn fetch_references(
        &self,
        repository: &Repository,
        parsed: &ManifestOrIndex,
    ) -> Result<(), RegistryError> {
        let is_index = |parsed: &ManifestOrIndex| parsed.kind() == ManifestKind::Index;
        let parts = |parsed: &ManifestOrIndex| {
            parsed.references().into_iter().map(|digest| (digest, is_index(parsed))).collect::<Vec<_>>()
        };
        let (mut todo, mut seen) = (parts(parsed), BTreeSet::new());
        while let Some((digest, is_manifest)) = todo.pop() {
            if !seen.insert((digest, is_manifest)) {
                continue;
            }
            if seen.len() > MAX_PARTS {
                return Err(RegistryError::ManifestInvalid(format!("it has more than {MAX_PARTS} parts")));
            }
            let unknown =
                |unreachable| RegistryError::ManifestBlobUnknown { what: digest.to_string(), unreachable };
            self.check_access(repository, digest).await?.map_err(unknown)?;
            match self.store.fetch_by_digest(digest).await {
                Ok(_) => {}
                Err(StoreError::NotFound(_)) => return Err(unknown(UnreachablePeers::default())),
                Err(error) => return Err(error.into()),
            }
            // A child manifest may have been uploaded as a plain blob, so its references have not been
            // checked.
            if is_manifest {
                let json = self.manifest_json(digest, &Version::Digest(digest)).await?;
                todo.extend(ManifestOrIndex::read(&json).iter().flat_map(parts));
            }
        }
        Ok(())
    }

    async fn manifest_json(&self, digest: Digest, version: &Version) -> Result<Vec<u8>, RegistryError> {
        if self.store.open_local(&digest).is_none() {
            self.peers.find(digest).await.map_err(|unreachable| unknown(version, unreachable))?;
        }
        let (file, bytes) = self.store.fetch_by_digest(digest).await.map_err(|error| match error {
            StoreError::NotFound(_) => unknown(version, UnreachablePeers::default()),
            error => error.into(),
        })?;
        if bytes > MANIFEST_BYTES_MAX {
            return Err(unknown(version, UnreachablePeers::default()));
        }
        let mut json = Vec::new();
        tokio::fs::File::from_std(file).read_to_end(&mut json).await?;
        Ok(json)
    }
}

async fn read_body(request: &RequestParts<'_>, body: &mut UnreadBody) -> Result<bytes::Bytes, RegistryError> {
    let too_large = RegistryError::TooLarge { bytes_max: MANIFEST_BYTES_MAX };
    let length =
        request.headers.get(CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse::<u64>().ok());
    if length.is_some_and(|length| length > MANIFEST_BYTES_MAX) {
        return Err(too_large);
    }
    match timeout(BODY_TIMEOUT, axum::body::to_bytes(body.take(), MAX_BODY_BYTES)).await {
        Ok(Ok(json)) => Ok(json),
        Ok(Err(error)) if atoll_common::body_limit::is_too_long(&error) => Err(too_large),
        Ok(Err(_)) | Err(_) => Err(RegistryError::BodyBroken),
    }
}

/// The `Content-Type` must match the manifest, or other clients would misread it.
fn check_type(request: &RequestParts<'_>, parsed: &ManifestOrIndex) -> Result<(), RegistryError> {
    let Some(content_type) = request.headers.get(CONTENT_TYPE) else { return Ok(()) };
    let content_type = content_type.to_str().unwrap_or_default();
    let content_type = content_type.split(';').next().unwrap_or_default().trim();
    let kind = match parsed.kind() {
        ManifestKind::Manifest => "manifest",
        ManifestKind::Index => "index",
    };
    match content_type == parsed.media_type() || content_type == "application/json" {
        true => Ok(()),
        false => Err(RegistryError::ManifestInvalid(format!(
            "Content-Type is {content_type:?}, and the {kind} is {}",
            parsed.media_type()
        ))),
    }
}

fn unknown(version: &Version, unreachable: UnreachablePeers) -> RegistryError {
    let what = match version {
        Version::Tag(tag) => tag.clone(),
        Version::Digest(digest) => digest.to_string(),
    };
    RegistryError::ManifestUnknown { what, unreachable }
}
