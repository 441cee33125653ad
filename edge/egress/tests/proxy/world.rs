//! The test harness: an echo server, a sandbox with a secret for that server, and the proxy between them.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::SystemTime;

use atoll_api::egress::{EgressEvent, Ruleset};
use atoll_api::ids::{RegionOrdinal, SandboxId};
use atoll_certs::ca::ClusterCa;
use atoll_certs::sandbox_authority::SandboxAuthority;
use atoll_certs::seal::ClusterSecret;
use atoll_egress::{Destination, Guest, Proxy, Secret};
use bytes::Bytes;
use http::{HeaderMap, Request, Response};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full};
use hyper::body::{Frame, Incoming};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::Mutex;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use rustls_pki_types::CertificateDer;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio_rustls::client::TlsStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

pub const HOST: &str = "api.example.org";
pub const PLACEHOLDER: &str = "dtn_secret_0123456789abcdef";
pub const VALUE: &str = "sk-the/real \"one\"";

pub type Body = UnsyncBoxBody<Bytes, hyper::Error>;

/// A request as the upstream received it.
#[derive(Debug)]
pub struct ReceivedRequest {
    pub path: String,
    pub headers: HeaderMap,
    pub body: String,
}

pub struct World {
    pub proxy: Arc<Proxy>,
    pub guest: Arc<Sandbox>,
    pub received: mpsc::UnboundedReceiver<ReceivedRequest>,
    /// The upstream's address.
    pub address: SocketAddr,
    /// The names that the sandbox has resolved to the upstream's address.
    pub resolved: Vec<String>,
    real_ca: CertificateDer<'static>,
}

pub struct Sandbox {
    authority: Arc<SandboxAuthority>,
    pub secrets: Mutex<Vec<Secret>>,
    pub rules: watch::Sender<Arc<Ruleset>>,
    pub events: Mutex<Vec<EgressEvent>>,
}

impl Guest for Sandbox {
    fn authority(&self) -> Option<Arc<SandboxAuthority>> {
        Some(self.authority.clone())
    }

    fn secrets(&self) -> Vec<Secret> {
        self.secrets.lock().clone()
    }

    fn rules(&self) -> watch::Receiver<Arc<Ruleset>> {
        self.rules.subscribe()
    }

    fn record(&self, event: EgressEvent) {
        self.events.lock().push(event);
    }
}

impl World {
    /// Starts an upstream whose certificate covers `names`.
    pub async fn new(names: &[&str]) -> World {
        let ca = ClusterCa::generate(Default::default(), SystemTime::now());
        let names: Vec<_> = names.iter().map(|name| name.parse().unwrap()).collect();
        let certified = ca.sign_server(&names, SystemTime::now()).unwrap().certified().unwrap();
        let mut config = ServerConfig::builder_with_provider(atoll_certs::crypto_provider::get())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(rustls::sign::SingleCertAndKey::from(certified)));
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (received_tx, received) = mpsc::unbounded_channel();
        tokio::spawn(serve_host(listener, TlsAcceptor::from(Arc::new(config)), received_tx));

        let real_ca = ca.certificate().der().clone();
        let authority = SandboxAuthority::derive(
            &ClusterSecret::generate(),
            SandboxId::new(RegionOrdinal::new(0).unwrap(), [1; 14]),
        );
        let secret = Secret {
            placeholder: PLACEHOLDER.into(),
            value: VALUE.into(),
            hosts: vec![format!("{HOST}:{}", address.port()).parse().unwrap()],
            everywhere: false,
            rule: None,
        };
        World {
            proxy: Arc::new(Proxy::new(Arc::new(roots(&real_ca)))),
            guest: Arc::new(Sandbox {
                authority: Arc::new(authority),
                secrets: Mutex::new(vec![secret]),
                rules: Default::default(),
                events: Default::default(),
            }),
            received,
            address,
            resolved: vec![HOST.into()],
            real_ca,
        }
    }

    /// Opens a connection through the proxy, as a sandbox would.
    pub async fn connect_to(&self, to: SocketAddr) -> TcpStream {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let connected = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (accepted, _) = listener.accept().await.unwrap();
        let (proxy, guest) = (self.proxy.clone(), self.guest.clone());
        let SocketAddr::V4(address) = to else { panic!("{to} is not IPv4") };
        let to = Destination { address, names: self.resolved.clone() };
        tokio::spawn(async move { proxy.serve(guest, to, accepted).await });
        connected
    }

    /// Connects as a client that trusts only the sandbox's CA.
    pub async fn tls(&self, name: &str, protocols: &[&str]) -> std::io::Result<TlsStream<TcpStream>> {
        let stream = self.connect_to(self.address).await;
        handshake(stream, name, roots(self.guest.authority.certificate()), protocols).await
    }

    /// Connects as a client that trusts only the upstream's real CA.
    pub async fn tls_with_real_roots(&self, name: &str) -> std::io::Result<TlsStream<TcpStream>> {
        let stream = self.connect_to(self.address).await;
        handshake(stream, name, roots(&self.real_ca), &["http/1.1"]).await
    }

    /// Starts a second upstream, without TLS, and returns its address.
    pub async fn serve_plain_http(&self) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            let (received_tx, _received) = mpsc::unbounded_channel();
            while let Ok((stream, _)) = listener.accept().await {
                let received_tx = received_tx.clone();
                let service = service_fn(move |request| respond(request, received_tx.clone()));
                tokio::spawn(
                    hyper::server::conn::http1::Builder::new()
                        .serve_connection(TokioIo::new(stream), service),
                );
            }
        });
        address
    }

    pub fn authority_name(&self) -> String {
        format!("{HOST}:{}", self.address.port())
    }
}

