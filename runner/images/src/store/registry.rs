//! A pull client for external registries (OCI Distribution v2).
//!
//! It uses reqwest directly, because existing client libraries buffer unbounded manifests and tokens, and
//! send credentials wherever a registry points. Here every response is bounded, and a password is sent only
//! to the registry or its token service, which must use TLS unless its host is listed as insecure.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use atoll_outbound::{AddressPolicy, GuardedClient};
use atoll_runtime::Digest;
use futures_util::StreamExt;
use parking_lot::Mutex;
use reqwest::header::{ACCEPT, AUTHORIZATION, CONTENT_RANGE, RANGE, WWW_AUTHENTICATE};
use reqwest::{Response, StatusCode};
use serde::Deserialize;

use super::access::{Credentials, Identity, KnownCredentials, Registries};
use super::blobs::BlobWriter;
use super::host_policy::HostPolicy;
use super::manifest::{DOCKER_LIST, DOCKER_MANIFEST, OCI_INDEX, OCI_MANIFEST};
use super::progress::Progress;
use super::reference::{Reference, Version};
use super::{MANIFEST_BYTES_MAX, StoreError};

mod challenge;
mod ecr;

use challenge::Challenge;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Shorter than [`CONNECT_TIMEOUT`], because mirrors are nearby and have fallbacks.
const MIRROR_CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for fetching a manifest or token.
const METADATA_TIMEOUT: Duration = Duration::from_secs(60);
const TOKEN_BYTES_MAX: u64 = 64 * 1024;
/// Tokens are cached until this long before they expire. If they are valid for less, they are used only once.
const TOKEN_MARGIN: Duration = Duration::from_secs(10);
const TOKENS_MAX: usize = 1000;
const RESPONSIVE_HOSTS_MAX: usize = 1000;
/// Maximum attempts per blob. Each attempt resumes the download, and progress resets the count.
const ATTEMPTS_MAX: u32 = 5;
const INITIAL_BACKOFF: Duration = Duration::from_millis(300);
/// Maximum number of known credentials tried per host.
const MAX_KNOWN_CREDENTIALS: usize = 8;

pub struct RegistryClient {
    http: Transport,
    /// May also reach the mirrors, which only the operator can configure.
    mirror_http: Transport,
    registries: Arc<Registries>,
    known: OnceLock<Arc<dyn KnownCredentials>>,
    tokens: Mutex<HashMap<TokenKey, (String, Instant)>>,
    /// See [`RegistryClient::has_responded`].
    responsive_hosts: Mutex<HashSet<String>>,
}

/// An HTTP client, and the hosts that it may reach.
struct Transport {
    http: GuardedClient,
    policy: HostPolicy,
}

type TokenKey = (String, String, Option<Credentials>);

/// A repository on a host, and the identity with which it is accessed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RemoteRepository {
    pub host: String,
    pub repository: String,
    pub identity: Identity,
    is_mirror: bool,
}

impl fmt::Debug for RegistryClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RegistryClient").field("registries", &self.registries).finish_non_exhaustive()
    }
}

impl Transport {
    fn new(policy: HostPolicy, connect_timeout: Duration) -> Result<Transport, StoreError> {
        let http = GuardedClient::new(Arc::new(policy.clone()), move |http| {
            http.user_agent(concat!("atoll/", env!("CARGO_PKG_VERSION")))
                .connect_timeout(connect_timeout)
                .read_timeout(READ_TIMEOUT)
        });
        let http = http.map_err(|error| StoreError::Unreachable(format!("cannot set up TLS: {error}")))?;
        Ok(Transport { http, policy })
    }
}

impl RegistryClient {
    pub fn new(registries: Arc<Registries>) -> Result<RegistryClient, StoreError> {
        atoll_certs::crypto_provider::install();
        let mirror_policy =
            registries.host_policy.with_allowed(registries.mirrors().map(|mirror| mirror.host.as_str()));
        Ok(RegistryClient {
            http: Transport::new(registries.host_policy.clone(), CONNECT_TIMEOUT)?,
            mirror_http: Transport::new(mirror_policy, MIRROR_CONNECT_TIMEOUT)?,
            registries,
            known: OnceLock::new(),
            tokens: Mutex::default(),
            responsive_hosts: Mutex::default(),
        })
    }

