//! Exchanges an AWS access key for an Amazon ECR password, which expires after 12 hours.

use std::time::Duration;

use atoll_outbound::{GuardedClient, root_cause};
use reqwest::{StatusCode, Url};
use ring::{digest, hmac};
use serde::Deserialize;
use time::OffsetDateTime;

use super::{METADATA_TIMEOUT, RemoteRepository, TOKEN_BYTES_MAX, host_of, read_bounded};
use crate::store::{Credentials, StoreError};

/// How long a password is reused.
pub(super) const PASSWORD_TTL: Duration = Duration::from_secs(3600);
/// The prefix of an IAM user's access key IDs. The user name of an ECR password is `AWS`.
const ACCESS_KEY_PREFIX: &str = "AKIA";
const BODY: &str = "{}";

/// The ECR API of one AWS region.
pub(super) struct Api {
    url: Url,
    region: String,
}

impl Api {
    /// Returns `None` unless `host` is a private ECR registry and the credentials are an access key.
    pub(super) fn for_login(host: &str, credentials: &Credentials) -> Option<Api> {
        let (_account, rest) = host.split_once(".dkr.").or_else(|| host.split_once(".dkr-"))?;
        let (service, rest) = rest.split_once('.')?;
        let (region, domain) = rest.split_once('.')?;
        let api_host = match (service, domain) {
            ("ecr", "amazonaws.com" | "amazonaws.com.cn") => format!("api.ecr.{region}.{domain}"),
            ("ecr-fips", "amazonaws.com") => format!("ecr-fips.{region}.{domain}"),
            // The dual-stack names.
            ("ecr" | "ecr-fips", "on.aws") => format!("{service}.{region}.api.aws"),
            _ => return None,
        };
        let is_ecr = region.chars().all(|c| c.is_ascii_alphanumeric() || c == '-');
        let url = format!("https://{api_host}/").parse().ok()?;
        (is_ecr && credentials.username.starts_with(ACCESS_KEY_PREFIX))
            .then(|| Api { url, region: region.to_owned() })
    }

    /// Calls `GetAuthorizationToken`, and returns the `Authorization` header for the registry.
    pub(super) async fn authorize(
        &self,
        http: &GuardedClient,
        remote: &RemoteRepository,
        key: &Credentials,
    ) -> Result<String, StoreError> {
        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct Response {
            authorization_data: Vec<Data>,
        }
        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct Data {
            /// `AWS:PASSWORD` in Base64.
            authorization_token: String,
        }
        let http = http.client_for(&self.url).await.map_err(|reason| remote.unreachable(&reason))?;
        let mut request = http.post(self.url.clone()).timeout(METADATA_TIMEOUT).body(BODY);
        for (name, value) in self.signed_headers(key, OffsetDateTime::now_utc()) {
            // The client derives this header from the URL, and HTTP/2 has another field for it.
            if name != "host" {
                request = request.header(name, value);
            }
        }
        let response = request.send().await.map_err(|error| remote.unreachable(&root_cause(&error)))?;
        if matches!(response.status(), StatusCode::BAD_REQUEST | StatusCode::FORBIDDEN) {
            return Err(StoreError::Denied(format!(
                "AWS refuses the access key {} for {}: check its secret, its permission ecr:GetAuthorizationToken and the node's clock",
                key.username, remote.host
            )));
        }
        let json = read_bounded(response, TOKEN_BYTES_MAX, remote).await?;
        let data = serde_json::from_slice::<Response>(&json)
            .ok()
            .and_then(|it| it.authorization_data.into_iter().next());
        let data = data.ok_or_else(|| remote.unreachable("the ECR API returned an invalid response"))?;
        Ok(format!("Basic {}", data.authorization_token))
    }

