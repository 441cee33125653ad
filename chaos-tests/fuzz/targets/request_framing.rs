//! Treats the input as the bytes of one client connection, and checks the fast path's request framing:
//!
//! - Requests begin and end at the same offsets however the bytes are split into reads.
//! - The edge only frames a request whose length is unambiguous, and a second parser finds the same end.
//! - A request that the fast path forwards is written in canonical form, with its framing unchanged.

#![no_main]

use std::ops::Range;

use atoll_fuzz::fast_path::framing::request::Dispatch;
use atoll_fuzz::fast_path::framing::{HeadScanner, ReadLimit};
use atoll_fuzz::message::{Request, validation};
use atoll_fuzz::reference::{Head, number};
use atoll_fuzz::split_into_reads;
use bytes::{Buf, BytesMut};
use libfuzzer_sys::fuzz_target;

const DOMAIN: &str = "p.example";

fuzz_target!(|input: &[u8]| {
    assert_eq!(frame(input, &[input]), frame(input, &split_into_reads(input)));
});

/// Follows the request loop of a connection. Returns the requests that the edge frames itself, until the
/// input ends or Pingora takes over. Which path serves a framed request may depend on the reads.
fn frame(input: &[u8], reads: &[&[u8]]) -> Vec<Range<u64>> {
    let (mut buffer, mut scanner, mut requests) = (BytesMut::new(), HeadScanner::default(), Vec::new());
    // The bytes received so far, and those of the current request that have not been consumed yet.
    let (mut received, mut unconsumed) = (0, 0_u64);
    for read in reads {
        buffer.extend_from_slice(read);
        received += read.len();
        loop {
            let consumed = unconsumed.min(buffer.len() as u64);
            buffer.advance(consumed as usize);
            unconsumed -= consumed;
            let Some(dispatch) = scanner.request(&mut buffer, DOMAIN) else { break };
            let start = received - buffer.len();
            unconsumed = match dispatch {
                Dispatch::FastPath { request, head_bytes, body_bytes } => {
                    assert!(head_bytes + body_bytes <= buffer.len(), "the body has not arrived");
                    check_forwarded(&request, &Head::parse(&input[start..]), body_bytes as u64);
                    (head_bytes + body_bytes) as u64
                }
                Dispatch::Pingora(ReadLimit::Bytes(bytes)) => {
                    assert!(Head::parse(&input[start..]).values("upgrade").is_empty());
                    bytes
                }
                Dispatch::Pingora(ReadLimit::Unlimited) => return requests,
            };
            let head = Head::parse(&input[start..]);
            assert_eq!(unconsumed, head.bytes as u64 + body_length(&head));
            requests.push(start as u64..unconsumed.saturating_add(start as u64));
        }
    }
    requests
}

/// Panics unless the head states the length in at most one way.
fn body_length(head: &Head<'_>) -> u64 {
    head.assert_names_are_tokens();
    assert!(head.lines[0].ends_with(b" HTTP/1.1"));
    assert!(head.values("transfer-encoding").is_empty());
    match head.values("content-length")[..] {
        [] => 0,
        [length] => number(length, 10),
        _ => panic!("more than one Content-Length"),
    }
}

fn check_forwarded(request: &Request, received: &Head<'_>, body_bytes: u64) {
    assert_eq!(received.values("host").len(), 1);
    assert!(received.values("expect").is_empty());
    assert!(received.values("upgrade").is_empty() || (request.is_web_socket_upgrade() && body_bytes == 0));
    if validation::check(request, None).is_err() {
        return;
    }
    let mut wire = Vec::new();
    request.write(&request.target, &mut wire);
    let forwarded = Head::parse_canonical(&wire);
    assert_eq!(body_length(&forwarded), body_bytes);
    assert_eq!((forwarded.lines[0], forwarded.lines.len()), (received.lines[0], received.lines.len()));
    assert_eq!(forwarded.values("host"), received.values("host"));
}
