//! A cache of the provider's signing keys (JWKS). It is refreshed when a token names an unknown key, and
//! stale keys stay in use while the provider is unreachable.

use std::sync::Arc;
use std::time::{Duration, Instant};

use jsonwebtoken::jwk::{AlgorithmParameters, EllipticCurve, Jwk, JwkSet, PublicKeyUse};
use jsonwebtoken::{Algorithm, DecodingKey};
use parking_lot::Mutex;
use tracing::{info, warn};

use super::LoginError;
use super::endpoints::Endpoints;

/// Rate-limits fetches, so that tokens with bogus key IDs cannot flood the provider.
const MIN_FETCH_INTERVAL: Duration = Duration::from_secs(10);
/// Keys are refreshed after this long, which bounds how long a withdrawn key is accepted.
const CACHE_TTL: Duration = Duration::from_secs(3_600);

pub(super) struct Keys {
    endpoints: Endpoints,
    cache: Mutex<Cache>,
    /// Held during a fetch, so that concurrent callers share one result.
    fetch_lock: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Default)]
struct Cache {
    keys: Vec<Jwk>,
    fetched_at: Option<Instant>,
    attempted_at: Option<Instant>,
    failure: Option<String>,
}

impl Keys {
    pub(super) fn new(endpoints: Endpoints) -> Arc<Keys> {
        Arc::new(Keys { endpoints, cache: Mutex::default(), fetch_lock: Arc::default() })
    }

    pub(super) async fn find(
        self: &Arc<Keys>,
        kid: Option<&str>,
        algorithm: Algorithm,
    ) -> Result<DecodingKey, LoginError> {
        let (is_cached, is_fresh) = {
            let cache = self.cache.lock();
            (cache.matching(kid, algorithm).is_some(), is_within(cache.fetched_at, CACHE_TTL))
        };
        let fetch_guard = match (is_cached, is_fresh) {
            (true, true) => None,
            // One caller refreshes stale keys while the others use the cache.
            (true, false) => self.fetch_lock.clone().try_lock_owned().ok(),
            (false, _) => Some(self.fetch_lock.clone().lock_owned().await),
        };
        if fetch_guard.is_some() && !is_within(self.cache.lock().attempted_at, MIN_FETCH_INTERVAL) {
            self.cache.lock().attempted_at = Some(Instant::now());
            // The fetch counts towards the rate limit, so it must finish even if this request is cancelled.
            let keys = self.clone();
            let refresh = tokio::spawn(async move {
                let fetched = keys.fetch().await;
                keys.cache.lock().update(&keys.endpoints.issuer, fetched);
                drop(fetch_guard);
            });
            refresh.await.map_err(|error| LoginError::Unreachable(error.to_string()))?;
        }
        let cache = self.cache.lock();
        match (cache.matching(kid, algorithm), &cache.failure) {
            (Some(jwk), _) => {
                DecodingKey::from_jwk(jwk).map_err(|error| LoginError::Invalid(error.to_string()))
            }
            (None, Some(failure)) => Err(LoginError::Unreachable(failure.clone())),
            (None, None) => Err(LoginError::Invalid("the provider has no such key".to_owned())),
        }
    }

    async fn fetch(&self) -> Result<Vec<Jwk>, String> {
        let metadata = self.endpoints.discover().await?;
        Ok(self.endpoints.get::<JwkSet>(&metadata.jwks_uri).await?.keys)
    }
}

fn is_within(at: Option<Instant>, time: Duration) -> bool {
    at.is_some_and(|at| at.elapsed() < time)
}

impl Cache {
    fn update(&mut self, issuer: &str, fetched: Result<Vec<Jwk>, String>) {
        match fetched {
            Ok(keys) => {
                info!(issuer, keys = keys.len(), "fetched the identity provider's keys");
                (self.keys, self.fetched_at, self.failure) = (keys, Some(Instant::now()), None);
            }
            Err(error) => {
                warn!(issuer, error, "no response from the identity provider");
                self.failure = Some(error);
            }
        }
    }

    /// Finds the key for a token. Without a key ID, exactly one key must support the algorithm.
    fn matching(&self, kid: Option<&str>, algorithm: Algorithm) -> Option<&Jwk> {
        let mut candidates = self.keys.iter().filter(|key| supports(key, algorithm));
        match kid {
            Some(kid) => candidates.find(|key| key.common.key_id.as_deref() == Some(kid)),
            None => candidates.next().filter(|_| candidates.next().is_none()),
        }
    }
}

/// Returns whether `key` can verify `algorithm`, based on its type, its `use` and its optional `alg`.
fn supports(key: &Jwk, algorithm: Algorithm) -> bool {
    let alg_matches =
        key.common.key_algorithm.is_none_or(|named| format!("{named:?}") == format!("{algorithm:?}"));
    let signs = !matches!(key.common.public_key_use, Some(PublicKeyUse::Encryption));
    let type_matches = match &key.algorithm {
        AlgorithmParameters::RSA(_) => matches!(
            algorithm,
            Algorithm::RS256
                | Algorithm::RS384
                | Algorithm::RS512
                | Algorithm::PS256
                | Algorithm::PS384
                | Algorithm::PS512
        ),
        AlgorithmParameters::EllipticCurve(parameters) => matches!(
            (&parameters.curve, algorithm),
            (EllipticCurve::P256, Algorithm::ES256) | (EllipticCurve::P384, Algorithm::ES384)
        ),
        AlgorithmParameters::OctetKeyPair(parameters) => {
            (&parameters.curve, algorithm) == (&EllipticCurve::Ed25519, Algorithm::EdDSA)
        }
        _ => false,
    };
    alg_matches && signs && type_matches
}