    pub fn host_policy(&self) -> &HostPolicy {
        &self.registries.host_policy
    }

    pub fn set_known_credentials(&self, known: Arc<dyn KnownCredentials>) {
        let _ = self.known.set(known);
    }

    /// Returns the upstream repository of `reference`, ignoring mirrors.
    pub fn remote(&self, reference: &Reference, identity: Identity) -> RemoteRepository {
        let Reference { host, repository, .. } = reference.clone();
        RemoteRepository { host, repository, identity, is_mirror: false }
    }

    /// Returns the repositories to try in order: the mirrors of `remote`, then `remote` itself unless only
    /// mirrors are allowed. Credentials for one host are never sent to another.
    fn sources(&self, remote: &RemoteRepository) -> Vec<RemoteRepository> {
        let Some(mirrors) = self.registries.mirrors.get(&remote.host) else { return vec![remote.clone()] };
        let identity = match &remote.identity {
            Identity::AnyKnown => Identity::AnyKnown,
            Identity::Specific(_) => Identity::Specific(None),
        };
        let mirrored = mirrors.endpoints.iter().map(|mirror| RemoteRepository {
            host: mirror.host.clone(),
            repository: mirror.repository(&remote.repository),
            identity: identity.clone(),
            is_mirror: true,
        });
        mirrored.chain((!mirrors.only).then(|| remote.clone())).collect()
    }

    /// Returns whether the registry or one of its mirrors has served this process, or has said that it is overloaded.
    pub fn has_responded(&self, remote: &RemoteRepository) -> bool {
        let hosts = self.responsive_hosts.lock();
        self.sources(remote).iter().any(|source| hosts.contains(&source.host))
    }

    fn record_response(&self, remote: &RemoteRepository, status: StatusCode) {
        if status.is_success()
            || [StatusCode::TOO_MANY_REQUESTS, StatusCode::SERVICE_UNAVAILABLE].contains(&status)
        {
            let mut hosts = self.responsive_hosts.lock();
            if hosts.len() >= RESPONSIVE_HOSTS_MAX {
                hosts.clear();
            }
            hosts.insert(remote.host.clone());
        }
    }

    fn transport(&self, remote: &RemoteRepository) -> &Transport {
        if remote.is_mirror { &self.mirror_http } else { &self.http }
    }

    /// Returns the credentials to try in turn until the registry accepts one.
    async fn credentials(&self, remote: &RemoteRepository) -> Result<Vec<Option<Credentials>>, StoreError> {
        let known = match &remote.identity {
            Identity::Specific(Some(credentials)) => return Ok(vec![Some(credentials.clone())]),
            Identity::Specific(None) => Vec::new(),
            Identity::AnyKnown => {
                self.known.get().map_or_else(Vec::new, |known| known.for_host(&remote.host))
            }
        };
        let configured =
            match self.registries.credentials.get(&remote.host) {
                Some(file) => Some(file.read().await.map_err(|error| {
                    remote.unreachable(&format!("cannot read its password_file: {error}"))
                })?),
                None => None,
            };
        Ok(std::iter::once(configured)
            .chain(known.into_iter().take(MAX_KNOWN_CREDENTIALS).map(Some))
            .collect())
    }

    /// Fetches the JSON of a manifest or an index. Returns `cached` if a HEAD request confirms that it is current and
    /// accessible, because Docker Hub counts only GET requests towards its pull limit.
    pub async fn manifest(
        &self,
        remote: &RemoteRepository,
        version: &Version,
        cached: Option<&[u8]>,
    ) -> Result<Vec<u8>, StoreError> {
        let mut last_error = remote.unreachable("mirrors_only is set, but it has no mirror");
        for source in self.sources(remote) {
            let fetched =
                tokio::time::timeout(METADATA_TIMEOUT, self.try_manifest(&source, version, cached)).await;
            match fetched.unwrap_or_else(|_| Err(source.unreachable("the request timed out"))) {
                Err(error) => last_error = source.log_mirror_failure(error),
                fetched => return fetched,
            }
        }
        Err(last_error)
    }

