//! Tests the sender against a local HTTP server.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::thread::JoinHandle;

use serde_json::json;
use standardwebhooks::Webhook;

use super::*;

const MESSAGE: MessageId = MessageId { region: None, number: 1, at_ms: 2 };

/// Starts a server that sends `response` to one request. Returns its URL and a handle that yields the
/// request.
fn receiver(response: &'static str) -> (String, JoinHandle<(http::HeaderMap, Vec<u8>)>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/hook", listener.local_addr().unwrap());
    let server = std::thread::spawn(move || {
        let (stream, _) = listener.accept().unwrap();
        let mut reader = BufReader::new(stream.try_clone().unwrap());
        let (mut headers, mut line) = (http::HeaderMap::new(), String::new());
        reader.read_line(&mut line).unwrap();
        assert_eq!(line, "POST /hook HTTP/1.1\r\n");
        loop {
            line.clear();
            reader.read_line(&mut line).unwrap();
            let Some((name, value)) = line.trim_end().split_once(": ") else { break };
            headers.insert(name.parse::<http::HeaderName>().unwrap(), value.parse().unwrap());
        }
        let length = headers["content-length"].to_str().unwrap().parse().unwrap();
        let mut body = vec![0; length];
        reader.read_exact(&mut body).unwrap();
        (&stream).write_all(response.as_bytes()).unwrap();
        (headers, body)
    });
    (url, server)
}

fn sender(allow: &[&str]) -> Sender {
    atoll_certs::crypto_provider::install();
    let allow = allow.iter().map(|network| network.parse().unwrap()).collect();
    Sender::new(Arc::new(DestinationPolicy::fixed(allow, "[webhooks] allow"))).unwrap()
}

#[tokio::test]
async fn request_is_signed_and_response_is_classified() {
    let failed = |retry_after_ms| SendOutcome::Failed { retry_after_ms };
    for (response, status, expected) in [
        ("HTTP/1.1 204 No Content\r\n\r\n", 204, SendOutcome::Accepted),
        ("HTTP/1.1 410 Gone\r\ncontent-length: 0\r\n\r\n", 410, SendOutcome::Gone),
        ("HTTP/1.1 500 Oh\r\ncontent-length: 0\r\n\r\n", 500, failed(None)),
        ("HTTP/1.1 302 Found\r\nlocation: /elsewhere\r\ncontent-length: 0\r\n\r\n", 302, failed(None)),
        ("HTTP/1.1 429 Wait\r\nretry-after: 7\r\ncontent-length: 0\r\n\r\n", 429, failed(Some(7_000))),
        (
            "HTTP/1.1 503 Wait\r\nretry-after: Fri, 31 Dec 1999 23:59:59 GMT\r\ncontent-length: 0\r\n\r\n",
            503,
            failed(Some(0)),
        ),
    ] {
        let (url, server) = receiver(response);
        let key = SigningKey::generate();
        let body = json!({"event": "sandbox.created"});

        let (attempt, outcome) =
            sender(&["127.0.0.0/8"]).send(&url, MESSAGE, &body, std::slice::from_ref(&key)).await;

        assert_eq!((attempt.status, outcome), (Some(status), expected), "{response}");
        assert_eq!(attempt.error.is_none(), outcome == SendOutcome::Accepted, "{attempt:?}");
        let (headers, received) = server.join().unwrap();
        Webhook::new(&key.reveal()).unwrap().verify(&received, &headers).unwrap();
        assert_eq!(headers["webhook-id"], "msg_c_1_2");
        assert_eq!(serde_json::from_slice::<Value>(&received).unwrap(), body);
    }
}

#[tokio::test]
async fn forbidden_address_is_never_contacted() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let port = listener.local_addr().unwrap().port();
    for host in ["127.0.0.1", "localhost"] {
        let url = format!("http://{host}:{port}/");

        let (attempt, outcome) = sender(&[]).send(&url, MESSAGE, &json!({}), &[SigningKey::generate()]).await;

        assert_eq!((attempt.status, outcome), (None, SendOutcome::Failed { retry_after_ms: None }));
        assert!(attempt.error.as_ref().unwrap().contains("[webhooks] allow"), "{attempt:?}");
    }
    assert_eq!(listener.accept().unwrap_err().kind(), std::io::ErrorKind::WouldBlock);
}
