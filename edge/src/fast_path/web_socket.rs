//! Tunnels a WebSocket after the upstream has accepted the upgrade. Browsers keep WebSockets open for hours,
//! so an idle tunnel holds no buffer.

use atoll_linger::{OnReset, ServerStream};
use atoll_mesh::relay::relay_until_one_ends;

use super::pool::Upstream;
use super::{Failure, Sent};
use crate::fast_path::framing::ReadLimit;
use crate::listener::client_stream::ClientStream;
use crate::message::Response;
use crate::message::fields::Name;

/// Sends the 101 response, then relays data until either side closes.
pub(super) async fn tunnel(
    client: &mut ClientStream,
    upstream: Upstream,
    mut accepted: Response,
    sent: &mut Sent,
) -> Result<(), Failure> {
    let (server, buffered) = upstream.into_parts();
    let mut server = ServerStream::new(server, OnReset::Eof);
    accepted.fields.set(Name::Connection, "Upgrade");
    let mut out = Vec::new();
    accepted.write(&mut out);
    out.extend_from_slice(&buffered);
    *sent = Sent { status: 101, body_bytes: buffered.len() };
    client.send(&out).await.map_err(|_| Failure::ClientGone)?;
    drop((accepted, out, buffered));

    client.set_read_limit(ReadLimit::Unlimited);
    client.release_buffer();
    let before = client.written_bytes();
    let relayed = relay_until_one_ends(client, &mut server).await;
    sent.body_bytes += client.written_bytes().wrapping_sub(before);
    relayed.map_err(|_| Failure::Truncated)
}
