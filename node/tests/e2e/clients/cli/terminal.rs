//! Runs a shell command on a PTY, using `script`.

use std::io::{Read, Write};
use std::process::{Child, Stdio};

use super::{TIMEOUT, User};

pub struct Terminal {
    script: Child,
    screen: Vec<u8>,
}

impl Terminal {
    pub fn start(user: &User, command: &str) -> Terminal {
        let mut script = user.command("timeout");
        script.args([&TIMEOUT.as_secs().to_string(), "script", "-qec", command, "/dev/null"]);
        script.env("TERM", "xterm").env("SHELL", "/bin/sh").stdin(Stdio::piped()).stdout(Stdio::piped());
        Terminal { script: script.spawn().unwrap(), screen: Vec::new() }
    }

    /// Waits for `text`, and returns all output so far.
    pub fn wait_for(&mut self, text: &str) -> String {
        while !self.screen.ends_with(text.as_bytes()) {
            let mut byte = [0];
            let read = self.script.stdout.as_mut().unwrap().read_exact(&mut byte);
            assert!(read.is_ok(), "expected {text:?} in {:?}", String::from_utf8_lossy(&self.screen));
            self.screen.extend(byte);
        }
        String::from_utf8_lossy(&self.screen).into_owned()
    }

    pub fn answer(&mut self, prompt: &str, keys: &str) {
        self.wait_for(prompt);
        self.script.stdin.as_mut().unwrap().write_all(keys.as_bytes()).unwrap();
    }

    /// Waits for the command to exit, and returns all of its output.
    pub fn finish(mut self) -> String {
        self.script.stdout.take().unwrap().read_to_end(&mut self.screen).unwrap();
        let (status, screen) = (self.script.wait().unwrap(), String::from_utf8(self.screen).unwrap());
        assert_ne!(status.code(), Some(124), "timed out: {screen:?}");
        screen
    }
}
