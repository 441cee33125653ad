//! Carries a WebSocket that a program has accepted. Pages keep theirs open for hours, so one that is silent holds no buffer.

use atoll_mesh::relay::relay_until_one_ends;
use http::header;
use pingora::http::ResponseHeader;

use super::kept::Upstream;
use super::{Failure, Sent, write_head};
use crate::connection::client::{Client, Share};
use crate::refusal::Refusal;

/// Returns when one side has closed it.
pub(super) async fn carry(
    client: &mut Client,
    upstream: Upstream,
    mut accepted: ResponseHeader,
    sent: &mut Sent,
) -> Result<(), Failure> {
    let (mut program, early) = upstream.into_parts();
    accepted.insert_header(header::CONNECTION, "Upgrade").map_err(|_| Refusal::Internal)?;
    let mut out = Vec::new();
    write_head(&accepted, &mut out);
    out.extend_from_slice(&early);
    *sent = Sent { status: 101, body_bytes: early.len() };
    client.send(&out).await.map_err(|_| Failure::ClientGone)?;
    drop((accepted, out, early));

    client.share(Share::Everything);
    client.rest();
    let before = client.written_bytes();
    let relayed = relay_until_one_ends(client, &mut program).await;
    sent.body_bytes += client.written_bytes().wrapping_sub(before);
    relayed.map_err(|_| Failure::CutShort)
}
