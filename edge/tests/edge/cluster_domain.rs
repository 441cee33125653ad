//! The cluster's domain, which is enabled and disabled while the edge runs.

use std::net::TcpListener;
use std::sync::Arc;

use atoll_edge::EdgeLimits;

use crate::tls::{h2, send_h2, server};
use crate::world::*;

on_both_paths!(previews_are_served_below_both_domains);
async fn previews_are_served_below_both_domains(via: ProxyPath) {
    let world = World::new(via).await;
    let host = format!("3000-{}.preview.box.example", sandbox_id(PUBLIC));
    let server_of = async |host: &str| world.send(get_from(host, "/")).await.json()["app"].clone();
    let sandbox = server_of(&preview(3000, PUBLIC)).await;

    world.edge.domain().set_name(Some("box.example".parse().unwrap()));

    assert_eq!(server_of(&host).await, sandbox);
    assert_eq!(server_of(&preview(3000, PUBLIC)).await, sandbox);
    assert_ne!(server_of("box.example").await, sandbox);
}

on_both_paths!(an_added_listener_serves_https_until_it_is_removed);
async fn an_added_listener_serves_https_until_it_is_removed(via: ProxyPath) {
    let mut world = World::with(via, Some(server()), EdgeLimits::default()).await;
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let (address, host) = (listener.local_addr().unwrap(), preview(3000, PUBLIC));
    world.https = Some(address);

    world.edge.domain().set_listeners(vec![Arc::new(listener)]);
    let sender = h2(&world, &host).await;
    world.edge.domain().set_listeners(Vec::new());

    let closed = async {
        while tokio::net::TcpStream::connect(address).await.is_ok() {
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, closed).await.unwrap();
    let request = http::Request::builder().uri(format!("https://{host}/")).body(()).unwrap();
    assert_eq!(send_h2(&sender, request).await.0.status, 200, "open connections are unaffected");
}
