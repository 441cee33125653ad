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
const INTERRUPTED_FOR: Duration = Duration::from_millis(1_200);
/// The server is considered hung after this long. Copying a large object can take minutes.
const SILENT_FOR: Duration = Duration::from_secs(600);

const HEADER_BYTES: usize = 40;
const ANSWER_BYTES: usize = 16;
/// Offsets of `fuse_attr` in a `fuse_entry_out` and a `fuse_attr_out` response.
const ATTRIBUTES_OF_ENTRY: usize = ANSWER_BYTES + 40;
const ATTRIBUTES_ALONE: usize = ANSWER_BYTES + 16;
const OWNER_IN_ATTRIBUTES: usize = 68;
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
    greeting: Greeting,
    mounts: BTreeMap<u64, Mount>,
    asked: HashMap<u64, Asked>,
    /// Lookup counts that the server holds but no mount does. The server handles requests concurrently and
    /// rejects a RELEASE for a node that it has just forgotten, so FORGET is deferred until the node has no
    /// pending requests.
    unknown: HashMap<u64, u64>,
    last_number: u64,
}

/// State of the INIT handshake. Every mount sends the same INIT, but the server expects only one.
#[derive(Debug, Default)]
enum Greeting {
    #[default]
    Unsaid,
    /// The mount and request IDs that are waiting for the response.
    Said(Vec<(u64, u64)>),
    Answered(Vec<u8>),
}

#[derive(Debug)]
struct Mount {
    /// The sandbox UID that owns all files.
    owner: u32,
    /// The kernel's lookup count for each node.
    nodes: HashMap<u64, u64>,
    /// Open files and directories, by the server's file handle.
    open: HashMap<u64, Open>,
}

#[derive(Debug, Clone, Copy)]
struct Open {
    node: u64,
    close: u32,
}

#[derive(Debug)]
struct Asked {
    /// The originating mount and request ID, or `None` if the request was abandoned or came from the relay.
    by: Option<(u64, u64)>,
    operation: u32,
    node: u64,
    at: Instant,
    interrupted_at: Option<Instant>,
}

/// The action to take for a kernel request.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Request {
    Pass,
    Answer(Vec<u8>),
    Drop,
}

/// The action to take for a server response.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Answer {
    Pass { mount: u64 },
    Messages(Vec<Message>),
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Message {
    ToMount(u64, Vec<u8>),
    ToServer(Vec<u8>),
}

impl Relay {
    pub(super) fn enter(&mut self, mount: u64, owner: u32) {
        self.mounts.insert(mount, Mount { owner, nodes: HashMap::new(), open: HashMap::new() });
    }

    /// Removes an unmounted or disconnected mount. Returns the cleanup requests to send to the server.
    pub(super) fn leave(&mut self, mount: u64, now: Instant) -> Vec<Vec<u8>> {
        for asked in self.asked.values_mut().filter(|asked| asked.by.is_some_and(|(by, _)| by == mount)) {
            asked.by = None;
        }
        if let Greeting::Said(waiting) = &mut self.greeting {
            waiting.retain(|(by, _)| *by != mount);
        }
        let Some(Mount { nodes, open, .. }) = self.mounts.remove(&mount) else { return Vec::new() };
        for (node, times) in nodes {
            *self.unknown.entry(node).or_default() += times;
        }
        open.into_iter().map(|(file, open)| self.close(file, open, now)).collect()
    }

    pub(super) fn has_mounts(&self) -> bool {
        !self.mounts.is_empty()
    }

    /// Returns whether any request, such as a RELEASE, is still in flight.
    pub(super) fn is_busy(&self) -> bool {
        !self.asked.is_empty()
    }

