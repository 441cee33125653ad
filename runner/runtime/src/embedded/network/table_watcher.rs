//! Detects when another program deletes the node's nftables table, as a reload of the host's firewall does.

use std::io;

use netlink_sys::{Socket, SocketAddr, protocols::NETLINK_NETFILTER};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::layout::Layout;
use super::nft;

const NFNLGRP_NFTABLES: u32 = 7;
/// `NFT_MSG_DELTABLE` in the subsystem `NFNL_SUBSYS_NFTABLES`.
const DELETE_TABLE: u16 = 0x0a02;

pub(super) struct TableWatcher {
    socket: AsyncFd<Socket>,
    table: String,
    /// Whether the table may have been deleted without a notification.
    has_gap: bool,
}

impl TableWatcher {
    pub(super) fn watch(layout: &Layout) -> io::Result<TableWatcher> {
        let mut socket = Socket::new(NETLINK_NETFILTER)?;
        socket.bind(&SocketAddr::new(0, 0))?;
        socket.add_membership(NFNLGRP_NFTABLES)?;
        socket.set_non_blocking(true)?;
        // As in `RouteWatcher`, this type cannot close or swap the registered descriptor.
        #[expect(deprecated)]
        let socket = AsyncFd::with_interest(socket, Interest::READABLE)?;
        Ok(TableWatcher { socket, table: layout.table(), has_gap: true })
    }

    /// Waits for the next deletion.
    pub(super) async fn deleted(&mut self) -> io::Result<()> {
        loop {
            match self.socket.get_ref().recv_from_full() {
                Ok((bytes, _)) if deletes_table(&bytes, &self.table) => return Ok(()),
                Ok(_) => tokio::task::yield_now().await,
                // This is not a deletion yet, because loading our own rules can also overflow the buffer.
                Err(error) if error.raw_os_error() == Some(libc::ENOBUFS) => self.has_gap = true,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    // After an overflow, the kernel drops notifications until the buffer is empty.
                    if std::mem::take(&mut self.has_gap) && self.is_missing().await {
                        return Ok(());
                    }
                    self.socket.readable().await?.clear_ready();
                }
                Err(error) => return Err(error),
            }
        }
    }

    async fn is_missing(&self) -> bool {
        matches!(nft::list(&["set", "inet", self.table.as_str(), "mesh_ports"]).await, Ok(None))
    }
}

/// Returns whether one of the datagram's netlink messages reports the table's deletion.
fn deletes_table(mut bytes: &[u8], table: &str) -> bool {
    while let Some(&[a, b, c, d, e, f]) = bytes.first_chunk::<6>() {
        let (length, kind) = (u32::from_ne_bytes([a, b, c, d]) as usize, u16::from_ne_bytes([e, f]));
        let (message, rest) = bytes.split_at(length.next_multiple_of(4).clamp(1, bytes.len()));
        if kind == DELETE_TABLE && message.windows(table.len()).any(|name| name == table.as_bytes()) {
            return true;
        }
        bytes = rest;
    }
    false
}
