use super::*;

/// A relay with two mounts and a simulated server that has one file.
struct Fixture {
    relay: Relay,
    now: Instant,
}

const FILE: u64 = 7;
const HANDLE: u64 = 70;

impl Fixture {
    fn new() -> Fixture {
        let mut fixture = Fixture { relay: Relay::default(), now: Instant::now() };
        fixture.relay.add_mount(1, 1000);
        fixture.relay.add_mount(2, 0);
        fixture
    }

    /// Sends a request and returns its server-side ID.
    fn send(&mut self, mount: u64, operation: u32, unique: u64, node: u64, body: &[u64]) -> u64 {
        let mut message = request(operation, unique, node, body);
        assert_eq!(self.relay.handle_request(mount, &mut message, self.now), RequestAction::Forward);
        u64_at(&message, 8).unwrap()
    }

    fn entry(id: u64) -> Vec<u8> {
        let mut entry = status_response(id, 0);
        entry.resize(OUT_HEADER_BYTES + ENTRY_BYTES, 9);
        put(&mut entry, OUT_HEADER_BYTES, &FILE.to_ne_bytes());
        entry
    }

    fn opened(id: u64) -> Vec<u8> {
        let mut opened = status_response(id, 0);
        opened.extend(HANDLE.to_ne_bytes());
        opened.extend([0; 8]);
        opened
    }

    fn respond(&mut self, mut message: Vec<u8>) -> (ResponseAction, Vec<u8>) {
        (self.relay.handle_response(&mut message, self.now), message)
    }
}

fn owner(entry: &[u8]) -> (u32, u32) {
    let at = ENTRY_ATTR_OFFSET + UID_OFFSET;
    (u32_at(entry, at).unwrap(), u32_at(entry, at + 4).unwrap())
}

#[test]
fn responses_are_routed_and_owned_per_mount() {
    let mut fixture = Fixture::new();

    let (first, second) = (fixture.send(1, LOOKUP, 10, 1, &[]), fixture.send(2, LOOKUP, 10, 1, &[]));
    assert_ne!(first, second);

    for (id, mount, user) in [(second, 2, 0), (first, 1, 1000)] {
        let (action, entry) = fixture.respond(Fixture::entry(id));
        assert_eq!(action, ResponseAction::Forward { mount });
        assert_eq!((u64_at(&entry, 8), owner(&entry)), (Some(10), (user, user)));
    }
    assert!(!fixture.relay.is_busy());
}

#[test]
fn init_is_forwarded_only_once() {
    let mut fixture = Fixture::new();
    let mut init = request(INIT, 2, 0, &[0, u64::MAX]);
    assert_eq!(fixture.relay.handle_request(1, &mut init, fixture.now), RequestAction::Forward);
    let flags = u32_at(&init, IN_HEADER_BYTES + 12).unwrap();
    assert_eq!(flags, !READ_DIRECTORY_PLUS);
    let again = |fixture: &mut Fixture, mount| {
        fixture.relay.handle_request(mount, &mut request(INIT, 4, 0, &[0, u64::MAX]), fixture.now)
    };
    assert_eq!(again(&mut fixture, 2), RequestAction::Drop);

    let (action, _) = fixture.respond(status_response(u64_at(&init, 8).unwrap(), 0));

    let both = vec![Message::ToMount(1, status_response(2, 0)), Message::ToMount(2, status_response(4, 0))];
    assert_eq!(action, ResponseAction::Messages(both));
    fixture.relay.add_mount(3, 0);
    assert_eq!(again(&mut fixture, 3), RequestAction::Respond(status_response(4, 0)));
}

