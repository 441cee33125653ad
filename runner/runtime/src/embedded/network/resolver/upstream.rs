//! Queries the upstream nameservers over UDP from a fresh port, falling back to TCP if the response is
//! truncated.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use hickory_proto::op::{Edns, Message, MessageType, ResponseCode};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

use super::UDP_BYTES_MAX;
use super::wire::Question;

const ROUNDS: usize = 2;
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(1500);
/// Below the five seconds after which clients retry.
const TOTAL_TIMEOUT: Duration = Duration::from_millis(4500);

/// Returns the first NOERROR or NXDOMAIN response.
pub(super) async fn resolve(nameservers: &[SocketAddr], question: &Question) -> io::Result<Message> {
    let attempts = async {
        let mut last_error = io::Error::other("the host has no nameserver");
        for nameserver in nameservers.iter().cycle().take(ROUNDS * nameservers.len()) {
            let attempt = async {
                let message = query_udp(*nameserver, question).await?;
                match message.metadata.truncation {
                    true => query_tcp(*nameserver, question).await,
                    false => Ok(message),
                }
            };
            match timeout(ATTEMPT_TIMEOUT, attempt)
                .await
                .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
            {
                Ok(message) => match message.metadata.response_code {
                    ResponseCode::NoError | ResponseCode::NXDomain => return Ok(message),
                    code => last_error = io::Error::other(format!("{nameserver} returned {code}")),
                },
                Err(error) => last_error = io::Error::new(error.kind(), format!("{nameserver}: {error}")),
            }
        }
        Err(last_error)
    };
    timeout(TOTAL_TIMEOUT, attempts).await?
}

fn encode_query(question: &Question) -> io::Result<(u16, Vec<u8>)> {
    // `Message::query` picks a random ID.
    let mut message = Message::query();
    message.metadata.recursion_desired = true;
    message.add_query(question.query.clone());
    let mut edns = Edns::new();
    edns.set_max_payload(UDP_BYTES_MAX as u16);
    message.set_edns(edns);
    Ok((message.metadata.id, message.to_vec().map_err(io::Error::other)?))
}

async fn query_udp(nameserver: SocketAddr, question: &Question) -> io::Result<Message> {
    let (id, bytes) = encode_query(question)?;
    let any: SocketAddr = match nameserver {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    };
    let socket = UdpSocket::bind(any).await?;
    socket.connect(nameserver).await?;
    socket.send(&bytes).await?;
    let mut response = [0; 4096];
    loop {
        let length = socket.recv(&mut response).await?;
        // Ignore mismatched responses, which may be spoofed.
        if let Some(message) = parse_response(&response[..length], id, question) {
            return Ok(message);
        }
    }
}

async fn query_tcp(nameserver: SocketAddr, question: &Question) -> io::Result<Message> {
    let (id, bytes) = encode_query(question)?;
    let mut stream = TcpStream::connect(nameserver).await?;
    let length = u16::try_from(bytes.len()).map_err(io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes()[..], &bytes].concat()).await?;
    let mut response = vec![0; usize::from(stream.read_u16().await?)];
    stream.read_exact(&mut response).await?;
    parse_response(&response, id, question)
        .ok_or_else(|| io::Error::other("its response does not match the query"))
}

fn parse_response(bytes: &[u8], id: u16, question: &Question) -> Option<Message> {
    let message = Message::from_vec(bytes).ok()?;
    let is_match = message.metadata.id == id
        && message.metadata.message_type == MessageType::Response
        && matches!(message.queries.as_slice(), [query]
            if query.query_type == question.query.query_type
                && query.query_class == question.query.query_class
                && query.name.to_lowercase() == question.query.name.to_lowercase());
    is_match.then_some(message)
}
