//! Exports the metrics of this node's sandboxes to their organizations' OpenTelemetry collectors, using
//! OTLP/HTTP with JSON. A failed export is not retried, because the next one has newer values.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use atoll_api::access::{Caller, SandboxFacts};
use atoll_api::ids::{NodeId, OrganizationId};
use atoll_api::sandbox::Phase;
use atoll_certs::seal::ClusterSecret;
use atoll_cluster::leader::webhooks::destination_policy::DestinationPolicy;
use atoll_common::clock::now_ms;
use atoll_common::secrets::Secrets;
use atoll_consensus::state::cluster::Collector;
use atoll_ops::{Metrics, Password};
use atoll_outbound::GuardedClient;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, stream};
use http::{HeaderMap, HeaderName, HeaderValue};
use reqwest::Url;
use serde_json::{Value, json};
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::info;

use super::daemons::Daemons;
use crate::plane::ControlPlane;
use crate::records::Records;

const EXPORT_INTERVAL: Duration = Duration::from_secs(30);
/// Time limit for one organization's export.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(20);
/// After this time, the metrics collected so far are sent.
const COLLECTION_TIMEOUT: Duration = Duration::from_secs(12);
const MAX_CONCURRENT_ORGANIZATIONS: usize = 32;
const MAX_CONCURRENT_SANDBOXES: usize = 16;
const MAX_HEADER_BYTES: usize = 4096;
const RESERVED_HEADERS: [&str; 5] =
    ["host", "connection", "content-length", "content-type", "transfer-encoding"];
const PATH: &str = "/v1/metrics";

type Headers = BTreeMap<String, Password>;

pub struct Telemetry {
    me: NodeId,
    records: Arc<Records>,
    daemons: Daemons,
    secrets: Arc<Secrets>,
    policy: Arc<DestinationPolicy>,
    http: GuardedClient,
}

/// A sandbox running on this node.
struct Sandbox {
    facts: SandboxFacts,
    name: String,
    snapshot: String,
}

impl Telemetry {
    pub fn new(plane: &ControlPlane) -> Result<Telemetry> {
        let (records, daemons, secrets) =
            (plane.records.clone(), plane.daemons.clone(), plane.secrets.clone());
        let policy = plane.webhook_policy.clone();
        let http = GuardedClient::new(policy.clone(), |http| http).context("set up TLS")?;
        Ok(Telemetry { me: plane.me, records, daemons, secrets, policy, http })
    }

