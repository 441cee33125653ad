//! Downloads images into a backup. Only blobs that match their digests stay in the file.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};

use atoll_certs::sealed_file::Sealer;
use atoll_runtime::Digest;
use futures_util::StreamExt;

use super::error_message;
use crate::backup_file::{BlobHasher, Gap, VerifiedBlobs, pinned_digest, write_blob_header};
use crate::client::Client;

/// A node deletes a corrupt replica after sending it, so this many attempts reach every replica and the bucket.
const MAX_ATTEMPTS: usize = 6;

/// `Ok(Err(reason))` means that the cluster did not deliver the data. `Err` means that the file cannot be written.
type Saved<E = String> = io::Result<Result<(), E>>;

enum Failure {
    Unavailable(String),
    /// The transfer was interrupted or had the wrong bytes, so another attempt may succeed.
    Transfer(String),
}

pub struct ImageSaver<'a> {
    client: &'a Client,
    saved: VerifiedBlobs,
    /// The reasons why blobs were not delivered. Many images can share one.
    failed: BTreeMap<Digest, String>,
}

impl ImageSaver<'_> {
    pub fn new(client: &Client) -> ImageSaver<'_> {
        ImageSaver { client, saved: VerifiedBlobs::default(), failed: BTreeMap::new() }
    }

    /// Allows new attempts at the blobs that were not delivered.
    pub fn forget_failures(&mut self) {
        self.failed.clear();
    }

    /// Saves the blobs of an image that are not in the file yet.
    pub async fn save(&mut self, image: &str, out: &mut Sealer<File>) -> Saved {
        let Some(manifest) = pinned_digest(image) else {
            return Ok(Err(format!("its image {image} is not in the cluster's image store")));
        };
        // Each pass saves the manifests that name the blobs of the next one.
        loop {
            let missing = match self.saved.check_image(manifest) {
                Ok(()) => return Ok(Ok(())),
                Err(Gap::NotAManifest(digest)) => return Ok(Err(format!("{digest} is not a manifest"))),
                Err(Gap::Missing(missing)) => missing,
            };
            for digest in missing {
                if let Some(reason) = self.failed.get(&digest) {
                    return Ok(Err(reason.clone()));
                }
                if let Err(reason) = self.save_blob(digest, out).await? {
                    self.failed.insert(digest, reason.clone());
                    return Ok(Err(reason));
                }
            }
        }
    }

    async fn save_blob(&mut self, digest: Digest, out: &mut Sealer<File>) -> Saved {
        let mut reasons = Vec::new();
        for _ in 0..MAX_ATTEMPTS {
            let savepoint = out.savepoint()?;
            let Err(failure) = self.download(digest, out).await? else { return Ok(Ok(())) };
            out.rewind(savepoint)?;
            match failure {
                Failure::Transfer(reason) => reasons.push(reason),
                Failure::Unavailable(reason) => {
                    reasons.push(reason);
                    break;
                }
            }
        }
        reasons.dedup();
        Ok(Err(reasons.join("; ")))
    }

    async fn download(&mut self, digest: Digest, out: &mut Sealer<File>) -> Saved<Failure> {
        let interrupted =
            || Failure::Transfer(format!("a replica of {digest} is corrupt, or its transfer failed"));
        let response = match self.client.get_raw(&format!("/cluster/blobs/{digest}")).await {
            Ok(response) if response.status().is_success() => response,
            Ok(response) if response.status().is_client_error() => {
                return Ok(Err(Failure::Unavailable(error_message(response).await)));
            }
            // A node may detect the corruption of a small blob before it has sent the response's head.
            Ok(_) | Err(_) => return Ok(Err(interrupted())),
        };
        let Some(bytes) = response.content_length() else {
            return Ok(Err(Failure::Unavailable(format!("the response for {digest} has no Content-Length"))));
        };
        write_blob_header(out, &digest, bytes)?;
        let (mut stream, mut hasher) = (response.bytes_stream(), BlobHasher::new(bytes));
        while let Some(chunk) = stream.next().await {
            let Ok(chunk) = chunk else { return Ok(Err(interrupted())) };
            hasher.update(&chunk);
            out.write_all(&chunk)?;
        }
        Ok(if self.saved.add(digest, hasher) { Ok(()) } else { Err(interrupted()) })
    }
}
