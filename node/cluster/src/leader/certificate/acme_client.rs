//! The ACME client. This is the only module that uses the ACME library.

use std::collections::BTreeMap;
use std::path::Path;
use std::pin::Pin;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use atoll_api::cluster_domain::DnsChallenge;
use atoll_api_rest::AcmeExternalAccount;
use atoll_common::config::AcmeConfig;
use atoll_consensus::ClusterGroup;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::{Bytes, BytesMut};
use http_body_util::{BodyExt, Full};
use instant_acme::{
    Account, AccountBuilder, AccountCredentials, AuthorizationStatus, BodyWrapper, BytesResponse,
    CertificateIdentifier, ChallengeType, Error, ExternalAccountKey, HttpClient, Identifier,
    KeyAuthorization, NewAccount, NewOrder, Order, OrderStatus, RetryPolicy,
};
use reqwest::redirect::Policy;
use tracing::info;

use super::dns_hook::DnsHook;
use super::own_dns::OwnDns;
use super::publish_challenges;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_RESPONSE_BYTES: usize = 1024 * 1024;
/// Polling policy while the CA validates challenges and issues the certificate.
const POLL_POLICY: RetryPolicy =
    RetryPolicy::new().initial_delay(Duration::from_secs(1)).timeout(Duration::from_secs(300));
const ACCOUNT_UNKNOWN: &str = "urn:ietf:params:acme:error:accountDoesNotExist";
const BINDING_REQUIRED: &str = "urn:ietf:params:acme:error:externalAccountRequired";
const BINDING_HINT: &str = "the CA requires external account binding; pass --eab-key-id and --eab-key-file to \
    `atoll cluster domain enable`, or set eab_key_id and eab_key_file in [certificate]";
const MAX_BINDING_BYTES: usize = 1024;

pub struct AcmeClient {
    account: Account,
}

/// The method used to complete ACME challenges.
#[derive(Clone, Copy)]
pub enum ChallengeSolver<'a> {
    Http,
    /// TLS-ALPN-01. Challenges are distributed to all nodes through the cluster state.
    Tls(&'a ClusterGroup),
    /// DNS-01. The cluster's name servers publish the records in its domain, and the operator's hook program all others.
    Dns {
        hook: Option<&'a Path>,
        own: OwnDns<'a>,
    },
}

/// Serialized ACME account credentials.
pub struct Credentials(Vec<u8>);

impl Credentials {
    pub fn from_bytes(bytes: Vec<u8>) -> Credentials {
        Credentials(bytes)
    }

    pub fn reveal(&self) -> &[u8] {
        &self.0
    }
}

impl AcmeClient {
    pub async fn new(
        config: &AcmeConfig,
        external: Option<&AcmeExternalAccount>,
    ) -> Result<(AcmeClient, Credentials)> {
        let contact = config.email.as_ref().map(|email| format!("mailto:{email}"));
        let contact: Vec<&str> = contact.as_deref().into_iter().collect();
        let new =
            NewAccount { contact: &contact, terms_of_service_agreed: true, only_return_existing: false };
        let key = external.map(external_account_key).transpose()?;
        let creating = builder(config)?.create(&new, config.directory.clone(), key.as_ref());
        let (account, credentials) = match creating.await {
            Err(Error::Api(problem)) if problem.r#type.as_deref() == Some(BINDING_REQUIRED) => {
                bail!("{BINDING_HINT}")
            }
            created => created.context("create the ACME account")?,
        };
        let credentials = serde_json::to_vec(&credentials).context("write the account's credentials")?;
        Ok((AcmeClient { account }, Credentials(credentials)))
    }

    pub async fn from_credentials(config: &AcmeConfig, credentials: Credentials) -> Result<AcmeClient> {
        let credentials: AccountCredentials =
            serde_json::from_slice(&credentials.0).context("read the account's credentials")?;
        let account = builder(config)?.from_credentials(credentials).await.context("connect to the CA")?;
        Ok(AcmeClient { account })
    }

    pub fn thumbprint(&self) -> &str {
        self.account.key_thumbprint()
    }

    /// Completes all pending challenges and submits the CSR in `request`. Returns the PEM certificate chain.
    /// `replaces` is the renewal ID of the current certificate.
    pub async fn order_certificate(
        &self,
        names: &[String],
        replaces: Option<&str>,
        request: &[u8],
        solver: ChallengeSolver<'_>,
    ) -> Result<String> {
        let mut order = self.new_order(names, replaces).await.context("order a certificate")?;
        match solver {
            ChallengeSolver::Http => validate(&mut order, ChallengeType::Http01).await?,
            ChallengeSolver::Tls(cluster) => {
                let mut digests = BTreeMap::new();
                for (name, key_authorization) in
                    key_authorizations(&mut order, names, ChallengeType::TlsAlpn01).await?
                {
                    digests
                        .insert(name, key_authorization.digest().as_ref().try_into().context("no SHA-256")?);
                }
                publish_challenges(cluster, digests).await?;
                validate(&mut order, ChallengeType::TlsAlpn01).await?;
            }
            ChallengeSolver::Dns { hook, own } => solve_dns_challenges(&mut order, names, hook, own).await?,
        }
        order.finalize_csr(request).await.context("finalize the order")?;
        order.poll_certificate(&POLL_POLICY).await.context("fetch the certificate")
    }

    /// Let's Encrypt exempts an order from its rate limits if it names the certificate that it replaces (RFC 9773).
    async fn new_order(&self, names: &[String], replaces: Option<&str>) -> Result<Order, Error> {
        let ordered: Vec<_> = names.iter().map(|name| Identifier::Dns(name.clone())).collect();
        if let Some((key_id, serial)) = replaces.and_then(|id| id.split_once('.')) {
            let replaced =
                CertificateIdentifier { authority_key_identifier: key_id.into(), serial: serial.into() };
            match self.account.new_order(&NewOrder::new(&ordered).replaces(replaced)).await {
                Ok(order) => return Ok(order),
                Err(Error::Unsupported(_)) => {}
                // For example, another account has ordered the certificate, or an earlier order has replaced it.
                Err(error) => info!(%error, "the CA has refused a replacement; ordering a new certificate"),
            }
        }
        self.account.new_order(&NewOrder::new(&ordered)).await
    }
}

