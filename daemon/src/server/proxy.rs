//! `ANY /proxy/{port}/…`: a streaming reverse proxy to a port on the sandbox's loopback interface. Upgraded
//! connections are tunnelled.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use atoll_linger::{OnReset, ServerStream};
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Uri, Version, header};
use axum::response::Response;
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;

use crate::http::errors::{ApiError, Verbatim};
use crate::http::websocket::SocketLimiter;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Headers that apply to one connection and must not be forwarded.
const HOP_BY_HOP: [HeaderName; 5] = [
    header::CONNECTION,
    HeaderName::from_static("keep-alive"),
    HeaderName::from_static("proxy-connection"),
    header::TE,
    header::TRANSFER_ENCODING,
];

pub struct ProxyState {
    pub own_port: u16,
    pub sockets: Arc<SocketLimiter>,
}

pub async fn forward(
    State(state): State<Arc<ProxyState>>,
    mut request: Request,
) -> Result<Response, ApiError> {
    let (port, uri) = target(request.uri())?;
    if port == state.own_port {
        return Err(ApiError::bad_request("this port is reserved for the daemon"));
    }
    let stream = ServerStream::new(connect(port).await?, OnReset::Fail);
    let bad_gateway =
        |error: hyper::Error| ApiError::bad_gateway(format!("port {port} did not respond: {error}"));
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake::<_, Body>(TokioIo::new(stream)).await.map_err(bad_gateway)?;
    // The task exits when the sender and the body streams are dropped.
    tokio::spawn(async move {
        if let Err(error) = connection.with_upgrades().await {
            tracing::debug!(%error, port, "proxied connection ended");
        }
    });

    let upgrade = request.headers().get(header::UPGRADE).cloned();
    let permit = upgrade.as_ref().map(|_| state.sockets.permit()).transpose()?;
    let downstream = upgrade.is_some().then(|| hyper::upgrade::on(&mut request));
    let (mut parts, body) = request.into_parts();
    parts.uri = uri;
    parts.version = Version::HTTP_11;
    strip_hop_by_hop(&mut parts.headers, upgrade.as_ref());
    let host = HeaderValue::from_str(&format!("localhost:{port}")).expect("the host is a valid header value");
    parts.headers.insert(header::HOST, host);
    let mut response = sender.send_request(Request::from_parts(parts, body)).await.map_err(bad_gateway)?;

    let upgraded = response.headers().get(header::UPGRADE).cloned();
    if let (StatusCode::SWITCHING_PROTOCOLS, Some(downstream)) = (response.status(), downstream) {
        let upstream = hyper::upgrade::on(&mut response);
        tokio::spawn(async move {
            let _permit = permit;
            let Ok((downstream, upstream)) = tokio::try_join!(downstream, upstream) else { return };
            let (mut downstream, mut upstream) = (TokioIo::new(downstream), TokioIo::new(upstream));
            // A tunnel error concerns only the two endpoints.
            let _ = tokio::io::copy_bidirectional(&mut downstream, &mut upstream).await;
        });
    }
    strip_hop_by_hop(response.headers_mut(), upgraded.as_ref());
    response.extensions_mut().insert(Verbatim);
    Ok(response.map(Body::new))
}

/// Returns the port, and the unmodified path and query after `/proxy/{port}`.
fn target(uri: &Uri) -> Result<(u16, Uri), ApiError> {
    let rest = uri.path().strip_prefix("/proxy/").unwrap_or_default();
    let (port, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    let port = port.parse().ok().filter(|port| *port != 0);
    let port = port.ok_or_else(|| ApiError::bad_request("invalid port"))?;
    let path = if path.is_empty() { "/" } else { path };
    let uri = match uri.query() {
        Some(query) => format!("{path}?{query}").parse(),
        None => path.parse(),
    };
    Ok((port, uri.map_err(|_| ApiError::bad_request("invalid path"))?))
}

/// Tries IPv4 and IPv6, because a server on `localhost` may use either.
async fn connect(port: u16) -> Result<TcpStream, ApiError> {
    let addresses =
        [SocketAddr::from((Ipv4Addr::LOCALHOST, port)), SocketAddr::from((Ipv6Addr::LOCALHOST, port))];
    match tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(&addresses[..])).await {
        Ok(Ok(stream)) => Ok(stream),
        Ok(Err(_)) | Err(_) => Err(ApiError::bad_gateway(format!("nothing is listening on port {port}"))),
    }
}

fn strip_hop_by_hop(headers: &mut HeaderMap, upgrade: Option<&HeaderValue>) {
    for name in HOP_BY_HOP {
        headers.remove(name);
    }
    if let Some(upgrade) = upgrade {
        headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
        headers.insert(header::UPGRADE, upgrade.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_is_forwarded_unmodified() {
        for (uri, port, path) in [
            ("/proxy/3000/a%20b/../c?d=%2F", 3000, "/a%20b/../c?d=%2F"),
            ("/proxy/3000", 3000, "/"),
            ("/proxy/3000/", 3000, "/"),
            ("/proxy/8080//x", 8080, "//x"),
        ] {
            assert_eq!(target(&uri.parse().unwrap()).unwrap(), (port, path.parse().unwrap()));
        }
        for bad in ["/proxy/x/", "/proxy/0/", "/proxy/70000/"] {
            assert!(target(&bad.parse().unwrap()).is_err(), "{bad}");
        }
    }
}
