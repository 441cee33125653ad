//! Startup errors and graceful shutdown.

use std::sync::Arc;
use std::time::{Duration, Instant};

use atoll_edge::{CookieKey, Edge, EdgeConfig, EdgeLimits, Traffic};
use bytes::Bytes;
use tokio::net::TcpStream;

use crate::world::*;

on_both_paths!(shutdown_drains_requests_and_closes_idle_connections);
async fn shutdown_drains_requests_and_closes_idle_connections(via: ProxyPath) {
    let world = World::new(via).await;
    let mut idle = world.client().await;
    idle.send(get_from(&preview(3000, PUBLIC), "/")).await;
    let mut busy = world.client().await;
    let in_flight = tokio::spawn(async move { busy.send(get_from(&preview(3000, PUBLIC), "/held")).await });
    world.app.held.notified().await;
    let (address, app) = (world.http, world.app.clone());

    let stopped = tokio::spawn(world.edge.shutdown(TIMEOUT));
    idle.closed().await;
    let refused = async {
        while TcpStream::connect(address).await.is_ok() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TIMEOUT, refused).await.expect("no new connections");
    app.release.notify_one();

    assert_eq!(in_flight.await.unwrap().body, "done");
    tokio::time::timeout(TIMEOUT, stopped).await.unwrap().unwrap();
}

on_both_paths!(shutdown_aborts_requests_after_deadline);
async fn shutdown_aborts_requests_after_deadline(via: ProxyPath) {
    let world = World::new(via).await;
    let mut client = world.client().await;
    let response = client.open(get_from(&preview(3000, PUBLIC), "/sse"), Bytes::new()).await;
    let started = Instant::now();

    world.edge.shutdown(Duration::from_millis(100)).await;

    assert!(started.elapsed() < TIMEOUT);
    drop(response);
    client.closed().await;
}

on_both_paths!(start_fails_on_used_port_or_invalid_config);
async fn start_fails_on_used_port_or_invalid_config(via: ProxyPath) {
    let world = World::new(via).await;
    let config = |http: std::net::SocketAddr, domain: &str| EdgeConfig {
        http,
        https: None,
        preview_domain: domain.into(),
        preview_warning: false,
        preview_tcp: false,
        login_page: None,
        trusted_proxies: atoll_edge::TrustedProxies::default(),
        api_socket: "/tmp/api.sock".into(),
        cookie_key: CookieKey::new([5; 32]),
        signing_secret: signing_secret(),
        threads: None,
        limits: EdgeLimits { preferred_path: via, ..EdgeLimits::default() },
        traffic: Traffic::default(),
        audit_sink: Arc::new(()),
        access_log: None,
        traces: Arc::new(()),
    };
    let start = |config| Edge::start(config, None, world.directory.clone(), world.dial.clone());
    let any = "127.0.0.1:0".parse().unwrap();

    let taken = start(config(world.http, DOMAIN)).unwrap_err();
    assert!(format!("{taken:#}").contains(&world.http.to_string()), "{taken:#}");
    assert!(start(config(any, "Preview:80")).is_err());
    assert!(start(EdgeConfig { https: Some(any), ..config(any, DOMAIN) }).is_err());
    assert!(start(EdgeConfig { api_socket: "x".repeat(200).into(), ..config(any, DOMAIN) }).is_err());
}
