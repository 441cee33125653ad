//! Verifies that a bucket is accessible before any sandbox tries to mount it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use atoll_api::buckets::BucketAccess;
use atoll_cluster::leader::webhooks::reach::{Reach, Resolver};
use atoll_common::config::Config;
use atoll_store::bucket::BucketError;
use futures_util::TryStreamExt;
use object_store::aws::{AmazonS3, AmazonS3Builder, AwsCredential};
use object_store::client::{HttpClient, HttpConnector};
use object_store::path::Path;
use object_store::{BackoffConfig, ClientOptions, ObjectStore, RetryConfig, StaticCredentialProvider};
use reqwest::redirect::Policy;

const CHECK_DEADLINE: Duration = Duration::from_secs(15);
const CONNECT_DEADLINE: Duration = Duration::from_secs(5);
const RETRIES_MAX: usize = 1;

/// Returns the policy that restricts the addresses of bucket endpoints.
pub fn reach(config: &Config) -> Result<Arc<Reach>> {
    Ok(Arc::new(Reach { allow: config.runtime.bucket_networks()?, setting: "runtime.private_buckets" }))
}

#[derive(Debug)]
struct Connector(reqwest::Client);

impl HttpConnector for Connector {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.0.clone()))
    }
}

/// How much of the server's response an error may contain.
#[derive(Clone, Copy)]
pub(super) enum Detail {
    Full,
    /// S3 errors quote the access key id, so none of the response is shown if the keys are secrets.
    Summary,
}

/// Checks access by listing the bucket. The error is an actionable message for the user.
pub(super) async fn check(reach: &Arc<Reach>, access: &BucketAccess, detail: Detail) -> Result<(), String> {
    let about = |error: &dyn std::fmt::Display| format!("bucket {}: {error}", access.bucket);
    let checked = async {
        judge(reach, access).await?;
        let service = service(reach, access).map_err(|error| about(&format!("{error:#}")))?;
        let prefix = Path::parse(&access.prefix).map_err(|error| about(&error))?;
        let listed = service.list(Some(&prefix)).try_next().await;
        listed.map(drop).map_err(|error| match (understood(error), detail) {
            (error, Detail::Full) | (error @ BucketError::NoBucket, _) => about(&error),
            (BucketError::Refused(_), Detail::Summary) => {
                about(&"access denied; check the values of the secrets")
            }
            (_, Detail::Summary) => {
                about(&format!("cannot list it at {}; check the endpoint and region", access.endpoint))
            }
        })
    };
    match tokio::time::timeout(CHECK_DEADLINE, checked).await {
        Ok(checked) => checked,
        Err(_) => Err(about(&format!("{} does not respond", access.endpoint))),
    }
}

/// Classifies a list error. `object_store` does this only for errors on single objects.
fn understood(error: object_store::Error) -> BucketError {
    match BucketError::from(error) {
        BucketError::Unreachable(text) if text.contains("NoSuchBucket") => BucketError::NoBucket,
        BucketError::Unreachable(text) if text.contains("403 Forbidden") => BucketError::Refused(text),
        error => error,
    }
}

/// Checks the endpoint against the policy. The resolver checks its addresses again for each connection.
async fn judge(reach: &Reach, access: &BucketAccess) -> Result<(), String> {
    reach.url(&access.endpoint.to_string())?;
    let (host, port) = (access.endpoint.host.as_str(), access.endpoint.port);
    let found = tokio::net::lookup_host((host, port)).await;
    let found: Vec<SocketAddr> = found.map_err(|error| format!("endpoint {host}: {error}"))?.collect();
    match found.iter().any(|address| reach.permits(address.ip())) {
        true => Ok(()),
        false => Err(reach.refusal(host)),
    }
}

fn service(reach: &Arc<Reach>, access: &BucketAccess) -> Result<AmazonS3> {
    let http = reqwest::Client::builder()
        // Redirect targets have not been validated.
        .redirect(Policy::none())
        .no_proxy()
        .dns_resolver(Arc::new(Resolver(reach.clone())))
        .connect_timeout(CONNECT_DEADLINE)
        .build()
        .context("set up TLS")?;
    let credential = AwsCredential {
        key_id: access.access_key_id.clone(),
        secret_key: access.secret_access_key.clone(),
        token: None,
    };
    AmazonS3Builder::new()
        .with_credentials(Arc::new(StaticCredentialProvider::new(credential)))
        .with_bucket_name(&access.bucket)
        .with_region(&access.region)
        .with_endpoint(access.endpoint.to_string())
        .with_virtual_hosted_style_request(false)
        .with_allow_http(true)
        .with_http_connector(Connector(http))
        .with_retry(RetryConfig {
            backoff: BackoffConfig::default(),
            max_retries: RETRIES_MAX,
            retry_timeout: CHECK_DEADLINE,
        })
        .build()
        .context("set up the client of the bucket")
}
