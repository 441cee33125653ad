//! A sans-I/O multiplexer that presents several FUSE mounts to one server as a single mount.
//!
//! Each mount uses its own sandbox's UIDs, so the relay rewrites file owners in each response to that
//! sandbox's user.
//!
//! ```text
//!  kernel ─ mount 1 ─┐  request IDs are remapped     ┌─▶ server
//!  kernel ─ mount 2 ─┴─▶ responses are routed back ──┘
//! ```
//!
//! On unmount, the relay releases the mount's handles and forgets its nodes. Message layouts follow
//! `linux/fuse.h`, protocol 7.9 and later.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::{Duration, Instant};

/// Delay before an interrupted request fails with EINTR. A process cannot be killed or frozen until its
/// request completes, and freezing a sandbox times out after two seconds.
const INTERRUPT_TIMEOUT: Duration = Duration::from_millis(1_200);
/// The server is considered hung after this long. Copying a large object can take minutes.
const SERVER_TIMEOUT: Duration = Duration::from_secs(600);

const IN_HEADER_BYTES: usize = 40;
const OUT_HEADER_BYTES: usize = 16;
/// Offsets of `fuse_attr` in a `fuse_entry_out` and a `fuse_attr_out` response.
const ENTRY_ATTR_OFFSET: usize = OUT_HEADER_BYTES + 40;
const ATTR_OFFSET: usize = OUT_HEADER_BYTES + 16;
const UID_OFFSET: usize = 68;
const ENTRY_BYTES: usize = 128;
/// The READDIRPLUS flags. We disable them, because each entry's attributes would need rewriting.
const READ_DIRECTORY_PLUS: u32 = 3 << 13;

mod operation {
    pub const LOOKUP: u32 = 1;
    pub const FORGET: u32 = 2;
    pub const GETATTR: u32 = 3;
    pub const SETATTR: u32 = 4;
    pub const SYMLINK: u32 = 6;
    pub const MKNOD: u32 = 8;
    pub const MKDIR: u32 = 9;
    pub const LINK: u32 = 13;
    pub const OPEN: u32 = 14;
    pub const RELEASE: u32 = 18;
    pub const SETXATTR: u32 = 21;
    pub const REMOVEXATTR: u32 = 24;
    pub const INIT: u32 = 26;
    pub const OPENDIR: u32 = 27;
    pub const RELEASEDIR: u32 = 29;
    pub const CREATE: u32 = 35;
    pub const INTERRUPT: u32 = 36;
    pub const DESTROY: u32 = 38;
    pub const BATCH_FORGET: u32 = 42;
}
use operation::*;

#[derive(Debug, Default)]
pub(super) struct Relay {
    handshake: Handshake,
    mounts: BTreeMap<u64, Mount>,
    pending: HashMap<u64, PendingRequest>,
    /// Lookup counts that the server holds but no mount does. The server handles requests concurrently and
    /// rejects a RELEASE for a node that it has just forgotten, so FORGET is deferred until the node has no
    /// pending requests.
    deferred_forgets: HashMap<u64, u64>,
    last_id: u64,
}

/// State of the INIT handshake. Every mount sends the same INIT, but the server expects only one.
#[derive(Debug, Default)]
enum Handshake {
    #[default]
    NotStarted,
    /// The mount and request IDs that are waiting for the response.
    InProgress(Vec<(u64, u64)>),
    Complete(Vec<u8>),
}

#[derive(Debug)]
struct Mount {
    /// The sandbox UID that owns all files.
    owner: u32,
    /// The kernel's lookup count for each node.
    nodes: HashMap<u64, u64>,
    /// Open files and directories, by the server's file handle.
    open: HashMap<u64, OpenHandle>,
}

#[derive(Debug, Clone, Copy)]
struct OpenHandle {
    node: u64,
    close: u32,
}

#[derive(Debug)]
struct PendingRequest {
    /// The originating mount and request ID, or `None` if the request was abandoned or came from the relay.
    origin: Option<(u64, u64)>,
    operation: u32,
    node: u64,
    sent_at: Instant,
    interrupted_at: Option<Instant>,
}

