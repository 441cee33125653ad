//! The OAuth client that redeems codes and refresh tokens for the dashboard. A browser cannot keep a client secret,
//! and not every provider allows cross-origin requests.

use std::time::Duration;

use reqwest::RequestBuilder;
use reqwest::header::{ACCEPT, CONTENT_TYPE, ORIGIN};
use serde_json::Value;
use tokio::sync::Semaphore;
use tracing::warn;
use url::form_urlencoded;

use crate::endpoints::{Endpoints, Metadata, error_chain, is_secure, read_json};
use crate::{LoginError, Provider};

/// Limits the concurrent requests to the provider, since anonymous callers can cause them.
const REQUESTS_MAX: usize = 32;
/// Includes the wait for a permit, and discovery.
const TIMEOUT: Duration = Duration::from_secs(15);

pub struct Client {
    endpoints: Endpoints,
    id: String,
    secret: Option<String>,
    permits: Semaphore,
}

/// The parameters of a grant that proves a user's login. Other grants, such as `client_credentials`, would let
/// anonymous callers act with the client secret.
pub struct Grant(Vec<(&'static str, String)>);

/// The JSON body of the provider's response.
#[derive(Debug, PartialEq, Eq)]
pub enum TokenResponse {
    Issued(Value),
    Denied(Value),
}

impl Grant {
    /// Parses a form-encoded token request, and drops unknown parameters.
    pub fn parse(form: &[u8]) -> Result<Grant, String> {
        let parameter = |name: &'static str| {
            let found = form_urlencoded::parse(form).find(|(key, value)| key == name && !value.is_empty());
            found.map(|(_, value)| (name, value.into_owned())).ok_or_else(|| format!("{name} is required"))
        };
        let names: &[&str] = match parameter("grant_type")?.1.as_str() {
            "authorization_code" => &["grant_type", "code", "code_verifier", "redirect_uri"],
            "refresh_token" => &["grant_type", "refresh_token"],
            _ => return Err("grant_type must be authorization_code or refresh_token".to_owned()),
        };
        let mut parameters = names.iter().copied().map(parameter).collect::<Result<Vec<_>, _>>()?;
        parameters.extend(parameter("scope").ok());
        Ok(Grant(parameters))
    }
}

impl Client {
    pub fn new(provider: &Provider, id: String, secret: Option<String>) -> Client {
        Client { endpoints: provider.endpoints.clone(), id, secret, permits: Semaphore::new(REQUESTS_MAX) }
    }

    /// Returns the URL of the provider's login page. It is not cached, so success shows that the provider is up.
    pub async fn authorization_endpoint(&self) -> Result<String, LoginError> {
        self.limited(async {
            let url = self.endpoints.discover().await?.authorization_endpoint;
            url.filter(|url| is_secure(url))
                .ok_or_else(|| "it has no HTTPS authorization endpoint".to_owned())
        })
        .await
    }

    /// Redeems a grant. `origin` is the browser's `Origin` header.
    pub async fn redeem(&self, grant: Grant, origin: Option<&str>) -> Result<TokenResponse, LoginError> {
        self.limited(async {
            let request = self.token_request(self.endpoints.discover().await?, grant, origin)?;
            let response = request.send().await.map_err(|error| error_chain(&error))?;
            let status = response.status();
            let body: Value = read_json(response).await?;
            if body["error"] == "invalid_client" {
                warn!("the identity provider rejects this client; check client_id and client_secret_file in [login]");
            }
            match status.as_u16() {
                200..300 => Ok(TokenResponse::Issued(body)),
                400..500 => Ok(TokenResponse::Denied(body)),
                _ => Err(format!("its token endpoint returned {status}")),
            }
        })
        .await
    }

    fn token_request(
        &self,
        metadata: Metadata,
        Grant(mut form): Grant,
        origin: Option<&str>,
    ) -> Result<RequestBuilder, String> {
        let url =
            metadata.token_endpoint.filter(|url| is_secure(url)).ok_or("it has no HTTPS token endpoint")?;
        let methods = metadata.token_endpoint_auth_methods_supported;
        let supports_basic =
            methods.is_none_or(|methods| methods.iter().any(|method| method == "client_secret_basic"));
        let mut request = self.endpoints.http.post(url).header(ACCEPT, "application/json");
        match &self.secret {
            Some(secret) if supports_basic => {
                // RFC 6749, section 2.3.1.
                let encode =
                    |text: &str| form_urlencoded::byte_serialize(text.as_bytes()).collect::<String>();
                request = request.basic_auth(encode(&self.id), Some(encode(secret)));
            }
            Some(secret) => form.extend([("client_id", self.id.clone()), ("client_secret", secret.clone())]),
            None => {
                form.push(("client_id", self.id.clone()));
                // Entra ID requires this header from single-page applications, and rejects it from other clients.
                if let Some(origin) = origin {
                    request = request.header(ORIGIN, origin);
                }
            }
        }
        let body = form_urlencoded::Serializer::new(String::new()).extend_pairs(form).finish();
        Ok(request.header(CONTENT_TYPE, "application/x-www-form-urlencoded").body(body))
    }

    async fn limited<T>(&self, request: impl Future<Output = Result<T, String>>) -> Result<T, LoginError> {
        let result = tokio::time::timeout(TIMEOUT, async {
            let _permit = self.permits.acquire().await;
            request.await
        });
        result
            .await
            .unwrap_or_else(|_| Err("the request timed out".to_owned()))
            .map_err(LoginError::Unreachable)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const REFRESH: &str = "grant_type=refresh_token&refresh_token=r";

    /// Returns the `Authorization` header, the `Origin` header and the body of a refresh request.
    fn request(secret: Option<&str>, endpoint: &str, methods: Value) -> Result<[String; 3], String> {
        atoll_certs::crypto_provider::install();
        let provider = Provider::new("https://login.example.org", [], reqwest::Client::new())?;
        let client = Client::new(&provider, "id".to_owned(), secret.map(str::to_owned));
        let metadata = json!({
            "issuer": "", "jwks_uri": "", "token_endpoint": endpoint, "token_endpoint_auth_methods_supported": methods,
        });
        let grant = Grant::parse(format!("{REFRESH}&client_id=other&grant_type=password").as_bytes())?;
        let request =
            client.token_request(serde_json::from_value(metadata).unwrap(), grant, Some("https://n1"))?;
        let request = request.build().unwrap();
        let header = |name| request.headers().get(name).map_or(&b""[..], |value| value.as_bytes());
        let parts = [header("authorization"), header("origin"), request.body().unwrap().as_bytes().unwrap()];
        Ok(parts.map(|bytes| String::from_utf8_lossy(bytes).into_owned()))
    }

    #[test]
    fn client_authenticates_with_a_method_that_the_provider_supports() {
        let endpoint = "https://tokens.example.org";

        let public = request(None, endpoint, Value::Null).unwrap();
        assert_eq!(public, ["", "https://n1", &format!("{REFRESH}&client_id=id")]);
        let basic = request(Some("a+b"), endpoint, Value::Null).unwrap();
        assert_eq!(basic, ["Basic aWQ6YSUyQmI=", "", REFRESH]);
        let post = request(Some("a+b"), endpoint, json!(["client_secret_post"])).unwrap();
        assert_eq!(post, ["", "", &format!("{REFRESH}&client_id=id&client_secret=a%2Bb")]);
        assert!(request(Some("a+b"), "http://tokens.example.org", Value::Null).is_err());
    }

    #[test]
    fn other_grants_and_codes_without_pkce_are_rejected() {
        for (form, expected) in [
            ("", "grant_type is required"),
            ("grant_type=client_credentials", "grant_type must be authorization_code or refresh_token"),
            (
                "grant_type=authorization_code&code=c&redirect_uri=u&code_verifier=",
                "code_verifier is required",
            ),
        ] {
            assert_eq!(Grant::parse(form.as_bytes()).err().as_deref(), Some(expected));
        }
    }
}
