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
use atoll_cluster::leader::webhooks::reach::Reach;
use atoll_common::clock::now_ms;
use atoll_consensus::state::cluster::Collector;
use atoll_ops::{Metrics, Password};
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, stream};
use http::{HeaderMap, HeaderName, HeaderValue};
use reqwest::Url;
use serde_json::{Value, json};
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::info;

use crate::plane::ControlPlane;

const SENT_EVERY: Duration = Duration::from_secs(30);
/// Time limit for one organization's export.
const SENT_WITHIN: Duration = Duration::from_secs(20);
/// After this time, the metrics collected so far are sent.
const MEASURED_WITHIN: Duration = Duration::from_secs(12);
const ORGANIZATIONS_AT_ONCE: usize = 32;
const SANDBOXES_AT_ONCE: usize = 16;
const HEADERS_BYTES_MAX: usize = 4096;
const OUR_HEADERS: [&str; 5] = ["host", "connection", "content-length", "content-type", "transfer-encoding"];
const PATH: &str = "/v1/metrics";

type Headers = BTreeMap<String, Password>;

pub struct Telemetry {
    me: NodeId,
    plane: Arc<ControlPlane>,
    reach: Arc<Reach>,
    http: reqwest::Client,
}

/// A sandbox running on this node.
struct Sandbox {
    facts: SandboxFacts,
    name: String,
    snapshot: String,
}

impl Telemetry {
    pub fn new(me: NodeId, plane: Arc<ControlPlane>, reach: Arc<Reach>) -> Result<Telemetry> {
        let http = reach.client().build().context("set up TLS")?;
        Ok(Telemetry { me, plane, reach, http })
    }

    pub fn run(self, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut rounds = interval(SENT_EVERY);
            rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
            let this = &self;
            let send = |(organization_id, (collector, sandboxes))| async move {
                let sent = timeout(SENT_WITHIN, this.send(organization_id, collector, sandboxes)).await;
                if let Err(error) = sent.context("the export timed out").flatten() {
                    info!(%organization_id, error = format!("{error:#}"), "cannot export metrics to a collector");
                }
            };
            let sending = async {
                loop {
                    rounds.tick().await;
                    stream::iter(self.watched()).for_each_concurrent(ORGANIZATIONS_AT_ONCE, send).await;
                }
            };
            let _: Option<()> = cancel.run_until_cancelled(sending).await;
        })
    }

    fn watched(&self) -> BTreeMap<OrganizationId, (Collector, Vec<Sandbox>)> {
        let mut watched = BTreeMap::new();
        self.plane.cluster.read(|cluster| {
            self.plane.region_handler.group.read(|region| {
                for (sandbox_id, record) in region.assignments(self.me) {
                    if let Some(organization) = cluster.organizations.get(&record.organization_id)
                        && let Some(collector) = &organization.settings.collector
                        && let Some(facts) =
                            region.facts(sandbox_id).filter(|facts| facts.phase == Phase::Running)
                    {
                        let (_, sandboxes) = watched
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
        watched
    }

    async fn send(
        &self,
        organization_id: OrganizationId,
        collector: Collector,
        sandboxes: Vec<Sandbox>,
    ) -> Result<()> {
        let mut url = self.reach.url(&collector.endpoint).map_err(|why| anyhow!(why))?;
        let path = format!("{}{PATH}", url.path().trim_end_matches('/').trim_end_matches(PATH));
        url.set_path(&path);
        let headers = opened(&self.plane.region_handler.secrets.now(), organization_id, &collector);
        let request =
            self.http.post(url).headers(headers.context("its headers cannot be read: set it again")?);
        let measured =
            stream::iter(sandboxes).map(|sandbox| self.measure(sandbox)).buffer_unordered(SANDBOXES_AT_ONCE);
        let resources: Vec<Value> =
            measured.take_until(sleep(MEASURED_WITHIN)).filter_map(std::future::ready).collect().await;
        let answer = request.json(&json!({ "resourceMetrics": resources })).send().await;
        answer.and_then(reqwest::Response::error_for_status).map_err(reqwest::Error::without_url)?;
        Ok(())
    }

    /// Collects one sandbox's metrics. Returns `None` if the sandbox does not respond.
    async fn measure(&self, Sandbox { facts, name, snapshot }: Sandbox) -> Option<Value> {
        let caller = Caller { organization_id: facts.organization_id, permissions: None, ..Caller::nobody() };
        let Metrics(said) = self.plane.region_handler.metrics_of(&caller, &facts).await.ok()?;
        let said: Value = serde_json::from_str(&said?).ok()?;
        let at = format!("{}000000", now_ms());
        let gauge = |(name, field): &(&str, &str)| {
            let point = json!({ "timeUnixNano": at, "asDouble": said[field].as_f64()? });
            Some(json!({ "name": name, "gauge": { "dataPoints": [point] } }))
        };
        let attributes = [
            ("service.name", name),
            ("service.instance.id", facts.sandbox_id.to_string()),
            ("daytona_organization_id", facts.organization_id.to_string()),
            ("daytona_region_id", self.plane.home.to_string()),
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
    if text.len() > HEADERS_BYTES_MAX {
        return Err(format!("headers must have at most {HEADERS_BYTES_MAX} bytes together"));
    }
    parsed(headers)?;
    let (key, purpose) = (ClusterSecret::generate(), purpose(organization_id));
    Ok(Collector {
        endpoint: endpoint.to_string(),
        sealed_key: secret.seal(&purpose, key.reveal()),
        sealed_headers: key.seal(&purpose, text.as_bytes()),
    })
}

fn opened(
    secret: &ClusterSecret,
    organization_id: OrganizationId,
    collector: &Collector,
) -> Option<HeaderMap> {
    let purpose = purpose(organization_id);
    let key =
        ClusterSecret::from_bytes(secret.unseal(&purpose, &collector.sealed_key).ok()?.try_into().ok()?);
    parsed(&serde_json::from_slice(&key.unseal(&purpose, &collector.sealed_headers).ok()?).ok()?).ok()
}

fn parsed(headers: &Headers) -> Result<HeaderMap, String> {
    let parse = |(text, Password(value)): (&String, &Password)| {
        let name = text.parse::<HeaderName>().ok().filter(|name| !OUR_HEADERS.contains(&name.as_str()));
        let header = name.zip(value.parse::<HeaderValue>().ok());
        header.ok_or_else(|| format!("headers: {text:?} cannot be set, or not to this value"))
    };
    headers.iter().map(parse).collect()
}