    /// Handles a kernel request, rewriting its ID to be unique across mounts.
    pub(super) fn request(&mut self, mount: u64, request: &mut [u8], now: Instant) -> Request {
        let (Some(operation), Some(unique), Some(node)) =
            (u32_at(request, 4), u64_at(request, 8), u64_at(request, 16))
        else {
            return Request::Drop;
        };
        let Some(of) = self.mounts.get_mut(&mount) else { return Request::Drop };
        match operation {
            INIT => return self.greet(mount, unique, request, now),
            INTERRUPT => {
                let which = u64_at(request, HEADER_BYTES).map(|unique| (mount, unique));
                if let Some(asked) =
                    self.asked.values_mut().find(|asked| which.is_some() && asked.by == which)
                {
                    asked.interrupted_at.get_or_insert(now);
                }
                return Request::Drop;
            }
            DESTROY => return Request::Answer(answer(unique, 0)),
            // Objects have no xattrs. After ENOSYS, the kernel stops sending these requests.
            SETXATTR..=REMOVEXATTR => return Request::Answer(answer(unique, libc::ENOSYS)),
            FORGET => of.forgets(node, u64_at(request, HEADER_BYTES).unwrap_or_default()),
            BATCH_FORGET => {
                for one in request.get(HEADER_BYTES + 8..).unwrap_or_default().chunks_exact(16) {
                    of.forgets(u64_at(one, 0).unwrap_or_default(), u64_at(one, 8).unwrap_or_default());
                }
            }
            RELEASE | RELEASEDIR => {
                of.open.remove(&u64_at(request, HEADER_BYTES).unwrap_or_default());
            }
            _ => {}
        }
        let number = match operation {
            FORGET | BATCH_FORGET => self.next_number(),
            _ => self.note(Some((mount, unique)), operation, node, now),
        };
        put(request, 8, &number.to_ne_bytes());
        Request::Pass
    }

    fn greet(&mut self, mount: u64, unique: u64, request: &mut [u8], now: Instant) -> Request {
        match &mut self.greeting {
            Greeting::Unsaid => {
                self.greeting = Greeting::Said(vec![(mount, unique)]);
                if let Some(flags) = u32_at(request, HEADER_BYTES + 12) {
                    put(request, HEADER_BYTES + 12, &(flags & !READ_DIRECTORY_PLUS).to_ne_bytes());
                }
                let number = self.note(None, INIT, 0, now);
                put(request, 8, &number.to_ne_bytes());
                Request::Pass
            }
            Greeting::Said(waiting) => {
                waiting.push((mount, unique));
                Request::Drop
            }
            Greeting::Answered(answer) => Request::Answer(numbered(answer, unique)),
        }
    }

    /// Handles a server response, restoring the kernel's request ID and rewriting file owners.
    pub(super) fn answer(&mut self, answer: &mut [u8], now: Instant) -> Answer {
        let nothing = Answer::Messages(Vec::new());
        let (Some(error), Some(number)) = (u32_at(answer, 4), u64_at(answer, 8)) else { return nothing };
        // Ignore unsolicited notifications. They concern caches, which expire quickly anyway.
        let Some(Asked { by, operation, node, .. }) = self.asked.remove(&number) else { return nothing };
        if operation == INIT {
            let greeting = Greeting::Answered(answer.to_vec());
            let Greeting::Said(waiting) = std::mem::replace(&mut self.greeting, greeting) else {
                return nothing;
            };
            let tell = |(mount, unique)| Message::ToMount(mount, numbered(answer, unique));
            return Answer::Messages(waiting.into_iter().map(tell).collect());
        }
        let made = if error == 0 { Made::by(operation, node, answer) } else { Made::default() };
        let Some((mount, unique)) = by else { return Answer::Messages(self.undo(made, now)) };
        let Some(of) = self.mounts.get_mut(&mount) else { return Answer::Messages(self.undo(made, now)) };
        if let Some(node) = made.node {
            *of.nodes.entry(node).or_default() += 1;
        }
        of.open.extend(made.open);
        if let Some(at) = made.attributes {
            put(answer, at + OWNER_IN_ATTRIBUTES, &of.owner.to_ne_bytes());
            put(answer, at + OWNER_IN_ATTRIBUTES + 4, &of.owner.to_ne_bytes());
        }
        put(answer, 8, &unique.to_ne_bytes());
        Answer::Pass { mount }
    }

    /// Fails overdue interrupted requests and sends deferred FORGETs. Returns an error if the server is hung.
    pub(super) fn overdue(&mut self, now: Instant) -> Result<Vec<Message>, Silent> {
        let mut answers = Vec::new();
        for asked in self.asked.values_mut() {
            if now - asked.at > SILENT_FOR {
                return Err(Silent);
            }
            if asked.interrupted_at.is_some_and(|at| now - at > INTERRUPTED_FOR)
                && let Some((mount, unique)) = asked.by.take()
            {
                answers.push(Message::ToMount(mount, answer(unique, libc::EINTR)));
            }
        }
        let in_use: HashSet<u64> = self.asked.values().map(|asked| asked.node).collect();
        let unused: Vec<_> = self.unknown.extract_if(|node, _| !in_use.contains(node)).collect();
        answers.extend(unused.into_iter().map(|(node, times)| Message::ToServer(self.forget(node, times))));
        Ok(answers)
    }

