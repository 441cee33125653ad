//! Verifies that a bucket is accessible before any sandbox tries to mount it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use atoll_api::buckets::BucketAccess;
use atoll_cluster::leader::webhooks::destination_policy::DestinationPolicy;
use atoll_common::config::Config;
use atoll_outbound::{AddressPolicy, GuardedClient};
use atoll_store::bucket::BucketError;
use futures_util::TryStreamExt;
use object_store::aws::{AmazonS3, AmazonS3Builder, AwsCredential};
use object_store::client::{HttpClient, HttpConnector};
use object_store::path::Path;
use object_store::{BackoffConfig, ClientOptions, ObjectStore, RetryConfig, StaticCredentialProvider};

const CHECK_TIMEOUT: Duration = Duration::from_secs(15);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_RETRIES: usize = 1;

/// Returns the policy that restricts the addresses of bucket endpoints.
pub fn destination_policy(config: &Config) -> Result<Arc<DestinationPolicy>> {
    Ok(Arc::new(DestinationPolicy::fixed(config.runtime.bucket_networks()?, "runtime.private_buckets")))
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
pub(super) async fn check(
    policy: &Arc<DestinationPolicy>,
    access: &BucketAccess,
    detail: Detail,
) -> Result<(), String> {
    let describe = |error: &dyn std::fmt::Display| format!("bucket {}: {error}", access.bucket);
    let checked = async {
        validate_endpoint(policy, access).await?;
        let service = s3_client(policy, access).await.map_err(|error| describe(&format!("{error:#}")))?;
        let prefix = Path::parse(&access.prefix).map_err(|error| describe(&error))?;
        let listed = service.list(Some(&prefix)).try_next().await;
        listed.map(drop).map_err(|error| match (classify_error(error), detail) {
            (error, Detail::Full) | (error @ BucketError::NoBucket, _) => describe(&error),
            (BucketError::Refused(_), Detail::Summary) => {
                describe(&"access denied; check the values of the secrets")
            }
            (_, Detail::Summary) => {
                describe(&format!("cannot list it at {}; check the endpoint and region", access.endpoint))
            }
        })
    };
    match tokio::time::timeout(CHECK_TIMEOUT, checked).await {
        Ok(checked) => checked,
        Err(_) => Err(describe(&format!("{} does not respond", access.endpoint))),
    }
}

/// Classifies a list error. `object_store` does this only for errors on single objects.
fn classify_error(error: object_store::Error) -> BucketError {
    match BucketError::from(error) {
        BucketError::Unreachable(text) if text.contains("NoSuchBucket") => BucketError::NoBucket,
        BucketError::Unreachable(text) if text.contains("403 Forbidden") => BucketError::Refused(text),
        error => error,
    }
}

/// Checks the endpoint against the policy. The resolver checks its addresses again for each connection.
async fn validate_endpoint(policy: &DestinationPolicy, access: &BucketAccess) -> Result<(), String> {
    policy.validate_url(&access.endpoint.to_string())?;
    let (host, port) = (access.endpoint.host.as_str(), access.endpoint.port);
    let resolved = tokio::net::lookup_host((host, port)).await;
    let resolved: Vec<SocketAddr> = resolved.map_err(|error| format!("endpoint {host}: {error}"))?.collect();
    match resolved.iter().any(|address| policy.permits(address.ip())) {
        true => Ok(()),
        false => Err(policy.denial_message(host)),
    }
}

async fn s3_client(policy: &Arc<DestinationPolicy>, access: &BucketAccess) -> Result<AmazonS3> {
    let guarded = GuardedClient::new(policy.clone(), |http| http.connect_timeout(CONNECT_TIMEOUT))
        .context("set up TLS")?;
    let endpoint = access.endpoint.to_string().parse()?;
    let http = guarded.client_for(&endpoint).await.map_err(anyhow::Error::msg)?.clone();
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
            max_retries: MAX_RETRIES,
            retry_timeout: CHECK_TIMEOUT,
        })
        .build()
        .context("set up the client of the bucket")
}