/// The action to take for a kernel request.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum RequestAction {
    Forward,
    Respond(Vec<u8>),
    Drop,
}

/// The action to take for a server response.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ResponseAction {
    Forward { mount: u64 },
    Messages(Vec<Message>),
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Message {
    ToMount(u64, Vec<u8>),
    ToServer(Vec<u8>),
}

impl Relay {
    pub(super) fn add_mount(&mut self, mount: u64, owner: u32) {
        self.mounts.insert(mount, Mount { owner, nodes: HashMap::new(), open: HashMap::new() });
    }

    /// Removes an unmounted or disconnected mount. Returns the cleanup requests to send to the server.
    pub(super) fn remove_mount(&mut self, mount: u64, now: Instant) -> Vec<Vec<u8>> {
        for pending in self
            .pending
            .values_mut()
            .filter(|pending| pending.origin.is_some_and(|(origin, _)| origin == mount))
        {
            pending.origin = None;
        }
        if let Handshake::InProgress(waiting) = &mut self.handshake {
            waiting.retain(|(origin, _)| *origin != mount);
        }
        let Some(Mount { nodes, open, .. }) = self.mounts.remove(&mount) else { return Vec::new() };
        for (node, count) in nodes {
            *self.deferred_forgets.entry(node).or_default() += count;
        }
        open.into_iter().map(|(file, open)| self.close(file, open, now)).collect()
    }

    pub(super) fn has_mounts(&self) -> bool {
        !self.mounts.is_empty()
    }