pub fn is_unknown_account(error: &anyhow::Error) -> bool {
    let problem = |error: &Error| matches!(error, Error::Api(problem) if problem.r#type.as_deref() == Some(ACCOUNT_UNKNOWN));
    error.chain().any(|cause| cause.downcast_ref::<Error>().is_some_and(problem))
}

/// Completes DNS-01 challenges. Resolvers cache responses, so all records are added before validation starts.
async fn solve_dns_challenges(
    order: &mut Order,
    names: &[String],
    hook: Option<&Path>,
    own: OwnDns<'_>,
) -> Result<()> {
    let (mut internal, mut external) = (Vec::new(), Vec::new());
    for (name, key_authorization) in key_authorizations(order, names, ChallengeType::Dns01).await? {
        let challenge = DnsChallenge::new(&name, key_authorization.dns_value());
        match own.is_authoritative(&challenge) {
            true => internal.push(challenge),
            false => external.push((name, challenge.value)),
        }
    }
    let mut hook = hook.map(DnsHook::new);
    let solving = async {
        for (name, value) in &external {
            let hook = hook.as_mut().with_context(|| format!("{name} is not in the cluster's domain"))?;
            hook.add(name, value).await?;
        }
        if !internal.is_empty() {
            own.publish(&internal).await?;
        }
        validate(order, ChallengeType::Dns01).await
    };
    let result = solving.await;
    // Clean up the records even if validation failed, then report that failure.
    if let Some(hook) = hook {
        hook.remove_all().await;
    }
    if !internal.is_empty() {
        own.clear().await;
    }
    result
}

/// Returns the key authorization of each name that is still pending.
async fn key_authorizations(
    order: &mut Order,
    names: &[String],
    kind: ChallengeType,
) -> Result<Vec<(String, KeyAuthorization)>> {
    let (mut pending, mut authorizations) = (Vec::new(), order.authorizations());
    while let Some(authorization) = authorizations.next().await {
        let mut authorization = authorization.context("fetch the ACME challenges")?;
        if authorization.status == AuthorizationStatus::Pending {
            let challenge = authorization.challenge(kind.clone());
            let challenge =
                challenge.ok_or_else(|| anyhow!("the CA does not offer the challenge {kind:?}"))?;
            let name = challenge.identifier().to_string();
            ensure!(is_ordered(&name, names), "the CA sent a challenge for {name:?}, which was not ordered");
            pending.push((name, challenge.key_authorization()));
        }
    }
    Ok(pending)
}

/// Asks the CA to validate the pending challenges, and waits for the result.
async fn validate(order: &mut Order, kind: ChallengeType) -> Result<()> {
    let mut authorizations = order.authorizations();
    while let Some(authorization) = authorizations.next().await {
        let mut authorization = authorization.context("fetch the ACME challenges")?;
        if authorization.status == AuthorizationStatus::Pending {
            let challenge = authorization.challenge(kind.clone());
            let mut challenge =
                challenge.ok_or_else(|| anyhow!("the CA does not offer the challenge {kind:?}"))?;
            challenge.set_ready().await.context("request challenge validation")?;
        }
    }
    match order.poll_ready(&POLL_POLICY).await.context("wait for the CA to validate the challenges")? {
        OrderStatus::Invalid => bail!("ACME validation failed: {}", validation_errors(order).await),
        _ => Ok(()),
    }
}

/// Returns whether `name` is part of the order. The name is passed to the DNS hook, so the CA must not be
/// able to choose it. The CA may omit the `*.` prefix.
fn is_ordered(name: &str, names: &[String]) -> bool {
    let domain = |name: &str| name.strip_prefix("*.").unwrap_or(name).to_owned();
    names.iter().any(|ordered| domain(ordered) == domain(name))
}

/// Returns the validation errors reported by the CA.
async fn validation_errors(order: &mut Order) -> String {
    let mut reasons = Vec::new();
    let mut authorizations = order.authorizations();
    while let Some(authorization) = authorizations.next().await {
        let Ok(mut authorization) = authorization else { continue };
        let name = authorization.identifier().to_string();
        let Ok(state) = authorization.refresh().await else { continue };
        let errors = state.challenges.iter().filter_map(|challenge| challenge.error.as_ref());
        reasons.extend(errors.map(|error| format!("{name}: {error}")));
    }
    if reasons.is_empty() { "no reason given".to_owned() } else { reasons.join("; ") }
}

fn external_account_key(account: &AcmeExternalAccount) -> Result<ExternalAccountKey> {
    let (id, key) = (account.key_id.as_str(), account.key.trim().trim_end_matches('='));
    ensure!(
        [id, key].iter().all(|text| (1..=MAX_BINDING_BYTES).contains(&text.len())),
        "the EAB key and its ID must each have 1 to {MAX_BINDING_BYTES} bytes"
    );
    // The decoder's error would quote a part of the key.
    let key = URL_SAFE_NO_PAD
        .decode(key)
        .map_err(|_| anyhow!("the EAB key must be in base64url, as the CA shows it"))?;
    Ok(ExternalAccountKey::new(id.to_owned(), &key))
}

fn builder(config: &AcmeConfig) -> Result<AccountBuilder> {
    Ok(Account::builder_with_http(Box::new(Http(http_client(config)?))))
}

pub(super) fn http_client(config: &AcmeConfig) -> Result<reqwest::Client> {
    let mut http =
        reqwest::Client::builder().timeout(REQUEST_TIMEOUT).redirect(Policy::none()).https_only(true);
    if let Some(path) = &config.ca_file {
        let pem = std::fs::read(path).with_context(|| format!("read {}", path.display()))?;
        let ca = reqwest::Certificate::from_pem(&pem).with_context(|| format!("read {}", path.display()))?;
        http = http.tls_certs_only([ca]);
    }
    if let Some(pem) = &config.ca_pem {
        let bundle = reqwest::Certificate::from_pem_bundle(pem.as_bytes());
        http = http.tls_certs_only(bundle.context("read the ACME server's CA")?);
    }
    http.build().context("set up TLS")
}

pub(super) async fn read_body(response: &mut reqwest::Response) -> Result<Bytes> {
    let mut buffer = BytesMut::new();
    while let Some(chunk) = response.chunk().await? {
        ensure!(buffer.len() + chunk.len() <= MAX_RESPONSE_BYTES, "the authority's response is too long");
        buffer.extend_from_slice(&chunk);
    }
    Ok(buffer.freeze())
}

struct Http(reqwest::Client);

impl HttpClient for Http {
    fn request(
        &self,
        request: http::Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, Error>> + Send>> {
        let http = self.0.clone();
        Box::pin(async move {
            let (parts, body) = request.into_parts();
            let body = body.collect().await.map_or_else(|never| match never {}, |body| body.to_bytes());
            let request = http.request(parts.method, parts.uri.to_string()).headers(parts.headers).body(body);
            let other = |error: reqwest::Error| Error::Other(Box::new(error));
            let mut response = request.send().await.map_err(other)?;
            let body = read_body(&mut response).await.map_err(|error| Error::Other(error.into()))?;
            let mut buffered = http::Response::new(Full::new(body));
            *buffered.status_mut() = response.status();
            *buffered.headers_mut() = response.headers().clone();
            Ok(BytesResponse::from(buffered))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ordered_names_are_accepted() {
        let names = ["*.a.example", "b.example"].map(str::to_owned);

        for name in ["*.a.example", "a.example", "b.example"] {
            assert!(is_ordered(name, &names), "{name}");
        }
        for name in ["x.a.example", "*.*.a.example", "example", "--help", "", "b.example\n"] {
            assert!(!is_ordered(name, &names), "{name:?}");
        }
    }

    #[test]
    fn an_eab_key_is_base64url_with_optional_padding() {
        let is_valid = |key: &str| {
            external_account_key(&AcmeExternalAccount { key_id: "id".into(), key: key.into() }).is_ok()
        };

        assert_eq!(["-_8", "-_8=\n", "\n", "not base64"].map(is_valid), [true, true, false, false]);
    }
}
