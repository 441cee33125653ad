//! Tests token verification against a local fake provider.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::routing::get;
use axum::{Json, Router};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair as _};
use serde_json::{Value, json};

use super::*;

struct World {
    issuer: String,
    key: EcdsaKeyPair,
    fetches: Arc<AtomicUsize>,
    provider: Provider,
}

fn new_key() -> EcdsaKeyPair {
    let random = SystemRandom::new();
    let pkcs8 = EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &random).unwrap();
    EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, pkcs8.as_ref(), &random).unwrap()
}

fn encoded(bytes: impl AsRef<[u8]>) -> String {
    URL_SAFE_NO_PAD.encode(bytes)
}

impl World {
    async fn new() -> World {
        atoll_certs::crypto_provider::install();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let issuer = format!("http://{}", listener.local_addr().unwrap());
        let key = new_key();
        let (x, y) = key.public_key().as_ref()[1..].split_at(32);
        let jwk = json!({ "kty": "EC", "crv": "P-256", "kid": "k1", "x": encoded(x), "y": encoded(y) });
        let unknown = json!({ "kty": "new", "kid": "k0" });
        let discovery = json!({ "issuer": issuer, "jwks_uri": format!("{issuer}/keys") });
        let fetches = Arc::new(AtomicUsize::new(0));
        let counted = fetches.clone();
        let keys = move || {
            counted.fetch_add(1, Ordering::Relaxed);
            async move { Json(json!({ "keys": [unknown, jwk] })) }
        };
        let routes = Router::new()
            .route("/.well-known/openid-configuration", get(move || async move { Json(discovery) }))
            .route("/keys", get(keys));
        tokio::spawn(async move { axum::serve(listener, routes).await });
        let http = reqwest::Client::builder().no_proxy().build().unwrap();
        let provider = Provider::new(&issuer, ["atoll".to_owned()], http).unwrap();
        World { issuer, key, fetches, provider }
    }

    fn claims(&self) -> Value {
        json!({
            "iss": self.issuer,
            "sub": "ada",
            "aud": ["other", "atoll"],
            "exp": get_current_timestamp() + 600,
            "email": "ada@example.org",
            "email_verified": "true",
            "name": "Ada",
        })
    }

    async fn identify(
        &self,
        header: Value,
        claims: Value,
        key: &EcdsaKeyPair,
    ) -> Result<UserIdentity, LoginError> {
        self.provider.identify(&signed(&header, &claims, key)).await
    }

    async fn with(&self, claim: &str, value: Value) -> Result<UserIdentity, LoginError> {
        let mut claims = self.claims();
        claims[claim] = value;
        self.identify(json!({ "alg": "ES256", "kid": "k1" }), claims, &self.key).await
    }
}

fn signed(header: &Value, claims: &Value, key: &EcdsaKeyPair) -> String {
    let message = format!("{}.{}", encoded(header.to_string()), encoded(claims.to_string()));
    let signature = key.sign(&SystemRandom::new(), message.as_bytes()).unwrap();
    format!("{message}.{}", encoded(signature))
}

#[tokio::test]
async fn valid_token_yields_identity() {
    let world = World::new().await;

    let identity = world.identify(json!({ "alg": "ES256", "kid": "k1" }), world.claims(), &world.key).await;

    let expected = UserIdentity {
        subject: "ada".into(),
        name: Some("Ada".into()),
        email: Some("ada@example.org".into()),
        email_verified: Some(true),
    };
    assert_eq!(identity, Ok(expected.clone()));
    assert_eq!(world.identify(json!({ "alg": "ES256" }), world.claims(), &world.key).await, Ok(expected));
}

#[tokio::test]
async fn email_verification_is_read_from_either_claim() {
    let world = World::new().await;
    for (email_verified, xms_edov, expected) in [
        (json!("no"), Value::Null, Some(false)),
        (json!(false), json!(true), Some(false)),
        (Value::Null, json!(true), Some(true)),
        (Value::Null, json!("1"), Some(true)),
        (Value::Null, json!(false), Some(false)),
        (Value::Null, Value::Null, None),
    ] {
        let mut claims = world.claims();
        (claims["email_verified"], claims["xms_edov"]) = (email_verified, xms_edov);
        let identity = world.identify(json!({ "alg": "ES256" }), claims.clone(), &world.key).await;
        assert_eq!(identity.unwrap().email_verified, expected, "{claims}");
    }
}

#[tokio::test]
async fn cancelled_request_does_not_reject_later_tokens() {
    let world = World::new().await;
    tokio::select! {
        biased;
        result = world.with("name", json!("Ada")) => panic!("finished without waiting for keys: {result:?}"),
        () = std::future::ready(()) => {}
    }

    world.with("name", json!("Ada")).await.unwrap();
    assert_eq!(world.fetches.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn invalid_tokens_are_rejected() {
    let world = World::new().await;
    let header = || json!({ "alg": "ES256", "kid": "k1" });
    let foreign = Err(LoginError::Foreign { issuer: world.issuer.clone() });

    let forged = world.identify(header(), world.claims(), &new_key()).await;
    assert!(matches!(forged, Err(LoginError::Invalid(_))), "{forged:?}");
    assert_eq!(world.with("iss", json!("https://evil.example")).await, foreign);
    assert_eq!(world.with("aud", json!("other")).await, foreign);
    assert_eq!(world.with("exp", json!(get_current_timestamp() - 120)).await, Err(LoginError::Expired));
    let early = world.with("nbf", json!(get_current_timestamp() + 600)).await;
    assert!(matches!(early, Err(LoginError::Invalid(_))), "{early:?}");
    for alg in ["none", "HS256", "RS256"] {
        let result = world.identify(json!({ "alg": alg, "kid": "k1" }), world.claims(), &world.key).await;
        assert!(matches!(result, Err(LoginError::Invalid(_))), "{alg}: {result:?}");
    }
    for text in ["", "a.b.c", "..", &"x".repeat(TOKEN_BYTES_MAX + 1)] {
        assert!(matches!(world.provider.identify(text).await, Err(LoginError::Invalid(_))), "{text:.20}");
    }
}

#[tokio::test]
async fn unknown_key_ids_cause_one_fetch() {
    let world = World::new().await;
    for n in 0..20 {
        let header = json!({ "alg": "ES256", "kid": format!("invented {n}") });
        let result = world.identify(header, world.claims(), &world.key).await;
        assert!(matches!(result, Err(LoginError::Invalid(_))), "{result:?}");
    }
    assert_eq!(world.fetches.load(Ordering::Relaxed), 1);
    assert!(world.with("name", json!("Ada")).await.is_ok());
}

#[tokio::test]
async fn mismatched_or_insecure_issuer_is_rejected() {
    let world = World::new().await;
    let http = reqwest::Client::builder().no_proxy().build().unwrap();
    // Reach the provider under another hostname, so that its issuer does not match.
    let issuer = world.issuer.replace("127.0.0.1", "localhost");
    let provider = Provider::new(&issuer, ["atoll".to_owned()], http.clone()).unwrap();
    let mut claims = world.claims();
    claims["iss"] = json!(issuer);
    let result =
        provider.identify(&signed(&json!({ "alg": "ES256", "kid": "k1" }), &claims, &world.key)).await;
    assert!(
        matches!(&result, Err(LoginError::Unreachable(reason)) if reason.contains("issuer is")),
        "{result:?}"
    );

    assert!(Provider::new("http://login.example.org", [], http.clone()).is_err());
    assert!(Provider::new("login", [], http).is_err());
}
