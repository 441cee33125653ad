//! Compares requests through the secret injection proxy with direct requests. The proxy runs in-process, as
//! it does in a node. The kernel's redirection of sandbox connections is not measured.

use std::convert::Infallible;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result};
use atoll_api::egress::{EgressEvent, Ruleset};
use atoll_api::ids::{RegionOrdinal, SandboxId};
use atoll_certs::ca::ClusterCa;
use atoll_certs::sandbox_authority::SandboxAuthority;
use atoll_certs::seal::ClusterSecret;
use atoll_egress::{Destination, Guest, Proxy, Secret};
use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use rustls::{RootCertStore, ServerConfig};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;
use tokio_util::task::AbortOnDropHandle;

use crate::Effort;
use crate::harness::cluster::send_ok;
use crate::harness::measure::{Samples, timed};
use crate::harness::report::Report;

const HOST: &str = "api.example.org";
const PLACEHOLDER: &str = "dtn_secret_0123456789abcdef";
const VALUE: &str = "sk-live-0123456789abcdef";
/// Addresses of the upstream host and the proxy, which use the same port.
const ADDRESSES: [Ipv4Addr; 2] = [Ipv4Addr::new(127, 0, 0, 1), Ipv4Addr::new(127, 0, 0, 2)];
const RESPONSE: &[u8] = &[b'a'; 1024];

const REQUESTS: usize = 3_000;
const CONNECTIONS: usize = 300;
const WARM_UPS: usize = 20;

struct Sandbox {
    authority: Arc<SandboxAuthority>,
    secret: Secret,
    rules: watch::Sender<Arc<Ruleset>>,
}

impl Guest for Sandbox {
    fn authority(&self) -> Arc<SandboxAuthority> {
        self.authority.clone()
    }

    fn secrets(&self) -> Vec<Secret> {
        vec![self.secret.clone()]
    }

    fn rules(&self) -> watch::Receiver<Arc<Ruleset>> {
        self.rules.subscribe()
    }

    fn record(&self, _event: EgressEvent) {}
}

/// The address and credentials that a client uses to reach the upstream host.
struct Route {
    /// The CA that the client trusts.
    authority: reqwest::Certificate,
    address: SocketAddr,
    key: &'static str,
}

impl Route {
    fn client(&self) -> Result<reqwest::Client> {
        let client = reqwest::Client::builder().no_proxy().http1_only().tcp_nodelay(true);
        let client = client.timeout(Duration::from_secs(60)).resolve(HOST, self.address);
        client.tls_certs_only([self.authority.clone()]).build().context("build an HTTP client")
    }

    async fn send(&self, client: &reqwest::Client) -> Result<()> {
        let url = format!("https://{HOST}:{}/", self.address.port());
        send_ok(client.get(url).bearer_auth(self.key)).await.map(drop)
    }
}

