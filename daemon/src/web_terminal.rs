//! The web terminal: a page with a terminal emulator, connected by WebSocket to a shell of the sandbox user.
//!
//! It listens only on loopback. Browsers reach it through a preview URL after the edge has authorized them,
//! and the port is never public.
//!
//! There is no secret, so other processes in the sandbox can connect too. A connection is therefore served
//! only if the shell gives its [`peer`] no new privileges: the peer must be the user, root, or the node
//! outside the sandbox. Other connections are closed without a response. An `Origin` check blocks cross-site
//! WebSocket connections.
//!
//! When idle, the web terminal costs one listening socket. Each WebSocket has its own terminal, which closes
//! with it.

mod pages;
mod peer;
mod socket;

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::State;
use axum::extract::ws::WebSocketUpgrade;
use axum::extract::ws::rejection::WebSocketUpgradeRejection;
use axum::http::{HeaderMap, Uri, header};
use axum::middleware::from_fn;
use axum::response::Response;
use axum::routing::get;
use hyper::body::Incoming;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tower_service::Service;

use crate::exec::pty::PtyState;
use crate::http::errors::{self, ApiError};
use crate::http::websocket::accept;

const CONNECTIONS_MAX: usize = 64;
const HEADER_TIMEOUT: Duration = Duration::from_secs(30);
const READ_BUFFER_BYTES_MAX: usize = 64 * 1024;
/// Delay after `accept` fails, typically for lack of file descriptors or memory.
const ACCEPT_BACK_OFF: Duration = Duration::from_millis(50);

/// Serves connections until cancelled. `current_state` reflects changes of the sandbox's user.
pub async fn serve(listener: TcpListener, current_state: impl Fn() -> Arc<PtyState>) -> Infallible {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((stream, peer)) if connections.len() < CONNECTIONS_MAX => {
                    connections.spawn(serve_connection(stream, peer, current_state()));
                }
                Ok(_) => tracing::debug!("the web terminal has {CONNECTIONS_MAX} connections already"),
                Err(error) => {
                    tracing::warn!(%error, "accept for the web terminal");
                    tokio::time::sleep(ACCEPT_BACK_OFF).await;
                }
            },
            Some(_) = connections.join_next() => {}
        }
    }
}

async fn serve_connection(stream: TcpStream, peer: SocketAddr, state: Arc<PtyState>) {
    let Ok(local) = stream.local_addr() else { return };
    if !peer::is_authorized(peer, local, state.sandbox.launcher.account().uid) {
        tracing::debug!("rejected an unauthorized web terminal peer");
        return;
    }
    let _ = stream.set_nodelay(true);
    let router = router(state);
    let service = hyper::service::service_fn(move |request: hyper::Request<Incoming>| {
        router.clone().call(request.map(Body::new))
    });
    let result = hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_buf_size(READ_BUFFER_BYTES_MAX)
        .serve_connection(TokioIo::new(stream), service)
        .with_upgrades()
        .await;
    if let Err(error) = result {
        tracing::debug!(%error, "web terminal connection failed");
    }
}

fn router(state: Arc<PtyState>) -> Router {
    pages::routes()
        .route("/ws", get(open))
        .fallback(errors::unknown_route)
        .method_not_allowed_fallback(errors::unknown_method)
        .layer(from_fn(errors::render_errors))
        .with_state(state)
}

async fn open(
    State(state): State<Arc<PtyState>>,
    headers: HeaderMap,
    upgrade: Result<WebSocketUpgrade, WebSocketUpgradeRejection>,
) -> Result<Response, ApiError> {
    let upgrade = upgrade.map_err(|_| ApiError::bad_request("this route requires a WebSocket upgrade"))?;
    if !is_same_origin(&headers) {
        return Err(ApiError::forbidden("the web terminal rejects cross-origin connections"));
    }
    let permit = state.sockets.permit()?;
    Ok(accept(upgrade, permit, socket::INPUT_BYTES_MAX, |socket| socket::serve(socket, state)))
}

/// Checks the `Origin` header, because browsers send cookies with cross-site WebSocket requests. Other
/// clients send no origin and are allowed.
fn is_same_origin(headers: &HeaderMap) -> bool {
    let Some(origin) = headers.get(header::ORIGIN) else { return true };
    let origin = origin.to_str().ok().and_then(|origin| origin.parse::<Uri>().ok());
    let Some(origin) = origin.as_ref().and_then(Uri::authority) else { return false };
    // Behind a proxy, the browser's host name is in `X-Forwarded-Host`.
    [header::HOST.as_str(), "x-forwarded-host"]
        .iter()
        .filter_map(|name| headers.get(*name)?.to_str().ok())
        .any(|host| host.eq_ignore_ascii_case(origin.as_str()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cross_origin_requests_are_rejected() {
        for (origin, host, forwarded, is_allowed) in [
            (None, "a:1", None, true),
            (Some("https://a.example"), "a.example", None, true),
            (Some("http://A.example:8080"), "a.example:8080", None, true),
            (Some("https://a.example"), "localhost:22222", Some("a.example"), true),
            (Some("https://b.example"), "a.example", None, false),
            (Some("https://b.example"), "localhost:22222", Some("a.example"), false),
            (Some("null"), "a.example", None, false),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(header::HOST, host.parse().unwrap());
            if let Some(origin) = origin {
                headers.insert(header::ORIGIN, origin.parse().unwrap());
            }
            if let Some(forwarded) = forwarded {
                headers.insert("x-forwarded-host", forwarded.parse().unwrap());
            }
            assert_eq!(is_same_origin(&headers), is_allowed, "{origin:?} {host} {forwarded:?}");
        }
    }
}
