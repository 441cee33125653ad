//! `/mcp`: tools for agents, which ask this node as anybody does, with the key that comes with each request.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use atoll_mcp::Ways;
use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use http::{StatusCode, header};
use http_body_util::BodyExt;
use reqwest::redirect::Policy;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

/// Each may hold some large answers in memory.
const CALLS_MAX: usize = 256;
const DEADLINE: Duration = Duration::from_secs(10);

/// `http`: where this node listens. `api`: the socket behind it.
pub fn router(http: SocketAddr, api: &Path, closing: CancellationToken) -> Result<Router> {
    // A key is for where it was sent, and goes nowhere else.
    let client = || reqwest::Client::builder().no_proxy().redirect(Policy::none());
    let ways = Ways {
        api: client().unix_socket(api).build().context("make an HTTP client")?,
        toolboxes: client().build().context("make an HTTP client")?,
        api_url: format!("http://{}/api", reached(http)),
    };
    let desk = Desk { ways: ways.clone(), calls: Arc::new(Semaphore::new(CALLS_MAX)) };
    let service = atoll_mcp::http_service(ways, closing);
    Ok(Router::new().route_service("/mcp", service).layer(from_fn_with_state(desk, admit)))
}

/// An address that this node can connect to.
fn reached(listens: SocketAddr) -> SocketAddr {
    let ip = match listens.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(ip) if ip.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
        ip => ip,
    };
    SocketAddr::new(ip, listens.port())
}

#[derive(Clone)]
struct Desk {
    ways: Ways,
    calls: Arc<Semaphore>,
}

/// Agents ask a person for a key when they are told that theirs is not right.
async fn admit(State(desk): State<Desk>, request: Request, next: Next) -> Response {
    let key = request.headers().get(header::AUTHORIZATION).cloned();
    let is_known = match key {
        None => false,
        Some(key) => {
            let asked = desk.ways.api.get(format!("{}/api-keys/current", desk.ways.api_url));
            let answer = asked.header(header::AUTHORIZATION, key).timeout(DEADLINE).send().await;
            // What else is wrong the tools say.
            answer.map_or(true, |answer| answer.status() != StatusCode::UNAUTHORIZED)
        }
    };
    if !is_known {
        let words = "a valid API key is needed: send it as Authorization: Bearer KEY\n";
        return (StatusCode::UNAUTHORIZED, [(header::WWW_AUTHENTICATE, "Bearer")], words).into_response();
    }
    let Ok(call) = desk.calls.try_acquire_owned() else {
        let words = "too many agents are served by this node: try again soon, or ask another one\n";
        return (StatusCode::SERVICE_UNAVAILABLE, [(header::RETRY_AFTER, "1")], words).into_response();
    };
    // The answer is written while the tool works.
    next.run(request).await.map(|body| {
        Body::new(body.map_frame(move |frame| {
            let _until_its_end = &call;
            frame
        }))
    })
}