pub async fn http1(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
) -> hyper::client::conn::http1::SendRequest<Body> {
    let (sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.unwrap();
    tokio::spawn(connection.with_upgrades());
    sender
}

pub async fn http2(stream: TlsStream<TcpStream>) -> hyper::client::conn::http2::SendRequest<Body> {
    let executor = TokioExecutor::new();
    let (sender, connection) =
        hyper::client::conn::http2::handshake(executor, TokioIo::new(stream)).await.unwrap();
    tokio::spawn(connection);
    sender
}

pub fn full(text: &str) -> Body {
    Full::new(Bytes::copy_from_slice(text.as_bytes()))
        .map_err(|never: Infallible| match never {})
        .boxed_unsync()
}

pub async fn text(response: Response<Incoming>) -> String {
    String::from_utf8(response.into_body().collect().await.unwrap().to_bytes().to_vec()).unwrap()
}

fn roots(ca: &CertificateDer<'static>) -> RootCertStore {
    let mut roots = RootCertStore::empty();
    roots.add(ca.clone()).unwrap();
    roots
}

async fn handshake(
    stream: TcpStream,
    name: &str,
    roots: RootCertStore,
    protocols: &[&str],
) -> std::io::Result<TlsStream<TcpStream>> {
    let mut config = ClientConfig::builder_with_provider(atoll_certs::crypto_provider::get())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    config.alpn_protocols = protocols.iter().map(|name| name.as_bytes().to_vec()).collect();
    TlsConnector::from(Arc::new(config)).connect(name.to_owned().try_into().unwrap(), stream).await
}

async fn serve_host(
    listener: TcpListener,
    acceptor: TlsAcceptor,
    received_tx: mpsc::UnboundedSender<ReceivedRequest>,
) {
    while let Ok((stream, _)) = listener.accept().await {
        let (acceptor, received_tx) = (acceptor.clone(), received_tx.clone());
        tokio::spawn(async move {
            let Ok(stream) = acceptor.accept(stream).await else { return };
            let service = service_fn(move |request| respond(request, received_tx.clone()));
            match stream.get_ref().1.alpn_protocol() {
                Some(b"h2") => {
                    let builder = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
                    drop(builder.serve_connection(TokioIo::new(stream), service).await);
                }
                _ => {
                    let served = hyper::server::conn::http1::Builder::new()
                        .serve_connection(TokioIo::new(stream), service);
                    drop(served.with_upgrades().await);
                }
            }
        });
    }
}

/// Echoes the headers and body. `/events` streams the request body back, and an upgrade echoes raw bytes.
async fn respond(
    mut request: Request<Incoming>,
    received_tx: mpsc::UnboundedSender<ReceivedRequest>,
) -> Result<Response<Body>, hyper::Error> {
    let path = request.uri().path_and_query().unwrap().to_string();
    let headers = request.headers().clone();
    if headers.contains_key("upgrade") {
        let upgraded = hyper::upgrade::on(&mut request);
        tokio::spawn(async move {
            let mut stream = TokioIo::new(upgraded.await.unwrap());
            let mut bytes = [0; 4];
            while stream.read_exact(&mut bytes).await.is_ok() {
                stream.write_all(&bytes).await.unwrap();
            }
        });
        received_tx.send(ReceivedRequest { path, headers, body: String::new() }).unwrap();
        let switching =
            Response::builder().status(101).header("connection", "upgrade").header("upgrade", "echo");
        return Ok(switching.body(full("")).unwrap());
    }
    if path == "/reject" {
        return Ok(Response::builder().status(413).body(full("")).unwrap());
    }
    if path == "/events" {
        received_tx.send(ReceivedRequest { path, headers, body: String::new() }).unwrap();
        return Ok(Response::new(request.into_body().map_frame(|frame| frame).boxed_unsync()));
    }
    let body = request.into_body().collect().await?.to_bytes();
    let body = String::from_utf8(body.to_vec()).unwrap();
    let echoed = format!("{path}\n{headers:?}\n{body}").replace(" }", "");
    let first = headers.get("authorization").cloned();
    received_tx.send(ReceivedRequest { path, headers, body }).unwrap();
    let trailers =
        HeaderMap::from_iter([(http::HeaderName::from_static("grpc-status"), "0".parse().unwrap())]);
    let body = Full::new(Bytes::from(echoed)).map_err(|never: Infallible| match never {});
    let mut response =
        Response::new(body.with_trailers(std::future::ready(Some(Ok(trailers)))).boxed_unsync());
    if let Some(first) = first {
        response.headers_mut().insert("x-repeated", first);
    }
    Ok(response)
}

/// Returns a streaming body and a sender for its chunks.
pub fn channel_body() -> (mpsc::UnboundedSender<&'static str>, Body) {
    let (sender, mut receiver) = mpsc::unbounded_channel::<&'static str>();
    let frames = futures_util::stream::poll_fn(move |cx| {
        receiver
            .poll_recv(cx)
            .map(|text| text.map(|text| Ok(Frame::data(Bytes::from_static(text.as_bytes())))))
    });
    (sender, http_body_util::StreamBody::new(frames).boxed_unsync())
}
