use super::*;

/// A relay with two mounts and a simulated server that has one file.
struct World {
    relay: Relay,
    now: Instant,
}

const FILE: u64 = 7;
const HANDLE: u64 = 70;

impl World {
    fn new() -> World {
        let mut world = World { relay: Relay::default(), now: Instant::now() };
        world.relay.enter(1, 1000);
        world.relay.enter(2, 0);
        world
    }

    /// Sends a request and returns its server-side ID.
    fn ask(&mut self, mount: u64, operation: u32, unique: u64, node: u64, body: &[u64]) -> u64 {
        let mut asked = request(operation, unique, node, body);
        assert_eq!(self.relay.request(mount, &mut asked, self.now), Request::Pass);
        u64_at(&asked, 8).unwrap()
    }

    fn entry(number: u64) -> Vec<u8> {
        let mut entry = answer(number, 0);
        entry.resize(ANSWER_BYTES + ENTRY_BYTES, 9);
        put(&mut entry, ANSWER_BYTES, &FILE.to_ne_bytes());
        entry
    }

    fn opened(number: u64) -> Vec<u8> {
        let mut opened = answer(number, 0);
        opened.extend(HANDLE.to_ne_bytes());
        opened.extend([0; 8]);
        opened
    }

    fn tell(&mut self, mut said: Vec<u8>) -> (Answer, Vec<u8>) {
        (self.relay.answer(&mut said, self.now), said)
    }
}

fn owner(entry: &[u8]) -> (u32, u32) {
    let at = ATTRIBUTES_OF_ENTRY + OWNER_IN_ATTRIBUTES;
    (u32_at(entry, at).unwrap(), u32_at(entry, at + 4).unwrap())
}

#[test]
fn each_mount_gets_its_own_answers_and_its_own_users_files() {
    let mut world = World::new();

    let (first, second) = (world.ask(1, LOOKUP, 10, 1, &[]), world.ask(2, LOOKUP, 10, 1, &[]));
    assert_ne!(first, second);

    for (number, mount, user) in [(second, 2, 0), (first, 1, 1000)] {
        let (told, entry) = world.tell(World::entry(number));
        assert_eq!(told, Answer::Pass { mount });
        assert_eq!((u64_at(&entry, 8), owner(&entry)), (Some(10), (user, user)));
    }
    assert!(!world.relay.is_busy());
}

#[test]
fn the_server_is_greeted_once() {
    let mut world = World::new();
    let mut greeting = request(INIT, 2, 0, &[0, u64::MAX]);
    assert_eq!(world.relay.request(1, &mut greeting, world.now), Request::Pass);
    let flags = u32_at(&greeting, HEADER_BYTES + 12).unwrap();
    assert_eq!(flags, !READ_DIRECTORY_PLUS);
    let again = |world: &mut World, mount| {
        world.relay.request(mount, &mut request(INIT, 4, 0, &[0, u64::MAX]), world.now)
    };
    assert_eq!(again(&mut world, 2), Request::Drop);

    let (told, _) = world.tell(answer(u64_at(&greeting, 8).unwrap(), 0));

    let both = vec![Message::ToMount(1, answer(2, 0)), Message::ToMount(2, answer(4, 0))];
    assert_eq!(told, Answer::Messages(both));
    world.relay.enter(3, 0);
    assert_eq!(again(&mut world, 3), Request::Answer(answer(4, 0)));
}

#[test]
fn what_a_mount_leaves_is_closed_and_only_then_forgotten() {
    let mut world = World::new();
    for unique in [2, 4] {
        let number = world.ask(1, LOOKUP, unique, 1, &[]);
        world.tell(World::entry(number));
    }
    let number = world.ask(1, OPEN, 6, FILE, &[0]);
    world.tell(World::opened(number));
    world.ask(1, FORGET, 8, FILE, &[1]);

    let left = world.relay.leave(1, world.now);

    let [close] = &left[..] else { panic!("{left:?}") };
    let number = u64_at(close, 8).unwrap();
    assert_eq!(*close, request(RELEASE, number, FILE, &[HANDLE, 0, 0]));
    assert!(world.relay.is_busy(), "the file is being closed");
    assert_eq!(world.relay.overdue(world.now), Ok(Vec::new()));

    let (told, _) = world.tell(answer(number, 0));
    assert_eq!((told, world.relay.is_busy()), (Answer::Messages(Vec::new()), false));
    let forget = Message::ToServer(request(FORGET, number + 2, FILE, &[1]));
    assert_eq!(world.relay.overdue(world.now), Ok(vec![forget]));
    assert_eq!(world.relay.overdue(world.now), Ok(Vec::new()));
}

#[test]
fn a_program_that_is_told_to_end_need_not_wait_for_the_server() {
    let mut world = World::new();
    let number = world.ask(1, OPEN, 6, FILE, &[0]);
    let interrupt = &mut request(INTERRUPT, 7, 0, &[6]);
    assert_eq!(world.relay.request(1, interrupt, world.now), Request::Drop);
    assert_eq!(world.relay.overdue(world.now), Ok(Vec::new()));

    world.now += INTERRUPTED_FOR + Duration::from_secs(1);
    let released = vec![Message::ToMount(1, answer(6, libc::EINTR))];
    assert_eq!(world.relay.overdue(world.now), Ok(released));
    assert_eq!(world.relay.overdue(world.now), Ok(Vec::new()));

    // The server eventually opens the file, but no mount knows the handle.
    let (told, _) = world.tell(World::opened(number));
    let Answer::Messages(messages) = told else { panic!("{told:?}") };
    let [Message::ToServer(close)] = &messages[..] else { panic!("{messages:?}") };
    assert_eq!((u32_at(close, 4), u64_at(close, HEADER_BYTES)), (Some(RELEASE), Some(HANDLE)));
}

#[test]
fn a_file_that_is_made_for_a_mount_that_has_gone_is_closed_and_only_then_forgotten() {
    let mut world = World::new();
    let number = world.ask(1, CREATE, 2, 1, &[]);
    world.relay.leave(1, world.now);

    let (told, _) = world.tell([World::entry(number), HANDLE.to_ne_bytes().to_vec()].concat());

    let close = Message::ToServer(request(RELEASE, number + 2, FILE, &[HANDLE, 0, 0]));
    assert_eq!(told, Answer::Messages(vec![close]));
    assert_eq!(world.relay.overdue(world.now), Ok(Vec::new()));
    world.tell(answer(number + 2, 0));
    let forget = Message::ToServer(request(FORGET, number + 4, FILE, &[1]));
    assert_eq!(world.relay.overdue(world.now), Ok(vec![forget]));
}

#[test]
fn a_server_that_never_answers_is_given_up() {
    let mut world = World::new();
    world.ask(1, LOOKUP, 6, 1, &[]);
    world.now += SILENT_FOR + Duration::from_secs(1);
    assert_eq!(world.relay.overdue(world.now), Err(Silent));
}

#[test]
fn no_message_is_too_short() {
    let mut world = World::new();
    for operation in 0..50 {
        for length in 0..HEADER_BYTES + 8 {
            let mut cut = request(operation, 6, 1, &[1, 1]);
            cut.truncate(length);
            world.relay.request(1, &mut cut, world.now);
        }
    }
    for number in 0..10_000 {
        for length in [0, 5, ANSWER_BYTES, ANSWER_BYTES + 8, ATTRIBUTES_OF_ENTRY + 70] {
            let mut cut = World::entry(number);
            cut.truncate(length);
            world.relay.answer(&mut cut, world.now);
        }
    }
}
