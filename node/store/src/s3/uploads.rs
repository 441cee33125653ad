//! Stateless multipart uploads. Upload IDs and part ETags are authenticated by an HMAC, and parts are
//! ordinary blobs. The parts of an abandoned upload are garbage-collected.

use std::time::Duration;

use atoll_images::store::BlobWriter;
use atoll_runtime::Digest;
use axum::response::Response;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::HeaderMap;
use tokio::io::AsyncReadExt;
use tokio::time::timeout;

use super::checksum::{Algorithm, Checksum};
use super::contexts::MAX_CONTEXT_BYTES;
use super::credentials::CREDENTIALS_TTL;
use super::errors::S3Error;
use super::handlers::{Incoming, ObjectStorage, READ_BYTES, Signed, document, reject_preconditions};
use super::operation::Key;
use super::payload::BodyDecoder;
use super::xml;

/// How long the list of parts may take to arrive.
const PART_LIST_TIMEOUT: Duration = Duration::from_secs(60);
const UPLOAD_PURPOSE: &str = "upload";
const PART_PURPOSE: &str = "part";

impl ObjectStorage {
    /// Returns a new upload ID, which contains the start time and an HMAC that binds it to `key`.
    pub(super) fn new_upload_id(&self, key: &Key, now_s: u64) -> String {
        let salt: [u8; 8] = rand::random();
        let claim = [now_s.to_be_bytes(), salt].concat();
        let mac = self.issuer.sign(UPLOAD_PURPOSE, &[key.to_string().as_bytes(), &claim]);
        URL_SAFE_NO_PAD.encode([&claim[..], &mac].concat())
    }

    pub(super) fn verify_upload_id(&self, key: &Key, upload: &str, now_s: u64) -> Result<(), S3Error> {
        let id = URL_SAFE_NO_PAD.decode(upload).map_err(|_| S3Error::NoSuchUpload)?;
        let (claim, mac) = id.split_first_chunk::<16>().ok_or(S3Error::NoSuchUpload)?;
        let (started_s, _) = claim.split_first_chunk::<8>().ok_or(S3Error::NoSuchUpload)?;
        let is_authentic = self.issuer.verify(UPLOAD_PURPOSE, &[key.to_string().as_bytes(), claim], mac);
        let is_expired = now_s.saturating_sub(u64::from_be_bytes(*started_s)) > CREDENTIALS_TTL.as_secs();
        match is_authentic && !is_expired {
            true => Ok(()),
            false => Err(S3Error::NoSuchUpload),
        }
    }

    /// Returns a part's ETag: its digest plus an HMAC that binds it to this upload and part number. A digest
    /// alone must not grant access to content.
    pub(super) fn part_tag(&self, upload: &str, number: u32, digest: &Digest) -> String {
        let digest = digest.hex();
        let fields = [upload.as_bytes(), &number.to_be_bytes(), digest.as_bytes()];
        format!("{digest}{}", hex::encode(self.issuer.sign(PART_PURPOSE, &fields)))
    }

    fn verify_part_tag(&self, upload: &str, number: u32, tag: &str) -> Option<Digest> {
        let (digest, mac) = tag.split_at_checked(64)?;
        let fields = [upload.as_bytes(), &number.to_be_bytes(), digest.as_bytes()];
        self.issuer.verify(PART_PURPOSE, &fields, &hex::decode(mac).ok()?).then_some(())?;
        format!("sha256:{digest}").parse().ok()
    }

    pub(super) async fn complete(
        &self,
        signed: Signed<'_>,
        key: &Key,
        upload: &str,
        body: &mut Incoming,
    ) -> Result<Response, S3Error> {
        reject_preconditions(signed.head.headers)?;
        let _permit = self.acquire_permit(signed.session.organization_id)?;
        let mut object_checksum = full_object_checksum(signed.head.headers);
        let mut decoder =
            BodyDecoder::for_request(&signed.head, signed.payload, signed.chain, xml::MAX_COMPLETE_BYTES)?;
        let mut document_bytes = Vec::new();
        let reading = async {
            while let Some(input) = body.next().await? {
                let mut input = &input[..];
                while let Some(piece) = decoder.next(&mut input)? {
                    document_bytes.extend_from_slice(piece);
                }
            }
            Ok::<(), S3Error>(())
        };
        timeout(PART_LIST_TIMEOUT, reading).await.unwrap_or(Err(S3Error::RequestTimeout))?;
        decoder.finish()?;
        let listed = xml::parts(&document_bytes)?;
        if !listed.is_sorted_by(|(a, _), (b, _)| a < b) {
            return Err(S3Error::InvalidPartOrder);
        }
        let mut digests = Vec::with_capacity(listed.len());
        for (number, tag) in &listed {
            digests.push((
                *number,
                self.verify_part_tag(upload, *number, tag).ok_or(S3Error::InvalidPart(*number))?,
            ));
        }
        let (digest, bytes) = match digests.as_slice() {
            [(number, digest)] if object_checksum.is_none() => {
                let (_, bytes) =
                    self.contexts.part(*digest).await.map_err(|_| S3Error::InvalidPart(*number))?;
                (*digest, bytes)
            }
            _ => {
                let mut writer = self.contexts.writer()?;
                for (number, digest) in &digests {
                    self.append(&mut writer, *number, *digest, &mut object_checksum).await?;
                }
                if let Some((checksum, expected)) = object_checksum {
                    checksum.check(&expected)?;
                }
                writer.finish(None).await?
            }
        };
        self.contexts.put(key, digest, bytes).await?;
        Ok(document(xml::complete_result(key, &digest.hex())))
    }

    async fn append(
        &self,
        writer: &mut BlobWriter,
        number: u32,
        digest: Digest,
        object_checksum: &mut Option<(Checksum, String)>,
    ) -> Result<(), S3Error> {
        let (file, bytes) = self.contexts.part(digest).await.map_err(|error| {
            tracing::info!(%error, number, "cannot fetch a part of an upload");
            S3Error::InvalidPart(number)
        })?;
        if writer.written() + bytes > MAX_CONTEXT_BYTES {
            return Err(S3Error::EntityTooLarge);
        }
        self.check_space(bytes)?;
        let mut file = tokio::fs::File::from_std(file);
        let mut chunk = vec![0; READ_BYTES];
        loop {
            let count =
                file.read(&mut chunk).await.map_err(|error| S3Error::InternalError(error.to_string()))?;
            if count == 0 {
                return Ok(());
            }
            if let Some((checksum, _)) = object_checksum {
                checksum.update(&chunk[..count]);
            }
            writer.write(&chunk[..count]).await?;
        }
    }
}

/// Returns the full-object checksum, if any. A composite checksum, which contains `-`, is ignored because the
/// parts were already verified.
fn full_object_checksum(headers: &HeaderMap) -> Option<(Checksum, String)> {
    headers.iter().find_map(|(name, value)| {
        let algorithm = Algorithm::from_header(name.as_str())?;
        let expected = value.to_str().ok().filter(|expected| !expected.contains('-'))?;
        Some((Checksum::new(algorithm), expected.to_owned()))
    })
}
