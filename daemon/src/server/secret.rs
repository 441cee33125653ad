//! The secret with which connections authenticate.

use atoll_api::daemon::{owner_preamble, preamble};
use parking_lot::Mutex;

/// The role that a connection authenticated as in its preamble.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Client,
    Owner,
}

/// The secret shared with the sandbox's node. See [`super::identity`] for when it changes.
pub struct Secret(Mutex<Preambles>);

impl Secret {
    /// Returns `None` unless `text` is 64 hex digits.
    pub fn new(text: &str) -> Option<Secret> {
        Preambles::new(text).map(|preambles| Secret(Mutex::new(preambles)))
    }

    /// Replaces the secret for new connections. Returns `false` and changes nothing unless `text` is 64 hex
    /// digits.
    pub fn replace(&self, text: &str) -> bool {
        let preambles = Preambles::new(text);
        let is_valid = preambles.is_some();
        if let Some(preambles) = preambles {
            *self.0.lock() = preambles;
        }
        is_valid
    }

    pub fn role(&self, received: &[u8]) -> Option<Role> {
        self.0.lock().role(received)
    }
}

/// The valid preamble for each role.
struct Preambles {
    client: Vec<u8>,
    owner: Vec<u8>,
}

impl Preambles {
    fn new(secret: &str) -> Option<Preambles> {
        let is_secret = secret.len() == 64 && secret.bytes().all(|byte| byte.is_ascii_hexdigit());
        let preambles = || Preambles {
            client: preamble(secret).into_bytes(),
            owner: owner_preamble(secret).into_bytes(),
        };
        is_secret.then(preambles)
    }

    fn role(&self, received: &[u8]) -> Option<Role> {
        if equal_in_constant_time(received, &self.client) {
            Some(Role::Client)
        } else {
            equal_in_constant_time(received, &self.owner).then_some(Role::Owner)
        }
    }
}

/// Compares two slices in a time that depends only on their lengths.
fn equal_in_constant_time(a: &[u8], b: &[u8]) -> bool {
    let difference = a.iter().zip(b).fold(0, |difference, (a, b)| std::hint::black_box(difference | (a ^ b)));
    a.len() == b.len() && difference == 0
}

#[cfg(test)]
mod tests {
    use super::equal_in_constant_time;

    #[test]
    fn comparison_checks_contents_and_length() {
        assert!(equal_in_constant_time(b"abc", b"abc"));
        assert!(!equal_in_constant_time(b"abc", b"abd"));
        assert!(!equal_in_constant_time(b"abc", b"abcd"));
        assert!(!equal_in_constant_time(b"abcd", b"abc"));
    }
}
