//! The agent's requests to the Kubernetes API, with its pod's service account.

mod objects;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use reqwest::header::{CONTENT_TYPE, USER_AGENT};
use reqwest::{RequestBuilder, Response, StatusCode};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use self::objects::{API_KEY, CA_PEM, DaemonSet, DataObject, List, Node, Scale};
use super::host_and_port;
use super::observed::{Credentials, Pods, SharedState};
use crate::args::HelmAgentArgs;
use crate::client::http::{self, Roots, Timeout};
use crate::input::read_text;

const SERVICE_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// A client for one step, because the kubelet rotates the token and the CA.
pub struct Kubernetes {
    http: reqwest::Client,
    origin: String,
    token: String,
    namespace: String,
    release: String,
}

impl Kubernetes {
    pub fn new(args: &HelmAgentArgs) -> Result<Kubernetes> {
        let variable = |name: &str| {
            std::env::var(name)
                .with_context(|| format!("read {name}; the agent runs only in the chart's pod"))
        };
        let host = variable("KUBERNETES_SERVICE_HOST")?;
        let port =
            variable("KUBERNETES_SERVICE_PORT")?.parse::<u16>().context("parse the API server's port")?;
        let account = Path::new(SERVICE_ACCOUNT);
        let ca_pem = http::read_ca(&account.join("ca.crt"))?;
        Ok(Kubernetes {
            http: http::build(Timeout::Request, Roots::Only(&ca_pem))?,
            origin: format!("https://{}", host_and_port(&host, port)),
            token: read_text(&account.join("token"))?.trim().to_owned(),
            namespace: args.namespace.clone(),
            release: args.release.clone(),
        })
    }

    pub async fn state(&self) -> Result<SharedState> {
        let DataObject { metadata, data } = self.get(&self.state_path()).await?;
        Ok(SharedState { resource_version: metadata.resource_version, data })
    }

    pub async fn set_state(&self, key: &str, value: &str) -> Result<()> {
        self.patch(&self.state_path(), json!({ "data": { key: value } })).await
    }

    /// Sets or deletes a key. Fails if the state has changed since it was `observed`.
    pub async fn swap_state(&self, observed: &SharedState, key: &str, value: Option<&str>) -> Result<()> {
        let metadata = json!({ "resourceVersion": observed.resource_version });
        self.patch(&self.state_path(), json!({ "metadata": metadata, "data": { key: value } })).await
    }

    pub async fn secret(&self) -> Result<Credentials> {
        self.get::<DataObject>(&self.secret_path()).await?.credentials()
    }

    /// Stores the credentials that are present, and keeps the others.
    pub async fn update_secret(&self, Credentials { api_key, ca_pem }: Credentials) -> Result<()> {
        let entries = [(API_KEY, api_key), (CA_PEM, ca_pem)].into_iter();
        let data: BTreeMap<&str, String> =
            entries.filter_map(|(key, value)| Some((key, STANDARD.encode(value?)))).collect();
        self.patch(&self.secret_path(), json!({ "data": data })).await
    }

    pub async fn pods(&self) -> Result<Pods> {
        let query = format!("resourceVersion=0&labelSelector=app.kubernetes.io/instance={}", self.release);
        let path = format!("/api/v1/namespaces/{}/pods?{query}", self.namespace);
        Ok(objects::scheduled_pods(self.get(&path).await?))
    }

    pub async fn expected_nodes(&self) -> Result<usize> {
        let path = format!("/apis/apps/v1/namespaces/{}/daemonsets/{}", self.namespace, self.release);
        Ok(self.get::<DaemonSet>(&path).await?.status.desired_number_scheduled)
    }

    pub async fn is_draining(&self, machine: &str) -> Result<bool> {
        Ok(self.node(machine).await?.is_draining())
    }

    /// Returns whether the API server confirms that the machine's Node does not exist.
    pub async fn is_deleted(&self, machine: &str) -> bool {
        self.node(machine).await.is_err_and(|error| status(&error) == Some(StatusCode::NOT_FOUND))
    }

    pub async fn draining_machines(&self) -> Result<BTreeSet<String>> {
        let nodes: List<Node> = self.get("/api/v1/nodes?resourceVersion=0").await?;
        Ok(nodes.items.into_iter().filter(Node::is_draining).map(|node| node.metadata.name).collect())
    }

    pub async fn agent_replicas(&self) -> Result<usize> {
        Ok(self.get::<Scale>(&self.scale_path()).await?.spec.replicas)
    }