    async fn try_manifest(
        &self,
        remote: &RemoteRepository,
        version: &Version,
        cached: Option<&[u8]>,
    ) -> Result<Vec<u8>, StoreError> {
        let version_text = match version {
            Version::Tag(tag) => tag.clone(),
            Version::Digest(digest) => digest.to_string(),
        };
        let accept = [OCI_MANIFEST, OCI_INDEX, DOCKER_MANIFEST, DOCKER_LIST].join(", ");
        let url = self.url(remote, &format!("manifests/{version_text}"));
        // Any other outcome falls back to GET, because some registries reject HEAD or omit the digest.
        if let Some(cached) = cached
            && let Ok(head) = self.send(remote, |http| http.head(&url).header(ACCEPT, &accept)).await
            && content_digest(&head) == Some(Digest::of(cached))
        {
            return Ok(cached.to_vec());
        }
        let response = self.send(remote, |http| http.get(&url).header(ACCEPT, &accept)).await?;
        if response.status() == StatusCode::NOT_FOUND {
            return Err(StoreError::NotFound(format!(
                "{}/{} has no {version_text}: check the image's name",
                remote.host, remote.repository
            )));
        }
        let json = read_bounded(response, MANIFEST_BYTES_MAX, remote).await?;
        match version {
            Version::Digest(digest) if Digest::of(&json) != *digest => Err(StoreError::Invalid(format!(
                "{} returned a manifest that does not match {digest}",
                remote.host
            ))),
            _ => Ok(json),
        }
    }

    /// Checks with a HEAD request whether the repository has a blob.
    pub async fn has_blob(&self, remote: &RemoteRepository, digest: &Digest) -> bool {
        for source in self.sources(remote) {
            let url = self.url(&source, &format!("blobs/{digest}"));
            let result =
                tokio::time::timeout(METADATA_TIMEOUT, self.send(&source, |http| http.head(&url))).await;
            if matches!(result, Ok(Ok(response)) if response.status() == StatusCode::OK) {
                return true;
            }
        }
        false
    }

    /// Downloads a blob of length `bytes` into `writer`, resuming at the writer's current offset.
    pub async fn blob(
        &self,
        remote: &RemoteRepository,
        digest: &Digest,
        bytes: u64,
        writer: &mut BlobWriter,
        progress: &Progress,
    ) -> Result<(), StoreError> {
        let mut last_error = remote.unreachable("mirrors_only is set, but it has no mirror");
        let sources = self.sources(remote);
        for (number, source) in sources.iter().enumerate() {
            let attempts_max = if number + 1 < sources.len() { 1 } else { ATTEMPTS_MAX };
            match self.blob_from(source, digest, bytes, writer, progress, attempts_max).await {
                Ok(()) if writer.digest() == *digest => return Ok(()),
                Ok(()) => {
                    last_error = source.log_mirror_failure(StoreError::Invalid(format!(
                        "{} gives a damaged {digest}",
                        source.host
                    )));
                    writer.restart().await?;
                }
                // No other source can help, and the writer has missed a chunk.
                Err(error @ StoreError::Io(_)) => return Err(error),
                Err(error) => last_error = source.log_mirror_failure(error),
            }
        }
        Err(last_error)
    }

    async fn blob_from(
        &self,
        remote: &RemoteRepository,
        digest: &Digest,
        bytes: u64,
        writer: &mut BlobWriter,
        progress: &Progress,
        attempts_max: u32,
    ) -> Result<(), StoreError> {
        let (mut attempt, mut backoff) = (0, INITIAL_BACKOFF);
        loop {
            let before = writer.written();
            let error = match self.try_blob(remote, digest, bytes, writer, progress).await {
                Ok(()) => return Ok(()),
                Err(error @ (StoreError::Unreachable(_) | StoreError::Invalid(_))) => error,
                Err(error) => return Err(error),
            };
            if writer.written() > before {
                (attempt, backoff) = (0, INITIAL_BACKOFF);
            }
            attempt += 1;
            if attempt == attempts_max || matches!(error, StoreError::Invalid(_)) {
                return Err(error);
            }
            tracing::info!(%digest, host = %remote.host, written = writer.written(), %error, "resuming a download");
            tokio::time::sleep(backoff).await;
            backoff *= 2;
        }
    }