    /// Returns whether any request, such as a RELEASE, is still in flight.
    pub(super) fn is_busy(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Handles a kernel request, rewriting its ID to be unique across mounts.
    pub(super) fn handle_request(&mut self, mount: u64, request: &mut [u8], now: Instant) -> RequestAction {
        let (Some(operation), Some(unique), Some(node)) =
            (u32_at(request, 4), u64_at(request, 8), u64_at(request, 16))
        else {
            return RequestAction::Drop;
        };
        let Some(state) = self.mounts.get_mut(&mount) else { return RequestAction::Drop };
        match operation {
            INIT => return self.handle_init(mount, unique, request, now),
            INTERRUPT => {
                let target = u64_at(request, IN_HEADER_BYTES).map(|unique| (mount, unique));
                if let Some(pending) =
                    self.pending.values_mut().find(|pending| target.is_some() && pending.origin == target)
                {
                    pending.interrupted_at.get_or_insert(now);
                }
                return RequestAction::Drop;
            }
            DESTROY => return RequestAction::Respond(status_response(unique, 0)),
            // Objects have no xattrs. After ENOSYS, the kernel stops sending these requests.
            SETXATTR..=REMOVEXATTR => return RequestAction::Respond(status_response(unique, libc::ENOSYS)),
            FORGET => state.forget(node, u64_at(request, IN_HEADER_BYTES).unwrap_or_default()),
            BATCH_FORGET => {
                for entry in request.get(IN_HEADER_BYTES + 8..).unwrap_or_default().chunks_exact(16) {
                    state.forget(u64_at(entry, 0).unwrap_or_default(), u64_at(entry, 8).unwrap_or_default());
                }
            }
            RELEASE | RELEASEDIR => {
                state.open.remove(&u64_at(request, IN_HEADER_BYTES).unwrap_or_default());
            }
            _ => {}
        }
        let id = match operation {
            FORGET | BATCH_FORGET => self.next_id(),
            _ => self.track(Some((mount, unique)), operation, node, now),
        };
        put(request, 8, &id.to_ne_bytes());
        RequestAction::Forward
    }

    fn handle_init(&mut self, mount: u64, unique: u64, request: &mut [u8], now: Instant) -> RequestAction {
        match &mut self.handshake {
            Handshake::NotStarted => {
                self.handshake = Handshake::InProgress(vec![(mount, unique)]);
                if let Some(flags) = u32_at(request, IN_HEADER_BYTES + 12) {
                    put(request, IN_HEADER_BYTES + 12, &(flags & !READ_DIRECTORY_PLUS).to_ne_bytes());
                }
                let id = self.track(None, INIT, 0, now);
                put(request, 8, &id.to_ne_bytes());
                RequestAction::Forward
            }
            Handshake::InProgress(waiting) => {
                waiting.push((mount, unique));
                RequestAction::Drop
            }
            Handshake::Complete(response) => RequestAction::Respond(with_id(response, unique)),
        }
    }

    /// Handles a server response, restoring the kernel's request ID and rewriting file owners.
    pub(super) fn handle_response(&mut self, response: &mut [u8], now: Instant) -> ResponseAction {
        let nothing = ResponseAction::Messages(Vec::new());
        let (Some(error), Some(id)) = (u32_at(response, 4), u64_at(response, 8)) else { return nothing };
        // Ignore unsolicited notifications. They concern caches, which expire quickly anyway.
        let Some(PendingRequest { origin, operation, node, .. }) = self.pending.remove(&id) else {
            return nothing;
        };
        if operation == INIT {
            let handshake = Handshake::Complete(response.to_vec());
            let Handshake::InProgress(waiting) = std::mem::replace(&mut self.handshake, handshake) else {
                return nothing;
            };
            let to_message = |(mount, unique)| Message::ToMount(mount, with_id(response, unique));
            return ResponseAction::Messages(waiting.into_iter().map(to_message).collect());
        }
        let effects = if error == 0 { Effects::parse(operation, node, response) } else { Effects::default() };
        let Some((mount, unique)) = origin else { return ResponseAction::Messages(self.undo(effects, now)) };
        let Some(state) = self.mounts.get_mut(&mount) else {
            return ResponseAction::Messages(self.undo(effects, now));
        };
        if let Some(node) = effects.node {
            *state.nodes.entry(node).or_default() += 1;
        }
        state.open.extend(effects.open);
        if let Some(offset) = effects.attributes {
            put(response, offset + UID_OFFSET, &state.owner.to_ne_bytes());
            put(response, offset + UID_OFFSET + 4, &state.owner.to_ne_bytes());
        }
        put(response, 8, &unique.to_ne_bytes());
        ResponseAction::Forward { mount }
    }

    /// Fails overdue interrupted requests and sends deferred FORGETs. Returns an error if the server is hung.
    pub(super) fn tick(&mut self, now: Instant) -> Result<Vec<Message>, ServerTimeout> {
        let mut messages = Vec::new();
        for pending in self.pending.values_mut() {
            if now - pending.sent_at > SERVER_TIMEOUT {
                return Err(ServerTimeout);
            }
            if pending.interrupted_at.is_some_and(|interrupted_at| now - interrupted_at > INTERRUPT_TIMEOUT)
                && let Some((mount, unique)) = pending.origin.take()
            {
                messages.push(Message::ToMount(mount, status_response(unique, libc::EINTR)));
            }
        }
        let in_use: HashSet<u64> = self.pending.values().map(|pending| pending.node).collect();
        let unused: Vec<_> = self.deferred_forgets.extract_if(|node, _| !in_use.contains(node)).collect();
        messages.extend(unused.into_iter().map(|(node, count)| Message::ToServer(self.forget(node, count))));
        Ok(messages)
    }

    fn undo(&mut self, effects: Effects, now: Instant) -> Vec<Message> {
        if let Some(node) = effects.node {
            *self.deferred_forgets.entry(node).or_default() += 1;
        }
        effects.open.into_iter().map(|(file, open)| Message::ToServer(self.close(file, open, now))).collect()
    }

    fn close(&mut self, file: u64, open: OpenHandle, now: Instant) -> Vec<u8> {
        let id = self.track(None, open.close, open.node, now);
        // The flags and lock owner are unused.
        request(open.close, id, open.node, &[file, 0, 0])
    }

    fn forget(&mut self, node: u64, count: u64) -> Vec<u8> {
        request(FORGET, self.next_id(), node, &[count])
    }

    fn track(&mut self, origin: Option<(u64, u64)>, operation: u32, node: u64, sent_at: Instant) -> u64 {
        let id = self.next_id();
        self.pending.insert(id, PendingRequest { origin, operation, node, sent_at, interrupted_at: None });
        id
    }

    fn next_id(&mut self) -> u64 {
        // Use even IDs, as the kernel does.
        self.last_id += 2;
        self.last_id
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct ServerTimeout;

impl Mount {
    fn forget(&mut self, node: u64, count: u64) {
        if let Some(remaining) = self.nodes.get_mut(&node) {
            *remaining = remaining.saturating_sub(count);
            if *remaining == 0 {
                self.nodes.remove(&node);
            }
        }
    }
}

/// The node reference and file handle that a response creates, and the offset of its attributes.
#[derive(Debug, Default)]
struct Effects {
    node: Option<u64>,
    open: Option<(u64, OpenHandle)>,
    attributes: Option<usize>,
}

impl Effects {
    fn parse(operation: u32, node: u64, response: &[u8]) -> Effects {
        // Node ID 0 is a cacheable negative entry.
        let entry = || u64_at(response, OUT_HEADER_BYTES).filter(|node| *node != 0);
        let open = |offset, node, close| Some((u64_at(response, offset)?, OpenHandle { node, close }));
        match operation {
            LOOKUP | SYMLINK | MKNOD | MKDIR | LINK => {
                Effects { node: entry(), open: None, attributes: Some(ENTRY_ATTR_OFFSET) }
            }
            CREATE => Effects {
                node: entry(),
                open: entry().and_then(|node| open(OUT_HEADER_BYTES + ENTRY_BYTES, node, RELEASE)),
                attributes: Some(ENTRY_ATTR_OFFSET),
            },
            OPEN => Effects { open: open(OUT_HEADER_BYTES, node, RELEASE), ..Effects::default() },
            OPENDIR => Effects { open: open(OUT_HEADER_BYTES, node, RELEASEDIR), ..Effects::default() },
            GETATTR | SETATTR => Effects { attributes: Some(ATTR_OFFSET), ..Effects::default() },
            _ => Effects::default(),
        }
    }
}

fn status_response(unique: u64, error: i32) -> Vec<u8> {
    let mut response = (OUT_HEADER_BYTES as u32).to_ne_bytes().to_vec();
    response.extend((-error).to_ne_bytes());
    response.extend(unique.to_ne_bytes());
    response
}

fn with_id(response: &[u8], unique: u64) -> Vec<u8> {
    let mut response = response.to_vec();
    put(&mut response, 8, &unique.to_ne_bytes());
    response
}

fn request(operation: u32, id: u64, node: u64, body: &[u64]) -> Vec<u8> {
    let mut request = vec![0; IN_HEADER_BYTES + body.len() * 8];
    let length = request.len() as u32;
    put(&mut request, 0, &length.to_ne_bytes());
    put(&mut request, 4, &operation.to_ne_bytes());
    put(&mut request, 8, &id.to_ne_bytes());
    put(&mut request, 16, &node.to_ne_bytes());
    for (index, value) in body.iter().enumerate() {
        put(&mut request, IN_HEADER_BYTES + index * 8, &value.to_ne_bytes());
    }
    request
}

fn u32_at(message: &[u8], offset: usize) -> Option<u32> {
    Some(u32::from_ne_bytes(message.get(offset..offset + 4)?.try_into().ok()?))
}

fn u64_at(message: &[u8], offset: usize) -> Option<u64> {
    Some(u64::from_ne_bytes(message.get(offset..offset + 8)?.try_into().ok()?))
}

/// Writes `value` at `offset`. Does nothing if the message is too short.
fn put(message: &mut [u8], offset: usize, value: &[u8]) {
    if let Some(target) = message.get_mut(offset..offset + value.len()) {
        target.copy_from_slice(value);
    }
}

#[cfg(test)]
mod tests;