pub async fn measure(effort: Effort, report: &mut Report) -> Result<()> {
    let ca = ClusterCa::generate(Default::default(), SystemTime::now());
    let listener = TcpListener::bind((ADDRESSES[0], 0)).await.context("listen as the host")?;
    let host = listener.local_addr()?;
    let _host = serve_host(listener, &ca)?;

    let sandbox_id = SandboxId::new(RegionOrdinal::new(0).context("0 is an ordinal")?, [1; 14]);
    let authority = Arc::new(SandboxAuthority::derive(&ClusterSecret::generate(), sandbox_id));
    let secret = Secret {
        placeholder: PLACEHOLDER.into(),
        value: VALUE.into(),
        hosts: vec![format!("{HOST}:{}", host.port()).parse()?],
        everywhere: false,
        rule: None,
    };
    let proxied = SocketAddr::new(IpAddr::V4(ADDRESSES[1]), host.port());
    let listener = TcpListener::bind(proxied).await.context("listen as the proxy")?;
    let mut roots = RootCertStore::empty();
    roots.add(ca.certificate().der().clone())?;
    let _proxy = serve_proxy(
        listener,
        roots,
        host,
        Arc::new(Sandbox { authority: authority.clone(), secret, rules: Default::default() }),
    );

    let via_proxy = Route {
        authority: reqwest::Certificate::from_der(authority.certificate())?,
        address: proxied,
        key: PLACEHOLDER,
    };
    let direct = Route {
        authority: reqwest::Certificate::from_der(ca.certificate().der())?,
        address: host,
        key: VALUE,
    };
    let routes = [via_proxy, direct];

    let mut open = [const { Vec::new() }; 2];
    let clients = [routes[0].client()?, routes[1].client()?];
    let mut new = [const { Vec::new() }; 2];
    for round in 0..WARM_UPS + effort.samples(REQUESTS) {
        for ((route, client), latencies) in routes.iter().zip(&clients).zip(&mut open) {
            let (elapsed, ()) = timed(route.send(client)).await?;
            if round >= WARM_UPS {
                latencies.push(elapsed);
            }
        }
    }
    for round in 0..WARM_UPS + effort.samples(CONNECTIONS) {
        for (route, latencies) in routes.iter().zip(&mut new) {
            // Use a new client to prevent TLS session resumption.
            let client = route.client()?;
            let (elapsed, ()) = timed(route.send(&client)).await?;
            if round >= WARM_UPS {
                latencies.push(elapsed);
            }
        }
    }
    for (label, [via_proxy, direct]) in [("on an open connection", open), ("on a new connection", new)] {
        report.compare(
            &format!("request with a secret, {label}"),
            &Samples::from_latencies(via_proxy)?,
            "without the proxy",
            &Samples::from_latencies(direct)?,
        );
    }
    report.note(
        "Secrets: alternating HTTP/1.1 requests over TLS on loopback, with 1 KiB responses. The upstream, \
         proxy and client run in one process. The upstream accepts only requests with the real secret.",
    );
    Ok(())
}

fn serve_host(listener: TcpListener, ca: &ClusterCa) -> Result<AbortOnDropHandle<()>> {
    let certified = ca.sign_server(&[HOST.parse()?], SystemTime::now())?.certified()?;
    let config = ServerConfig::builder_with_provider(atoll_certs::crypto_provider::get())
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(rustls::sign::SingleCertAndKey::from(certified)));
    let acceptor = TlsAcceptor::from(Arc::new(config));
    Ok(AbortOnDropHandle::new(tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let acceptor = acceptor.clone();
            let _ = stream.set_nodelay(true);
            // The task exits when the connection closes.
            tokio::spawn(async move {
                let Ok(stream) = acceptor.accept(stream).await else { return };
                let builder = hyper::server::conn::http1::Builder::new();
                let _ = builder.serve_connection(TokioIo::new(stream), service_fn(respond)).await;
            });
        }
    })))
}

async fn respond(request: Request<Incoming>) -> Result<Response<Full<Bytes>>, Infallible> {
    let authorization = request.headers().get("authorization").and_then(|value| value.to_str().ok());
    let mut response = Response::new(Full::new(Bytes::from_static(RESPONSE)));
    if authorization.and_then(|authorization| authorization.strip_prefix("Bearer ")) != Some(VALUE) {
        *response.status_mut() = StatusCode::FORBIDDEN;
    }
    Ok(response)
}

fn serve_proxy(
    listener: TcpListener,
    roots: RootCertStore,
    host: SocketAddr,
    sandbox: Arc<Sandbox>,
) -> AbortOnDropHandle<()> {
    let proxy = Arc::new(Proxy::new(Arc::new(roots)));
    AbortOnDropHandle::new(tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let (proxy, sandbox) = (proxy.clone(), sandbox.clone());
            let host =
                Destination { address: SocketAddrV4::new(ADDRESSES[0], host.port()), names: Vec::new() };
            // The task exits when the connection closes.
            tokio::spawn(async move { proxy.serve(sandbox, host, stream).await });
        }
    }))
}
