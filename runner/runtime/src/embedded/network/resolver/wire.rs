//! Parses and encodes DNS messages. Pure.

use std::net::Ipv4Addr;

use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::A;
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use hickory_proto::serialize::binary::{BinEncodable, BinEncoder};

/// Short enough that a sandbox resolves a name again well before its pins expire.
const TTL_S_MAX: u32 = 300;
/// For the address of a linked sandbox, which may change with its next start.
const LINKED_TTL_S: u32 = 1;
/// Maximum size of a datagram without EDNS.
const PLAIN_BYTES_MAX: usize = 512;

pub(super) struct Question {
    id: u16,
    recursion_desired: bool,
    /// The largest datagram that the client accepts; `None` without EDNS.
    datagram_bytes_max: Option<u16>,
    pub(super) query: Query,
    /// Lowercase, without the trailing dot. Empty if it is not a valid hostname.
    pub(super) name: String,
}

/// The reason why a message is not a supported query.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ParseError {
    /// The message is dropped without a response.
    NotAQuery,
    Refuse {
        id: u16,
        op_code: OpCode,
        code: ResponseCode,
    },
}

pub(super) fn parse(bytes: &[u8]) -> Result<Question, ParseError> {
    let message = Message::from_vec(bytes).map_err(|_| ParseError::NotAQuery)?;
    let metadata = message.metadata;
    if metadata.message_type != MessageType::Query {
        return Err(ParseError::NotAQuery);
    }
    let refusal = |code| Err(ParseError::Refuse { id: metadata.id, op_code: metadata.op_code, code });
    if metadata.op_code != OpCode::Query {
        return refusal(ResponseCode::NotImp);
    }
    let [query] = message.queries.as_slice() else { return refusal(ResponseCode::FormErr) };
    if query.query_class != DNSClass::IN {
        return refusal(ResponseCode::NotImp);
    }
    Ok(Question {
        id: metadata.id,
        recursion_desired: metadata.recursion_desired,
        datagram_bytes_max: message.edns.as_ref().map(Edns::max_payload),
        name: host_name(&query.name).unwrap_or_default(),
        query: query.clone(),
    })
}

/// Returns `None` unless `name` is a valid hostname. DNS labels may contain any byte, even a dot, which is
/// unsafe for pattern matching and for `nft`.
fn host_name(name: &Name) -> Option<String> {
    let mut text = String::new();
    for label in name {
        if label.is_empty() || !label.iter().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_')) {
            return None;
        }
        if !text.is_empty() {
            text.push('.');
        }
        text.push_str(std::str::from_utf8(label).ok()?);
    }
    text.make_ascii_lowercase();
    Some(text)
}

impl Question {
    pub(super) fn bytes_max(&self, transport_bytes_max: usize) -> usize {
        if transport_bytes_max == usize::from(u16::MAX) {
            return transport_bytes_max;
        }
        self.datagram_bytes_max.map_or(PLAIN_BYTES_MAX, |bytes| usize::from(bytes).max(PLAIN_BYTES_MAX))
    }

    pub(super) fn error_response(&self, code: ResponseCode) -> Message {
        self.with_header(Message::error_msg(self.id, OpCode::Query, code))
    }

    /// Builds a NODATA response: the name may exist, but has no record of this type.
    pub(super) fn no_data(&self) -> Message {
        Message::response(self.id, OpCode::Query)
    }

    /// Builds a response with a linked sandbox's address.
    pub(super) fn linked_response(&self, address: Ipv4Addr) -> Message {
        let mut message = self.no_data();
        if self.query.query_type == RecordType::A {
            let name = self.query.name.clone();
            message.add_answer(Record::from_rdata(name, LINKED_TTL_S, RData::A(A(address))));
        }
        message
    }

    /// Builds the client's response from an upstream or locally generated one.
    pub(super) fn build_response(&self, resolved: Message) -> Message {
        let mut message = Message::error_msg(self.id, OpCode::Query, resolved.metadata.response_code);
        message.answers = resolved.answers;
        message.authorities = resolved.authorities;
        for record in message.answers.iter_mut().chain(&mut message.authorities) {
            record.ttl = record.ttl.min(TTL_S_MAX);
        }
        self.with_header(message)
    }

    fn with_header(&self, mut message: Message) -> Message {
        message.metadata.recursion_desired = self.recursion_desired;
        message.metadata.recursion_available = true;
        message.add_query(self.query.clone());
        if self.datagram_bytes_max.is_some() {
            let mut edns = Edns::new();
            edns.set_max_payload(super::UDP_BYTES_MAX as u16);
            message.set_edns(edns);
        }
        message
    }
}

/// Sets the truncation flag if not everything fits.
pub(super) fn encode(message: &Message, bytes_max: usize) -> Option<Vec<u8>> {
    let mut bytes = Vec::with_capacity(PLAIN_BYTES_MAX);
    let mut encoder = BinEncoder::new(&mut bytes);
    encoder.set_max_size(u16::try_from(bytes_max).unwrap_or(u16::MAX));
    message.emit(&mut encoder).ok()?;
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encode_query(name: &Name) -> Vec<u8> {
        let mut message = Message::query();
        message.add_query(Query::query(name.clone(), RecordType::A));
        message.to_vec().unwrap()
    }

    #[test]
    fn names_are_lowercased_and_validated() {
        let name = |labels: &[&[u8]]| Name::from_labels(labels.iter().copied()).unwrap();
        let parsed = |labels: &[&[u8]]| parse(&encode_query(&name(labels))).ok().unwrap().name;

        assert_eq!(parsed(&[b"WWW", b"a-b", b"Example", b"org"]), "www.a-b.example.org");
        assert_eq!(parsed(&[b"a.example", b"org"]), "");
        assert_eq!(parsed(&[b"a\"\n", b"org"]), "");
    }

    #[test]
    fn invalid_queries_are_rejected_or_dropped() {
        assert_eq!(parse(b"").err(), Some(ParseError::NotAQuery));
        assert_eq!(parse(&[0xff; 64]).err(), Some(ParseError::NotAQuery));
        let mut two = Message::query();
        two.add_query(Query::query(Name::root(), RecordType::A));
        two.add_query(Query::query(Name::root(), RecordType::A));
        let refused = parse(&two.to_vec().unwrap()).err();
        assert!(
            matches!(refused, Some(ParseError::Refuse { code: ResponseCode::FormErr, .. })),
            "{refused:?}"
        );
        let response = Message::response(1, OpCode::Query).to_vec().unwrap();
        assert_eq!(parse(&response).err(), Some(ParseError::NotAQuery));
    }

    #[test]
    fn large_responses_are_truncated_and_ttls_capped() {
        let name = Name::from_ascii("a.org.").unwrap();
        let question = parse(&encode_query(&name)).ok().unwrap();
        let mut resolved = Message::query();
        for host in 0..100 {
            let address = RData::A(A(Ipv4Addr::new(192, 0, 2, host)));
            resolved.add_answer(Record::from_rdata(name.clone(), 86_400, address));
        }
        let message = question.build_response(resolved);

        let short = encode(&message, question.bytes_max(super::super::UDP_BYTES_MAX)).unwrap();
        assert!(short.len() <= 512);
        let short = Message::from_vec(&short).unwrap();
        assert!(short.metadata.truncation && short.answers.len() < 100);
        let whole = encode(&message, question.bytes_max(usize::from(u16::MAX))).unwrap();
        let whole = Message::from_vec(&whole).unwrap();
        assert!(!whole.metadata.truncation && whole.answers.len() == 100);
        assert!(whole.answers.iter().all(|record| record.ttl == TTL_S_MAX));
    }
}
