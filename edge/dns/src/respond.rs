//! Turns a query into a response, without I/O.

use hickory_proto::op::{Edns, Header, Message, MessageType, Metadata, OpCode, Query, ResponseCode};
use hickory_proto::rr::{DNSClass, RecordType};
use hickory_proto::serialize::binary::BinDecodable;

use crate::zone::{Answer, Zone};

/// Longer queries are not read. A question has at most 259 bytes, and the rest allows for EDNS options.
pub(crate) const QUERY_BYTES_MAX: u16 = 1232;
/// A UDP response is at most this many times as long as its query, which is also QUIC's limit.
pub(crate) const AMPLIFICATION_MAX: usize = 3;
/// Every client accepts this size, and no network fragments it.
const UDP_BYTES_MAX: usize = 512;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Transport {
    Tcp,
    /// The source address may be forged. `budget` is how many bytes the response may have beyond those of the query.
    Udp {
        budget: usize,
    },
}

/// Returns the response to `query`, or `None` if the packet must be ignored.
pub(crate) fn respond(zone: &Zone, query: &[u8], transport: Transport, rotation: usize) -> Option<Vec<u8>> {
    let mut response = build(zone, query, rotation)?;
    let Transport::Udp { budget } = transport else { return response.to_vec().ok() };
    let bytes_max =
        query.len().saturating_add(budget).min(query.len() * AMPLIFICATION_MAX).min(UDP_BYTES_MAX);
    loop {
        let bytes = response.to_vec().ok()?;
        if bytes.len() <= bytes_max {
            return Some(bytes);
        }
        // Any two addresses are a valid answer, and leave the client an alternative.
        let is_addresses = response
            .answers
            .iter()
            .all(|record| matches!(record.record_type(), RecordType::A | RecordType::AAAA));
        if !is_addresses || response.answers.len() <= 2 {
            break;
        }
        response.answers.pop();
    }
    // The client repeats the query over TCP, which proves its address.
    response.metadata.truncation = true;
    response.answers.clear();
    response.authorities.clear();
    response.to_vec().ok().filter(|bytes| bytes.len() <= query.len())
}

fn build(zone: &Zone, query: &[u8], rotation: usize) -> Option<Message> {
    let Header { metadata, counts } = Header::from_bytes(query).ok()?;
    // Answering a response could start a loop between two servers.
    if metadata.message_type != MessageType::Query {
        return None;
    }
    let mut response = Message::response(metadata.id, metadata.op_code);
    response.metadata = Metadata::response_from_request(&metadata);
    // The counts are checked first, because the decoder allocates for them. An IXFR query has one authority record.
    let is_plain =
        counts.queries == 1 && counts.answers == 0 && counts.authorities <= 1 && counts.additionals <= 2;
    let request = is_plain.then(|| Message::from_vec(query).ok()).flatten();
    let code = match request {
        _ if metadata.op_code != OpCode::Query => ResponseCode::NotImp,
        None => ResponseCode::FormErr,
        Some(request) => {
            let question = request.queries.first()?;
            response.add_query(question.clone());
            if request.edns.is_some() {
                let mut edns = Edns::new();
                edns.set_max_payload(QUERY_BYTES_MAX);
                response.set_edns(edns);
            }
            match request.version() {
                0 => answer(zone, question, rotation, &mut response),
                _ => ResponseCode::BADVERS,
            }
        }
    };
    response.metadata.response_code = code;
    Some(response)
}

/// Adds the records to `response`, and returns its code.
fn answer(zone: &Zone, question: &Query, rotation: usize, response: &mut Message) -> ResponseCode {
    let kind = match question.query_type() {
        _ if question.query_class() != DNSClass::IN => return ResponseCode::Refused,
        RecordType::AXFR | RecordType::IXFR => return ResponseCode::Refused,
        // RFC 8482 allows a single record set as the answer.
        RecordType::ANY => RecordType::A,
        kind => kind,
    };
    let (code, records) = match zone.answer(question.name(), kind, rotation) {
        Answer::OtherZone => return ResponseCode::Refused,
        Answer::Unknown => return ResponseCode::ServFail,
        Answer::NoSuchName => (ResponseCode::NXDomain, Vec::new()),
        Answer::Records(records) => (ResponseCode::NoError, records),
    };
    response.metadata.authoritative = true;
    if records.is_empty() {
        // The SOA record tells resolvers how long they may cache the negative answer.
        response.authorities.extend(zone.soa(question.name()));
    }
    response.answers = records;
    code
}