    /// Returns the request's headers, of which the last holds its AWS Signature Version 4.
    fn signed_headers(&self, key: &Credentials, now: OffsetDateTime) -> Vec<(&'static str, String)> {
        let date = format!("{:04}{:02}{:02}", now.year(), u8::from(now.month()), now.day());
        let time = format!("{date}T{:02}{:02}{:02}Z", now.hour(), now.minute(), now.second());
        // The signature requires this order.
        let mut headers = vec![
            ("content-type", "application/x-amz-json-1.1".to_owned()),
            ("host", host_of(&self.url)),
            ("x-amz-date", time.clone()),
            ("x-amz-target", "AmazonEC2ContainerRegistry_V20150921.GetAuthorizationToken".to_owned()),
        ];
        let names = headers.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(";");
        let lines =
            headers.iter().map(|(name, value)| format!("{name}:{value}\n")).collect::<Vec<_>>().concat();
        let sha256 = |text: &str| hex::encode(digest::digest(&digest::SHA256, text.as_bytes()));
        let request = format!("POST\n/\n\n{lines}\n{names}\n{}", sha256(BODY));
        let scope = format!("{date}/{}/ecr/aws4_request", self.region);
        let message = format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{}", sha256(&request));
        let secret = format!("AWS4{}", key.password).into_bytes();
        let signature = scope.split('/').chain([message.as_str()]).fold(secret, |key, part| {
            hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), part.as_bytes()).as_ref().to_vec()
        });
        let (id, signature) = (&key.username, hex::encode(signature));
        let authorization =
            format!("AWS4-HMAC-SHA256 Credential={id}/{scope}, SignedHeaders={names}, Signature={signature}");
        headers.push(("authorization", authorization));
        headers
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;
    use crate::store::access::Identity;
    use crate::store::registry::RegistryClient;

    const HOST: &str = "123456789012.dkr.ecr.eu-west-1.amazonaws.com";

    fn key() -> Credentials {
        Credentials { username: "AKIAIOSFODNN7EXAMPLE".into(), password: "secret".into() }
    }

    #[test]
    fn only_access_keys_for_ecr_hosts_are_exchanged() {
        let url = |host: &str, key: Credentials| Api::for_login(host, &key).map(|api| api.url.to_string());

        assert_eq!(url(HOST, key()).unwrap(), "https://api.ecr.eu-west-1.amazonaws.com/");
        assert_eq!(
            url("1.dkr.ecr.cn-north-1.amazonaws.com.cn", key()).unwrap(),
            "https://api.ecr.cn-north-1.amazonaws.com.cn/"
        );
        for (host, api) in [
            ("1.dkr.ecr-fips.us-east-1.amazonaws.com", "ecr-fips.us-east-1.amazonaws.com"),
            ("1.dkr-ecr.us-east-1.on.aws", "ecr.us-east-1.api.aws"),
            ("1.dkr-ecr-fips.us-east-1.on.aws", "ecr-fips.us-east-1.api.aws"),
        ] {
            assert_eq!(url(host, key()).unwrap(), format!("https://{api}/"));
        }
        assert_eq!(url(HOST, Credentials { username: "AWS".into(), ..key() }), None);
        assert_eq!(url("1.dkr.ecr.eu-west-1.amazonaws.com.example.org", key()), None);
    }

    #[test]
    fn signature_matches_botocore() {
        // 2026-01-31T12:00:00Z.
        let now = OffsetDateTime::from_unix_timestamp(1_769_860_800).unwrap();

        let headers = Api::for_login(HOST, &key()).unwrap().signed_headers(&key(), now);

        let expected = "AWS4-HMAC-SHA256 Credential=AKIAIOSFODNN7EXAMPLE/20260131/eu-west-1/ecr/aws4_request, \
            SignedHeaders=content-type;host;x-amz-date;x-amz-target, \
            Signature=c9cafd6fbdcb86a4a310f36ec5a845942f6faa847c3f0ab277e5313ee495982a";
        assert_eq!(headers.last().unwrap().1, expected);
    }

    /// Calls a local server that sends this response.
    async fn authorize(status: u16, body: &str) -> Result<String, StoreError> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/", listener.local_addr().unwrap()).parse().unwrap();
        let api = Api { url, region: "eu-west-1".into() };
        let client = RegistryClient::new(Arc::default()).unwrap();
        let remote = RemoteRepository {
            host: HOST.into(),
            repository: "app".into(),
            identity: Identity::AnyKnown,
            is_mirror: false,
        };
        let serve = async {
            let (mut stream, mut request) = (listener.accept().await.unwrap().0, Vec::new());
            while !request.ends_with(b"\r\n\r\n{}") {
                request.push(stream.read_u8().await.unwrap());
            }
            let request = String::from_utf8(request).unwrap();
            assert!(request.starts_with("POST / ") && !request.contains("secret"), "{request}");
            let response = format!("HTTP/1.1 {status} -\r\ncontent-length: {}\r\n\r\n{body}", body.len());
            stream.write_all(response.as_bytes()).await.unwrap();
        };
        let key = key();
        tokio::join!(api.authorize(&client.http.http, &remote, &key), serve).0
    }

    #[tokio::test]
    async fn responses_become_a_password_a_denial_or_a_retryable_error() {
        let token = r#"{"authorizationData": [{"authorizationToken": "QVdTOnB3", "expiresAt": 1.8e9}]}"#;

        assert_eq!(authorize(200, token).await.unwrap(), "Basic QVdTOnB3");
        assert!(matches!(authorize(400, "{}").await, Err(StoreError::Denied(_))));
        assert!(matches!(authorize(500, "{}").await, Err(StoreError::Unreachable(_))));
        assert!(matches!(authorize(200, "{}").await, Err(StoreError::Unreachable(_))));
    }
}
