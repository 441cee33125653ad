//! Treats the input as the bytes that an upstream sends before it closes the connection, and checks the fast
//! path's response framing, including chunked bodies:
//!
//! - The result is the same however the bytes are split into reads.
//! - A second parser finds the same content and the same end in an accepted response.
//! - The client receives canonical heads and exactly one body, so a response cannot be split in two.

#![no_main]

use atoll_fuzz::fast_path::framing::HeadScanner;
use atoll_fuzz::fast_path::framing::body::BodyReframer;
use atoll_fuzz::fast_path::framing::response::{BodyLength, Malformed, ResponseHead};
use atoll_fuzz::reference::{Head, dechunk, number};
use atoll_fuzz::split_into_reads;
use bytes::{Buf, BytesMut};
use http::Method;
use libfuzzer_sys::fuzz_target;

#[derive(Debug, PartialEq, Eq)]
struct Forwarded {
    /// Informational heads, then the final head.
    heads: Vec<Vec<u8>>,
    content: Vec<u8>,
    keep_alive: bool,
}

fuzz_target!(|input: &[u8]| {
    for method in [Method::GET, Method::HEAD] {
        assert_eq!(forward(input, &[input], &method), forward(input, &split_into_reads(input), &method));
    }
});

struct Upstream<'a> {
    reads: std::slice::Iter<'a, &'a [u8]>,
    buffer: BytesMut,
    received: usize,
}

impl Upstream<'_> {
    /// Returns `false` at the end of the connection.
    fn fill(&mut self) -> bool {
        let Some(read) = self.reads.next() else { return false };
        self.buffer.extend_from_slice(read);
        self.received += read.len();
        true
    }

    fn consumed(&self) -> usize {
        self.received - self.buffer.len()
    }
}

/// Makes the same calls as the fast path does for one response.
fn forward(input: &[u8], reads: &[&[u8]], method: &Method) -> Result<Forwarded, Malformed> {
    let mut upstream = Upstream { reads: reads.iter(), buffer: BytesMut::new(), received: 0 };
    let (mut scanner, mut heads) = (HeadScanner::default(), Vec::new());
    let response = loop {
        let Some(response) = scanner.response(&mut upstream.buffer, method)? else {
            upstream.fill().then_some(()).ok_or(Malformed)?;
            continue;
        };
        heads.push(check_head(&response, &input[upstream.consumed()..], method));
        upstream.buffer.advance(response.head_bytes);
        if !response.head.status.is_informational() {
            break response;
        }
    };

    let body = &input[upstream.consumed()..];
    let (mut reframer, mut sent) = (BodyReframer::new(response.length), Vec::new());
    loop {
        let uncopied = reframer.take_zero_copy(&mut upstream.buffer);
        reframer.advance(&mut upstream.buffer, &mut sent)?;
        sent.extend_from_slice(&uncopied);
        if reframer == BodyReframer::Done {
            break;
        }
        if !upstream.fill() {
            reframer.close(&mut sent)?;
        }
    }

    let (content, rest) = match response.length {
        BodyLength::Bytes(bytes) => (body[..bytes as usize].to_vec(), &body[bytes as usize..]),
        BodyLength::Chunked => dechunk(body),
        BodyLength::UntilClose => (body.to_vec(), &[][..]),
    };
    assert_eq!(rest, &input[upstream.consumed()..]);
    match response.length {
        BodyLength::Bytes(_) => assert_eq!(sent, content),
        BodyLength::Chunked | BodyLength::UntilClose => {
            assert_eq!(dechunk(&sent), (content.clone(), &[][..]))
        }
    }
    Ok(Forwarded { heads, content, keep_alive: response.keep_alive })
}

/// Returns the head as the client receives it, before the edge adds its own fields.
fn check_head(response: &ResponseHead, input: &[u8], method: &Method) -> Vec<u8> {
    let received = Head::parse(input);
    assert_eq!(response.head_bytes, received.bytes);
    let mut wire = Vec::new();
    response.head.write(&mut wire);
    let sent = Head::parse_canonical(&wire);
    assert!(sent.values("transfer-encoding").is_empty() && sent.values("connection").is_empty());

    let lengths = sent.values("content-length").into_iter().flat_map(|list| list.split(|byte| *byte == b','));
    let lengths: Vec<u64> = lengths.map(|length| number(length.trim_ascii(), 10)).collect();
    assert!(lengths.windows(2).all(|pair| pair[0] == pair[1]), "conflicting lengths");
    // RFC 9112 section 6.3.
    let expected = match (response.head.status.as_u16(), lengths.first()) {
        _ if method == Method::HEAD => BodyLength::Bytes(0),
        (100..200 | 204 | 304, _) => BodyLength::Bytes(0),
        (_, length) if !received.values("transfer-encoding").is_empty() => {
            assert_eq!(length, None, "a chunked response keeps its Content-Length");
            BodyLength::Chunked
        }
        (_, Some(length)) => BodyLength::Bytes(*length),
        (_, None) => BodyLength::UntilClose,
    };
    assert_eq!(response.length, expected);
    assert!(!response.keep_alive || expected != BodyLength::UntilClose);
    wire
}
