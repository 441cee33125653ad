//! Requests to the kernel about devices, addresses, routes and connections. Blocking and without tokio, so that a
//! single-threaded process can use it too.

use std::io;
use std::marker::PhantomData;
use std::time::Duration;

use netlink_packet_core::{
    NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST, NetlinkDeserializable, NetlinkHeader, NetlinkMessage,
    NetlinkPayload, NetlinkSerializable,
};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_sys::{Socket, SocketAddr, protocols::NETLINK_ROUTE};
use rustix::net::sockopt::{Timeout, set_socket_timeout};

/// The kernel responds synchronously, so a longer wait means that its lock is contended.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Stays bound to the network namespace that the thread was in when it was opened.
pub(crate) struct Netlink<M> {
    socket: Socket,
    sequence: u32,
    messages: PhantomData<M>,
}

pub(crate) type Rtnetlink = Netlink<RouteNetlinkMessage>;

/// A message and its flags beyond REQUEST and ACK.
pub(crate) type Request<M = RouteNetlinkMessage> = (M, u16);

impl Rtnetlink {
    pub(crate) fn open() -> io::Result<Rtnetlink> {
        Netlink::connect(NETLINK_ROUTE)
    }
}

impl<M: NetlinkSerializable + NetlinkDeserializable> Netlink<M> {
    pub(crate) fn connect(protocol: isize) -> io::Result<Netlink<M>> {
        let socket = Socket::new(protocol)?;
        socket.connect(&SocketAddr::new(0, 0))?;
        set_socket_timeout(&socket, Timeout::Recv, Some(RESPONSE_TIMEOUT))?;
        // Errors are returned without a copy of the request.
        socket.set_cap_ack(true)?;
        Ok(Netlink { socket, sequence: 0, messages: PhantomData })
    }

    pub(crate) fn into_socket(self) -> Socket {
        self.socket
    }

    /// Sends all requests in one system call; the kernel handles them in order. A failed one does not stop the others.
    /// Returns the first error.
    pub(crate) fn perform(&mut self, requests: Vec<Request<M>>) -> io::Result<()> {
        let mut bytes = Vec::with_capacity(1024);
        let first = self.sequence.wrapping_add(1);
        for (message, flags) in requests {
            self.append(&mut bytes, message, NLM_F_ACK | flags);
        }
        let last = self.sequence;
        self.socket.send(&bytes, 0)?;
        let mut outcome = Ok(());
        let mut pending = last.wrapping_sub(first).wrapping_add(1);
        while pending > 0 {
            self.receive(|sequence, payload| {
                if sequence.wrapping_sub(first) > last.wrapping_sub(first) {
                    return; // A response to an earlier call that timed out.
                }
                if let NetlinkPayload::Error(error) = payload {
                    pending = pending.saturating_sub(1);
                    if error.code.is_some() && outcome.is_ok() {
                        outcome = Err(error.to_io());
                    }
                }
            })?;
        }
        outcome
    }

    pub(crate) fn dump(&mut self, message: M) -> io::Result<Vec<M>> {
        let mut bytes = Vec::new();
        self.append(&mut bytes, message, NLM_F_DUMP);
        let request_sequence = self.sequence;
        self.socket.send(&bytes, 0)?;
        let mut found = Vec::new();
        let mut end = None;
        while end.is_none() {
            self.receive(|sequence, payload| match payload {
                _ if sequence != request_sequence => {}
                NetlinkPayload::InnerMessage(message) => found.push(message),
                NetlinkPayload::Done(_) => end = Some(Ok(())),
                NetlinkPayload::Error(error) => end = Some(Err(error.to_io())),
                _ => {}
            })?;
        }
        end.unwrap_or(Ok(())).map(|()| found)
    }

    fn append(&mut self, bytes: &mut Vec<u8>, message: M, flags: u16) {
        self.sequence = self.sequence.wrapping_add(1);
        let mut header = NetlinkHeader::default();
        header.sequence_number = self.sequence;
        header.flags = NLM_F_REQUEST | flags;
        let mut packet = NetlinkMessage::new(header, NetlinkPayload::InnerMessage(message));
        packet.finalize();
        let (from, length) = (bytes.len(), packet.buffer_len());
        bytes.resize(from + length.next_multiple_of(4), 0);
        packet.serialize(&mut bytes[from..from + length]);
    }

    fn receive(&self, mut handle: impl FnMut(u32, NetlinkPayload<M>)) -> io::Result<()> {
        let (bytes, _) = self.socket.recv_from_full()?;
        let mut rest = bytes.as_slice();
        while !rest.is_empty() {
            let message = NetlinkMessage::<M>::deserialize(rest)
                .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error.to_string()))?;
            let length = (message.header.length as usize).next_multiple_of(4).min(rest.len());
            if length == 0 {
                break;
            }
            handle(message.header.sequence_number, message.payload);
            rest = &rest[length..];
        }
        Ok(())
    }
}