    async fn try_blob(
        &self,
        remote: &RemoteRepository,
        digest: &Digest,
        bytes: u64,
        writer: &mut BlobWriter,
        progress: &Progress,
    ) -> Result<(), StoreError> {
        let from = writer.written();
        if from > bytes {
            writer.restart().await?;
            return Err(remote.unreachable("a download was longer than it should be"));
        }
        if from == bytes && bytes > 0 {
            return Ok(());
        }
        let url = self.url(remote, &format!("blobs/{digest}"));
        let response = self
            .send(remote, |http| match from {
                0 => http.get(&url),
                from => http.get(&url).header(RANGE, format!("bytes={from}-")),
            })
            .await?;
        match response.status() {
            StatusCode::PARTIAL_CONTENT if begins_at(&response, from) => {}
            StatusCode::OK if from == 0 => {}
            // The server does not support ranges.
            StatusCode::OK => writer.restart().await?,
            StatusCode::NOT_FOUND => {
                return Err(StoreError::NotFound(format!(
                    "{}/{} lacks {digest}",
                    remote.host, remote.repository
                )));
            }
            status => return Err(remote.unreachable(&format!("it returned {status} for a range request"))),
        }
        let mut body = response.bytes_stream();
        while let Some(chunk) = body.next().await {
            let chunk = chunk.map_err(|error| remote.unreachable(&error.to_string()))?;
            if writer.written() + chunk.len() as u64 > bytes {
                return Err(StoreError::Invalid(format!(
                    "{} returned more than the {bytes} bytes of {digest}",
                    remote.host
                )));
            }
            writer.write(&chunk).await?;
            progress.report(digest, writer.written(), bytes);
        }
        match writer.written() == bytes {
            true => Ok(()),
            false => Err(remote.unreachable("the connection was interrupted")),
        }
    }

    /// Sends a request with each of the credentials in turn until one is accepted. Returns only successes and 404.
    async fn send(
        &self,
        remote: &RemoteRepository,
        request: impl Fn(&reqwest::Client) -> reqwest::RequestBuilder,
    ) -> Result<Response, StoreError> {
        let mut last_error = remote.denied(None);
        for credentials in self.credentials(remote).await? {
            match self.send_as(remote, credentials, &request).await {
                Err(error @ StoreError::Denied(_)) => last_error = error,
                result => return result,
            }
        }
        Err(last_error)
    }

    /// Sends a request, and repeats it once with the authorization that the registry demands.
    async fn send_as(
        &self,
        remote: &RemoteRepository,
        credentials: Option<Credentials>,
        request: impl Fn(&reqwest::Client) -> reqwest::RequestBuilder,
    ) -> Result<Response, StoreError> {
        let policy = &self.transport(remote).policy;
        if !policy.permits_host(&remote.host) {
            return Err(remote.host_not_allowed(policy, &remote.host));
        }
        let key = (remote.host.clone(), remote.repository.clone(), credentials);
        let mut authorization = self.cached_token(&key);
        for _ in 0..2 {
            let authorized = |http: &reqwest::Client| match &authorization {
                Some(authorization) => request(http).header(AUTHORIZATION, authorization),
                None => request(http),
            };
            let response = self.fetch(remote, authorized).await?;
            self.record_response(remote, response.status());
            match response.status() {
                StatusCode::UNAUTHORIZED => {
                    authorization = Some(self.authorize(remote, &key, &response).await?);
                }
                StatusCode::FORBIDDEN => return Err(remote.denied(key.2.as_ref())),
                StatusCode::TOO_MANY_REQUESTS => {
                    return Err(remote.unreachable("it returned 429 (too many pulls): log in or wait"));
                }
                status if status.is_server_error() => {
                    return Err(remote.unreachable(&format!("it returned {status}")));
                }
                status if status.is_success() || status == StatusCode::NOT_FOUND => return Ok(response),
                status => return Err(remote.unreachable(&format!("it returned {status}"))),
            }
        }
        Err(remote.denied(key.2.as_ref()))
    }