    fn undo(&mut self, made: Made, now: Instant) -> Vec<Message> {
        if let Some(node) = made.node {
            *self.unknown.entry(node).or_default() += 1;
        }
        made.open.into_iter().map(|(file, open)| Message::ToServer(self.close(file, open, now))).collect()
    }

    fn close(&mut self, file: u64, open: Open, now: Instant) -> Vec<u8> {
        let number = self.note(None, open.close, open.node, now);
        // The flags and lock owner are unused.
        request(open.close, number, open.node, &[file, 0, 0])
    }

    fn forget(&mut self, node: u64, times: u64) -> Vec<u8> {
        request(FORGET, self.next_number(), node, &[times])
    }

    fn note(&mut self, by: Option<(u64, u64)>, operation: u32, node: u64, at: Instant) -> u64 {
        let number = self.next_number();
        self.asked.insert(number, Asked { by, operation, node, at, interrupted_at: None });
        number
    }

    fn next_number(&mut self) -> u64 {
        // Use even IDs, as the kernel does.
        self.last_number += 2;
        self.last_number
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Silent;

impl Mount {
    fn forgets(&mut self, node: u64, times: u64) {
        if let Some(left) = self.nodes.get_mut(&node) {
            *left = left.saturating_sub(times);
            if *left == 0 {
                self.nodes.remove(&node);
            }
        }
    }
}

/// The node reference and file handle that a response creates, and the offset of its attributes.
#[derive(Debug, Default)]
struct Made {
    node: Option<u64>,
    open: Option<(u64, Open)>,
    attributes: Option<usize>,
}

impl Made {
    fn by(operation: u32, node: u64, answer: &[u8]) -> Made {
        // Node ID 0 is a cacheable negative entry.
        let entry = || u64_at(answer, ANSWER_BYTES).filter(|node| *node != 0);
        let open = |at, node, close| Some((u64_at(answer, at)?, Open { node, close }));
        match operation {
            LOOKUP | SYMLINK | MKNOD | MKDIR | LINK => {
                Made { node: entry(), open: None, attributes: Some(ATTRIBUTES_OF_ENTRY) }
            }
            CREATE => Made {
                node: entry(),
                open: entry().and_then(|node| open(ANSWER_BYTES + ENTRY_BYTES, node, RELEASE)),
                attributes: Some(ATTRIBUTES_OF_ENTRY),
            },
            OPEN => Made { open: open(ANSWER_BYTES, node, RELEASE), ..Made::default() },
            OPENDIR => Made { open: open(ANSWER_BYTES, node, RELEASEDIR), ..Made::default() },
            GETATTR | SETATTR => Made { attributes: Some(ATTRIBUTES_ALONE), ..Made::default() },
            _ => Made::default(),
        }
    }
}

fn answer(unique: u64, error: i32) -> Vec<u8> {
    let mut answer = (ANSWER_BYTES as u32).to_ne_bytes().to_vec();
    answer.extend((-error).to_ne_bytes());
    answer.extend(unique.to_ne_bytes());
    answer
}

fn numbered(answer: &[u8], unique: u64) -> Vec<u8> {
    let mut answer = answer.to_vec();
    put(&mut answer, 8, &unique.to_ne_bytes());
    answer
}

fn request(operation: u32, number: u64, node: u64, body: &[u64]) -> Vec<u8> {
    let mut request = vec![0; HEADER_BYTES + body.len() * 8];
    let length = request.len() as u32;
    put(&mut request, 0, &length.to_ne_bytes());
    put(&mut request, 4, &operation.to_ne_bytes());
    put(&mut request, 8, &number.to_ne_bytes());
    put(&mut request, 16, &node.to_ne_bytes());
    for (place, value) in body.iter().enumerate() {
        put(&mut request, HEADER_BYTES + place * 8, &value.to_ne_bytes());
    }
    request
}

fn u32_at(message: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_ne_bytes(message.get(at..at + 4)?.try_into().ok()?))
}

fn u64_at(message: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_ne_bytes(message.get(at..at + 8)?.try_into().ok()?))
}

/// Writes `value` at `offset`. Does nothing if the message is too short.
fn put(message: &mut [u8], at: usize, value: &[u8]) {
    if let Some(place) = message.get_mut(at..at + value.len()) {
        place.copy_from_slice(value);
    }
}

#[cfg(test)]
mod tests;