#[test]
fn unmount_releases_handles_before_forgetting_nodes() {
    let mut fixture = Fixture::new();
    for unique in [2, 4] {
        let id = fixture.send(1, LOOKUP, unique, 1, &[]);
        fixture.respond(Fixture::entry(id));
    }
    let id = fixture.send(1, OPEN, 6, FILE, &[0]);
    fixture.respond(Fixture::opened(id));
    fixture.send(1, FORGET, 8, FILE, &[1]);

    let cleanup = fixture.relay.remove_mount(1, fixture.now);

    let [close] = &cleanup[..] else { panic!("{cleanup:?}") };
    let id = u64_at(close, 8).unwrap();
    assert_eq!(*close, request(RELEASE, id, FILE, &[HANDLE, 0, 0]));
    assert!(fixture.relay.is_busy(), "the file is being closed");
    assert_eq!(fixture.relay.tick(fixture.now), Ok(Vec::new()));

    let (action, _) = fixture.respond(status_response(id, 0));
    assert_eq!((action, fixture.relay.is_busy()), (ResponseAction::Messages(Vec::new()), false));
    let forget = Message::ToServer(request(FORGET, id + 2, FILE, &[1]));
    assert_eq!(fixture.relay.tick(fixture.now), Ok(vec![forget]));
    assert_eq!(fixture.relay.tick(fixture.now), Ok(Vec::new()));
}

#[test]
fn interrupted_request_fails_with_eintr() {
    let mut fixture = Fixture::new();
    let id = fixture.send(1, OPEN, 6, FILE, &[0]);
    let interrupt = &mut request(INTERRUPT, 7, 0, &[6]);
    assert_eq!(fixture.relay.handle_request(1, interrupt, fixture.now), RequestAction::Drop);
    assert_eq!(fixture.relay.tick(fixture.now), Ok(Vec::new()));

    fixture.now += INTERRUPT_TIMEOUT + Duration::from_secs(1);
    let released = vec![Message::ToMount(1, status_response(6, libc::EINTR))];
    assert_eq!(fixture.relay.tick(fixture.now), Ok(released));
    assert_eq!(fixture.relay.tick(fixture.now), Ok(Vec::new()));

    // The server eventually opens the file, but no mount knows the handle.
    let (action, _) = fixture.respond(Fixture::opened(id));
    let ResponseAction::Messages(messages) = action else { panic!("{action:?}") };
    let [Message::ToServer(close)] = &messages[..] else { panic!("{messages:?}") };
    assert_eq!((u32_at(close, 4), u64_at(close, IN_HEADER_BYTES)), (Some(RELEASE), Some(HANDLE)));
}

#[test]
fn create_after_unmount_is_released_then_forgotten() {
    let mut fixture = Fixture::new();
    let id = fixture.send(1, CREATE, 2, 1, &[]);
    fixture.relay.remove_mount(1, fixture.now);

    let (action, _) = fixture.respond([Fixture::entry(id), HANDLE.to_ne_bytes().to_vec()].concat());

    let close = Message::ToServer(request(RELEASE, id + 2, FILE, &[HANDLE, 0, 0]));
    assert_eq!(action, ResponseAction::Messages(vec![close]));
    assert_eq!(fixture.relay.tick(fixture.now), Ok(Vec::new()));
    fixture.respond(status_response(id + 2, 0));
    let forget = Message::ToServer(request(FORGET, id + 4, FILE, &[1]));
    assert_eq!(fixture.relay.tick(fixture.now), Ok(vec![forget]));
}

#[test]
fn unresponsive_server_times_out() {
    let mut fixture = Fixture::new();
    fixture.send(1, LOOKUP, 6, 1, &[]);
    fixture.now += SERVER_TIMEOUT + Duration::from_secs(1);
    assert_eq!(fixture.relay.tick(fixture.now), Err(ServerTimeout));
}

#[test]
fn truncated_messages_do_not_panic() {
    let mut fixture = Fixture::new();
    for operation in 0..50 {
        for length in 0..IN_HEADER_BYTES + 8 {
            let mut truncated = request(operation, 6, 1, &[1, 1]);
            truncated.truncate(length);
            fixture.relay.handle_request(1, &mut truncated, fixture.now);
        }
    }
    for id in 0..10_000 {
        for length in [0, 5, OUT_HEADER_BYTES, OUT_HEADER_BYTES + 8, ENTRY_ATTR_OFFSET + 70] {
            let mut truncated = Fixture::entry(id);
            truncated.truncate(length);
            fixture.relay.handle_response(&mut truncated, fixture.now);
        }
    }
}
