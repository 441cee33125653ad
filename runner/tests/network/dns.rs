//! A fake upstream DNS server, and helpers that send queries from a sandbox.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use hickory_proto::op::{Message, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::A;
use hickory_proto::rr::{Name, RData, Record, RecordType};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};

use crate::namespace::Namespace;

pub const NAMESERVER: &str = "203.0.113.13:53";
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
const DATAGRAM_BYTES_MAX: usize = 1232;

/// The names that the server was queried for, in order.
#[derive(Clone, Default)]
pub struct QueryLog(Arc<Mutex<Vec<String>>>);

impl QueryLog {
    pub fn take(&self) -> Vec<String> {
        std::mem::take(&mut self.0.lock())
    }
}

/// Serves these addresses at [`NAMESERVER`] until the test ends; other names do not exist.
pub fn serve(internet: &Namespace, zone: &[(&str, &[&str])]) -> QueryLog {
    let zone: BTreeMap<String, Vec<Ipv4Addr>> = zone
        .iter()
        .map(|(name, addresses)| {
            (format!("{name}."), addresses.iter().map(|address| address.parse().unwrap()).collect())
        })
        .collect();
    let (zone, queries) = (Arc::new(zone), QueryLog::default());
    let (udp, tcp) = internet.run(|| {
        (std::net::UdpSocket::bind(NAMESERVER).unwrap(), std::net::TcpListener::bind(NAMESERVER).unwrap())
    });
    udp.set_nonblocking(true).unwrap();
    tcp.set_nonblocking(true).unwrap();
    let (udp, tcp) = (UdpSocket::from_std(udp).unwrap(), TcpListener::from_std(tcp).unwrap());
    let (by_udp, by_tcp) = ((zone.clone(), queries.clone()), (zone, queries.clone()));
    tokio::spawn(async move {
        let mut bytes = [0; 2048];
        while let Ok((length, from)) = udp.recv_from(&mut bytes).await {
            let mut response = respond(&by_udp.0, &by_udp.1, &bytes[..length]);
            if response.to_vec().unwrap().len() > DATAGRAM_BYTES_MAX {
                response = response.truncate();
            }
            udp.send_to(&response.to_vec().unwrap(), from).await.unwrap();
        }
    });
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = tcp.accept().await {
            let mut bytes = vec![0; usize::from(stream.read_u16().await.unwrap())];
            stream.read_exact(&mut bytes).await.unwrap();
            write_framed(&mut stream, &respond(&by_tcp.0, &by_tcp.1, &bytes)).await;
        }
    });
    queries
}

fn respond(zone: &BTreeMap<String, Vec<Ipv4Addr>>, queries: &QueryLog, question: &[u8]) -> Message {
    let question = Message::from_vec(question).unwrap();
    let query = question.queries[0].clone();
    let name = query.name.to_lowercase().to_ascii();
    queries.0.lock().push(name.clone());
    let mut response = Message::response(question.metadata.id, OpCode::Query);
    match zone.get(&name) {
        Some(addresses) => {
            let records =
                addresses.iter().map(|to| Record::from_rdata(query.name.clone(), 60, RData::A(A(*to))));
            response.add_answers(records);
        }
        None => response.metadata.response_code = ResponseCode::NXDomain,
    }
    response.add_query(query);
    response
}

fn question(name: &str, record_type: RecordType) -> Message {
    let mut message = Message::query();
    message.metadata.recursion_desired = true;
    message.add_query(Query::query(Name::from_ascii(name).unwrap(), record_type));
    message
}

/// The resolved addresses, or the error code.
pub type LookupResult = Result<Vec<String>, ResponseCode>;

pub async fn look_up(sandbox: &Namespace, name: &str) -> LookupResult {
    to_lookup_result(&send_query(sandbox, name, RecordType::A).await)
}

pub async fn send_query(sandbox: &Namespace, name: &str, record_type: RecordType) -> Message {
    let message = question(name, record_type);
    let socket = sandbox.run(|| std::net::UdpSocket::bind("0.0.0.0:0").unwrap());
    socket.set_nonblocking(true).unwrap();
    let socket = UdpSocket::from_std(socket).unwrap();
    let gateway: SocketAddr = "10.88.0.1:53".parse().unwrap();
    socket.send_to(&message.to_vec().unwrap(), gateway).await.unwrap();
    let mut bytes = [0; 4096];
    let (length, from) =
        tokio::time::timeout(QUERY_TIMEOUT, socket.recv_from(&mut bytes)).await.unwrap().unwrap();
    let response = Message::from_vec(&bytes[..length]).unwrap();
    assert_eq!(
        (from, response.metadata.id, &response.queries),
        (gateway, message.metadata.id, &message.queries)
    );
    response
}

pub async fn look_up_by_tcp(sandbox: &Namespace, name: &str) -> LookupResult {
    let mut stream = sandbox.connect("10.88.0.1:53").await.unwrap();
    write_framed(&mut stream, &question(name, RecordType::A)).await;
    let mut bytes = vec![0; usize::from(stream.read_u16().await.unwrap())];
    stream.read_exact(&mut bytes).await.unwrap();
    to_lookup_result(&Message::from_vec(&bytes).unwrap())
}

fn to_lookup_result(response: &Message) -> LookupResult {
    if response.metadata.response_code != ResponseCode::NoError {
        return Err(response.metadata.response_code);
    }
    let addresses = response.answers.iter().filter_map(|record| match &record.data {
        RData::A(address) => Some(address.0.to_string()),
        _ => None,
    });
    Ok(addresses.collect())
}

async fn write_framed(stream: &mut TcpStream, message: &Message) {
    let bytes = message.to_vec().unwrap();
    stream.write_u16(u16::try_from(bytes.len()).unwrap()).await.unwrap();
    stream.write_all(&bytes).await.unwrap();
}