    /// Sends a request and follows redirects, with which registries often send blob requests to another host.
    async fn fetch(
        &self,
        remote: &RemoteRepository,
        request: impl FnOnce(&reqwest::Client) -> reqwest::RequestBuilder,
    ) -> Result<Response, StoreError> {
        let is_insecure = |url: &reqwest::Url| self.registries.is_insecure(&host_of(url));
        self.transport(remote)
            .http
            .fetch(request, is_insecure)
            .await
            .map_err(|reason| remote.unreachable(&reason))
    }

    /// Returns the `Authorization` header that the registry's challenge demands.
    async fn authorize(
        &self,
        remote: &RemoteRepository,
        key: &TokenKey,
        response: &Response,
    ) -> Result<String, StoreError> {
        let credentials = key.2.as_ref();
        if let Some(access_key) = credentials
            && let Some(api) = ecr::Api::for_login(&remote.host, access_key)
        {
            let header = api.authorize(&self.transport(remote).http, remote, access_key).await?;
            self.cache_token(key, &header, ecr::PASSWORD_TTL);
            return Ok(header);
        }
        let challenges =
            response.headers().get_all(WWW_AUTHENTICATE).iter().filter_map(|value| value.to_str().ok());
        let challenge =
            challenges.filter_map(Challenge::parse).next().ok_or_else(|| remote.denied(credentials))?;
        match challenge {
            Challenge::Basic => {
                let credentials = credentials.ok_or_else(|| remote.denied(None))?;
                use base64::Engine as _;
                let pair = format!("{}:{}", credentials.username, credentials.password);
                Ok(format!("Basic {}", base64::engine::general_purpose::STANDARD.encode(pair)))
            }
            Challenge::Bearer { realm, service } => {
                let (token, ttl) = self.fetch_token(remote, credentials, &realm, service.as_deref()).await?;
                let header = format!("Bearer {token}");
                self.cache_token(key, &header, ttl);
                Ok(header)
            }
        }
    }

    async fn fetch_token(
        &self,
        remote: &RemoteRepository,
        credentials: Option<&Credentials>,
        realm: &str,
        service: Option<&str>,
    ) -> Result<(String, Duration), StoreError> {
        #[derive(Deserialize)]
        struct TokenResponse {
            token: Option<String>,
            access_token: Option<String>,
            expires_in: Option<u64>,
        }
        let mut url =
            reqwest::Url::parse(realm).map_err(|_| remote.unreachable("its token service has no URL"))?;
        if url.scheme() != "https" && !self.registries.is_insecure(&host_of(&url)) {
            return Err(remote.unreachable("its token service is not reached over TLS"));
        }
        let policy = &self.transport(remote).policy;
        if !policy.permits_host(&host_of(&url)) {
            return Err(remote.host_not_allowed(policy, &host_of(&url)));
        }
        url.query_pairs_mut().append_pair("scope", &format!("repository:{}:pull", remote.repository));
        if let Some(service) = service {
            url.query_pairs_mut().append_pair("service", service);
        }
        let request = |http: &reqwest::Client| {
            let request = http.get(url).timeout(METADATA_TIMEOUT);
            match credentials {
                Some(credentials) => request.basic_auth(&credentials.username, Some(&credentials.password)),
                None => request,
            }
        };
        let response = self.fetch(remote, request).await?;
        if matches!(response.status(), StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) {
            return Err(remote.denied(credentials));
        }
        let json = read_bounded(response, TOKEN_BYTES_MAX, remote).await?;
        let body: TokenResponse = serde_json::from_slice(&json)
            .map_err(|_| remote.unreachable("its token service returned an invalid response"))?;
        let token = body.token.or(body.access_token).ok_or_else(|| remote.denied(credentials))?;
        // 60 seconds is the specification's default.
        Ok((token, Duration::from_secs(body.expires_in.unwrap_or(60).min(3600))))
    }