    pub fn run(self, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut rounds = interval(EXPORT_INTERVAL);
            rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
            let this = &self;
            let send = |(organization_id, (collector, sandboxes))| async move {
                let sent = timeout(EXPORT_TIMEOUT, this.send(organization_id, collector, sandboxes)).await;
                if let Err(error) = sent.context("the export timed out").flatten() {
                    info!(%organization_id, error = format!("{error:#}"), "cannot export metrics to a collector");
                }
            };
            let sending = async {
                loop {
                    rounds.tick().await;
                    stream::iter(self.targets())
                        .for_each_concurrent(MAX_CONCURRENT_ORGANIZATIONS, send)
                        .await;
                }
            };
            let _: Option<()> = cancel.run_until_cancelled(sending).await;
        })
    }

    fn targets(&self) -> BTreeMap<OrganizationId, (Collector, Vec<Sandbox>)> {
        let mut targets = BTreeMap::new();
        self.records.cluster.read(|cluster| {
            self.records.group.read(|region| {
                for (sandbox_id, record) in region.active_assignments(self.me) {
                    if let Some(organization) = cluster.organizations.get(&record.organization_id)
                        && let Some(collector) = &organization.settings.collector
                        && let Some(facts) =
                            region.facts(sandbox_id).filter(|facts| facts.phase == Phase::Running)
                    {
                        let (_, sandboxes) = targets
                            .entry(record.organization_id)
                            .or_insert_with(|| (collector.clone(), Vec::new()));
                        sandboxes.push(Sandbox {
                            facts,
                            name: record.name.clone(),
                            snapshot: record.spec.snapshot.clone(),
                        });
                    }
                }
            });
        });
        targets
    }

    async fn send(
        &self,
        organization_id: OrganizationId,
        collector: Collector,
        sandboxes: Vec<Sandbox>,
    ) -> Result<()> {
        let mut url = self.policy.validate_url(&collector.endpoint).map_err(|reason| anyhow!(reason))?;
        let path = format!("{}{PATH}", url.path().trim_end_matches('/').trim_end_matches(PATH));
        url.set_path(&path);
        let headers = unseal_headers(&self.secrets.current(), organization_id, &collector);
        let http = self.http.client_for(&url).await.map_err(|reason| anyhow!(reason))?;
        let request = http.post(url).headers(headers.context("its headers cannot be read: set it again")?);
        let measured = stream::iter(sandboxes)
            .map(|sandbox| self.measure(sandbox))
            .buffer_unordered(MAX_CONCURRENT_SANDBOXES);
        let resources: Vec<Value> =
            measured.take_until(sleep(COLLECTION_TIMEOUT)).filter_map(std::future::ready).collect().await;
        let response = request.json(&json!({ "resourceMetrics": resources })).send().await;
        response.and_then(reqwest::Response::error_for_status).map_err(reqwest::Error::without_url)?;
        Ok(())
    }

    /// Collects one sandbox's metrics. Returns `None` if the sandbox does not respond.
    async fn measure(&self, Sandbox { facts, name, snapshot }: Sandbox) -> Option<Value> {
        let caller =
            Caller { organization_id: facts.organization_id, permissions: None, ..Caller::anonymous() };
        let Metrics(report) = self.daemons.current_metrics(&caller, &facts).await.ok()?;
        let report: Value = serde_json::from_str(&report?).ok()?;
        let at = format!("{}000000", now_ms());
        let gauge = |(name, field): &(&str, &str)| {
            let point = json!({ "timeUnixNano": at, "asDouble": report[field].as_f64()? });
            Some(json!({ "name": name, "gauge": { "dataPoints": [point] } }))
        };
        let attributes = [
            ("service.name", name),
            ("service.instance.id", facts.sandbox_id.to_string()),
            ("daytona_organization_id", facts.organization_id.to_string()),
            ("daytona_region_id", self.records.region.to_string()),
            ("daytona_snapshot", snapshot),
        ];
        let attributes =
            attributes.map(|(key, value)| json!({ "key": key, "value": { "stringValue": value } }));
        let metrics: Vec<Value> = Metrics::NAMES.iter().filter_map(gauge).collect();
        Some(json!({
            "resource": { "attributes": attributes },
            "scopeMetrics": [{ "scope": { "name": "atoll" }, "metrics": metrics }],
        }))
    }
}

pub fn purpose(organization_id: OrganizationId) -> String {
    format!("collector of {organization_id}")
}

/// Validates and seals a collector configuration for storage. The error is a message for the user.
pub fn collector(
    secret: &ClusterSecret,
    organization_id: OrganizationId,
    endpoint: &Url,
    headers: &Headers,
) -> Result<Collector, String> {
    let text = json!(headers).to_string();
    if text.len() > MAX_HEADER_BYTES {
        return Err(format!("headers must have at most {MAX_HEADER_BYTES} bytes together"));
    }
    parse_headers(headers)?;
    let (key, purpose) = (ClusterSecret::generate(), purpose(organization_id));
    Ok(Collector {
        endpoint: endpoint.to_string(),
        sealed_key: secret.seal(&purpose, key.reveal()),
        sealed_headers: key.seal(&purpose, text.as_bytes()),
    })
}

fn unseal_headers(
    secret: &ClusterSecret,
    organization_id: OrganizationId,
    collector: &Collector,
) -> Option<HeaderMap> {
    let purpose = purpose(organization_id);
    let key =
        ClusterSecret::from_bytes(secret.unseal(&purpose, &collector.sealed_key).ok()?.try_into().ok()?);
    parse_headers(&serde_json::from_slice(&key.unseal(&purpose, &collector.sealed_headers).ok()?).ok()?).ok()
}

fn parse_headers(headers: &Headers) -> Result<HeaderMap, String> {
    let parse = |(text, Password(value)): (&String, &Password)| {
        let name = text.parse::<HeaderName>().ok().filter(|name| !RESERVED_HEADERS.contains(&name.as_str()));
        let header = name.zip(HeaderValue::from_bytes(value.as_bytes()).ok());
        header.ok_or_else(|| format!("headers: {text:?} cannot be set, or not to this value"))
    };
    headers.iter().map(parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_values_may_be_non_ascii_but_have_no_line_breaks() {
        let parse = |value: &str| parse_headers(&[("x-team".to_owned(), Password(value.to_owned()))].into());

        assert_eq!(parse("équipe").unwrap()["x-team"].as_bytes(), "équipe".as_bytes());
        assert!(parse("a\r\nx-other: b").is_err());
    }
}