    pub async fn scale_agents(&self, replicas: usize) -> Result<()> {
        self.patch(&self.scale_path(), json!({ "spec": { "replicas": replicas } })).await
    }

    async fn node(&self, machine: &str) -> Result<Node> {
        self.get(&format!("/api/v1/nodes/{machine}")).await
    }

    fn state_path(&self) -> String {
        format!("/api/v1/namespaces/{}/configmaps/{}-state", self.namespace, self.release)
    }

    fn secret_path(&self) -> String {
        format!("/api/v1/namespaces/{}/secrets/{}-admin", self.namespace, self.release)
    }

    fn scale_path(&self) -> String {
        format!("/apis/apps/v1/namespaces/{}/deployments/{}-agent/scale", self.namespace, self.release)
    }

    async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        let response = self.send(self.http.get(format!("{}{path}", self.origin))).await?;
        response.json::<T>().await.with_context(|| format!("read {path}"))
    }

    async fn patch(&self, path: &str, patch: Value) -> Result<()> {
        let request = self.http.patch(format!("{}{path}", self.origin)).body(patch.to_string());
        self.send(request.header(CONTENT_TYPE, "application/merge-patch+json")).await.map(drop)
    }

    async fn send(&self, request: RequestBuilder) -> Result<Response> {
        // Kubernetes records the user agent as the manager of the patched fields.
        let request = request.bearer_auth(&self.token).header(USER_AGENT, "atoll-agent");
        let response = request.timeout(REQUEST_TIMEOUT).send().await?;
        let Some(error) = response.error_for_status_ref().err() else { return Ok(response) };
        let body = response.text().await.unwrap_or_default();
        Err(anyhow::Error::new(error).context(format!("Kubernetes responded with {}", body.trim())))
    }
}

/// Returns whether the request failed as it would after the release or the machine was deleted.
pub fn is_denial(error: &anyhow::Error) -> bool {
    matches!(status(error), Some(StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN | StatusCode::NOT_FOUND))
}

fn status(error: &anyhow::Error) -> Option<StatusCode> {
    error.downcast_ref::<reqwest::Error>()?.status()
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Read, Write};
    use std::net::TcpListener;
    use std::thread::{self, JoinHandle};

    use super::*;

    /// Serves one request with `status`. The thread returns the request's head and body.
    fn serve(status: u16) -> (Kubernetes, JoinHandle<String>) {
        atoll_certs::crypto_provider::install();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let kubernetes = Kubernetes {
            http: http::build(Timeout::Request, Roots::Unverified).unwrap(),
            origin: format!("http://{}", listener.local_addr().unwrap()),
            token: "token".into(),
            namespace: "default".into(),
            release: "test".into(),
        };
        let server = thread::spawn(move || {
            let mut reader = BufReader::new(listener.accept().unwrap().0);
            let head: Vec<String> =
                (&mut reader).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
            let length = head.iter().find_map(|line| line.strip_prefix("content-length: "));
            let mut body = vec![0; length.map_or(0, |length| length.parse().unwrap())];
            reader.read_exact(&mut body).unwrap();
            write!(reader.get_mut(), "HTTP/1.1 {status} Status\r\ncontent-length: 0\r\n\r\n").unwrap();
            format!("{}\n{}", head.join("\n"), String::from_utf8(body).unwrap())
        });
        (kubernetes, server)
    }

    #[tokio::test]
    async fn a_swap_names_the_observed_version_and_fails_on_a_conflict() {
        let (kubernetes, server) = serve(409);
        let observed = SharedState { resource_version: "7".into(), ..SharedState::default() };

        let error = kubernetes.swap_state(&observed, "machine.m1", None).await.unwrap_err();

        assert_eq!(status(&error), Some(StatusCode::CONFLICT));
        assert!(!is_denial(&error));
        let request = server.join().unwrap();
        for part in [
            "PATCH /api/v1/namespaces/default/configmaps/test-state ",
            "authorization: Bearer token",
            "content-type: application/merge-patch+json",
            r#""metadata":{"resourceVersion":"7"}"#,
            r#""data":{"machine.m1":null}"#,
        ] {
            assert!(request.contains(part), "{part}: {request}");
        }
    }

    #[tokio::test]
    async fn only_not_found_proves_that_a_machine_is_deleted() {
        for code in [200, 403, 404, 503] {
            let (kubernetes, server) = serve(code);
            assert_eq!(kubernetes.is_deleted("m1").await, code == 404, "{code}");
            server.join().unwrap();
        }
    }
}