    fn cache_token(&self, key: &TokenKey, header: &str, ttl: Duration) {
        let Some(ttl) = ttl.checked_sub(TOKEN_MARGIN) else { return };
        let mut tokens = self.tokens.lock();
        tokens.retain(|_, (_, expires_at)| *expires_at > Instant::now());
        if tokens.len() < TOKENS_MAX {
            tokens.insert(key.clone(), (header.to_owned(), Instant::now() + ttl));
        }
    }

    fn cached_token(&self, key: &TokenKey) -> Option<String> {
        let tokens = self.tokens.lock();
        tokens.get(key).filter(|(_, expires_at)| *expires_at > Instant::now()).map(|(token, _)| token.clone())
    }

    fn url(&self, remote: &RemoteRepository, rest: &str) -> String {
        let is_insecure = match remote.is_mirror {
            // A mirror uses the scheme that was configured, even on this machine.
            true => self.registries.mirrors().any(|mirror| mirror.is_insecure && mirror.host == remote.host),
            false => self.registries.is_insecure(&remote.host),
        };
        let scheme = if is_insecure { "http" } else { "https" };
        let host = if remote.host == "docker.io" { "registry-1.docker.io" } else { &remote.host };
        format!("{scheme}://{host}/v2/{}/{rest}", remote.repository)
    }
}

impl RemoteRepository {
    fn unreachable(&self, reason: &str) -> StoreError {
        StoreError::Unreachable(format!("cannot fetch from the registry {}: {reason}", self.host))
    }

    fn log_mirror_failure(&self, error: StoreError) -> StoreError {
        if self.is_mirror {
            tracing::info!(mirror = %self.host, repository = %self.repository, %error, "mirror request failed");
        }
        error
    }

    /// Not `Unreachable`, because a retry would change nothing.
    fn host_not_allowed(&self, policy: &HostPolicy, host: &str) -> StoreError {
        StoreError::Invalid(format!(
            "cannot fetch from the registry {}: {}",
            self.host,
            policy.denial_message(host)
        ))
    }

    fn denied(&self, credentials: Option<&Credentials>) -> StoreError {
        StoreError::Denied(match credentials {
            Some(credentials) => {
                let (host, user, repository) = (&self.host, &credentials.username, &self.repository);
                format!(
                    "{host} refuses the credentials of {user} for {repository}: check the password and rights"
                )
            }
            None => format!(
                "{}/{} does not exist or is private: check the name, or give credentials for {}",
                self.host, self.repository, self.host
            ),
        })
    }
}

async fn read_bounded(
    response: Response,
    bytes_max: u64,
    remote: &RemoteRepository,
) -> Result<Vec<u8>, StoreError> {
    if !response.status().is_success() {
        return Err(remote.unreachable(&format!("it returned {}", response.status())));
    }
    let mut bytes = Vec::new();
    let mut body = response.bytes_stream();
    while let Some(chunk) = body.next().await {
        bytes.extend_from_slice(&chunk.map_err(|error| remote.unreachable(&error.to_string()))?);
        if bytes.len() as u64 > bytes_max {
            return Err(StoreError::Invalid(format!(
                "the response from {} exceeds {bytes_max} bytes",
                remote.host
            )));
        }
    }
    Ok(bytes)
}

fn content_digest(response: &Response) -> Option<Digest> {
    let header =
        response.headers().get("docker-content-digest").filter(|_| response.status().is_success())?;
    header.to_str().ok()?.parse().ok()
}

fn begins_at(response: &Response, from: u64) -> bool {
    let range = response.headers().get(CONTENT_RANGE).and_then(|value| value.to_str().ok());
    range.is_some_and(|range| range.starts_with(&format!("bytes {from}-")))
}

fn host_of(url: &reqwest::Url) -> String {
    match (url.host_str(), url.port()) {
        (Some(host), Some(port)) => format!("{host}:{port}"),
        (Some(host), None) => host.to_owned(),
        (None, _) => String::new(),
    }
}
