//! gRPC calls to previews. The end-to-end tests also use a real client.

use std::net::SocketAddr;

use atoll_edge::EdgeLimits;
use bytes::Bytes;
use h2::RecvStream;
use http::HeaderMap;
use tokio::net::TcpListener;
use tokio::time::timeout;

use crate::tls;
use crate::world::*;

/// An empty message, which is the smallest.
const MESSAGE: &[u8] = &[0; 5];
const REQUEST_MESSAGES: usize = 900;
/// These exceed the client's and the edge's flow-control windows.
const RESPONSE_MESSAGES: usize = 80_000;
/// Only the edge may limit small frames.
const FRAME_BUDGET_BYTES: usize = 1 << 30;

async fn count_messages(body: &mut RecvStream) -> usize {
    let mut bytes = 0;
    while let Some(data) = body.data().await.transpose().unwrap() {
        body.flow_control().release_capacity(data.len()).unwrap();
        bytes += data.len();
    }
    bytes / MESSAGE.len()
}

/// Serves one call. It reads the request, and then sends each message of the response in a frame of its own.
async fn serve_burst() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let (tcp, _) = listener.accept().await.unwrap();
        tcp.set_nodelay(true).unwrap();
        let mut builder = h2::server::Builder::new();
        builder.data_frame_budget(FRAME_BUDGET_BYTES);
        let mut connection = builder.handshake::<_, Bytes>(tcp).await.unwrap();
        let (mut request, mut respond) = connection.accept().await.unwrap().unwrap();
        tokio::spawn(async move { connection.accept().await.map(drop) });

        let mut trailers = HeaderMap::new();
        trailers.insert("x-received", count_messages(request.body_mut()).await.into());
        trailers.insert("grpc-status", 0_u16.into());
        let head = http::Response::builder().header("content-type", "application/grpc");
        let mut body = respond.send_response(head.body(()).unwrap(), false).unwrap();
        for _ in 0..RESPONSE_MESSAGES {
            body.send_data(Bytes::from_static(MESSAGE), false).unwrap();
        }
        body.send_trailers(trailers).unwrap();
    });
    address
}

on_both_paths!(bursts_of_small_messages_pass_in_both_directions);
async fn bursts_of_small_messages_pass_in_both_directions(via: ProxyPath) {
    let world = World::with(via, Some(tls::server()), EdgeLimits::default()).await;
    world.dial.set(PUBLIC, 3000, Ok(serve_burst().await));
    let host = preview(3000, PUBLIC);
    let stream = tls::connect_with_alpn(&world, &host, &["h2"]).await.unwrap();
    let mut builder = h2::client::Builder::new();
    builder.data_frame_budget(FRAME_BUDGET_BYTES);
    let (sender, connection) = builder.handshake::<_, Bytes>(stream).await.unwrap();
    tokio::spawn(connection);
    let mut sender = sender.ready().await.unwrap();

    let request =
        http::Request::post(format!("https://{host}/Test/Burst")).header("content-type", "application/grpc");
    let (response, mut upload) = sender.send_request(request.body(()).unwrap(), false).unwrap();
    for number in 1..=REQUEST_MESSAGES {
        upload.send_data(Bytes::from_static(MESSAGE), number == REQUEST_MESSAGES).unwrap();
    }
    let mut body = timeout(TIMEOUT, response).await.unwrap().unwrap().into_body();
    let received = timeout(TIMEOUT, count_messages(&mut body)).await.unwrap();

    let trailers = body.trailers().await.unwrap().unwrap();
    assert_eq!(trailers["grpc-status"], "0", "{trailers:?}");
    assert_eq!(received, RESPONSE_MESSAGES);
    assert_eq!(trailers["x-received"], REQUEST_MESSAGES.to_string());
}
