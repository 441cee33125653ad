//! Lets a full-screen command quit on a key press.

use std::io::{self, Read};

use rustix::process::getpgrp;
use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcgetpgrp, tcsetattr};
use tokio_util::sync::CancellationToken;

/// Disables line buffering and echo until dropped.
pub struct QuitKey {
    original: Termios,
}

impl QuitKey {
    /// Cancels `stop` when the user presses `q`. Returns `None` if stdin is not a terminal, or if this is a
    /// background process, which reading would suspend.
    pub fn listen(stop: CancellationToken) -> Option<QuitKey> {
        tcgetpgrp(io::stdin()).ok().filter(|group| *group == getpgrp())?;
        let original = tcgetattr(io::stdin()).ok()?;
        let mut unbuffered = original.clone();
        unbuffered.local_modes -= LocalModes::ICANON | LocalModes::ECHO;
        tcsetattr(io::stdin(), OptionalActions::Now, &unbuffered).ok()?;
        // A blocking read cannot be cancelled, so this thread may live until the process exits.
        std::thread::spawn(move || {
            if io::stdin().lock().bytes().map_while(Result::ok).any(|key| key == b'q') {
                stop.cancel();
            }
        });
        Some(QuitKey { original })
    }
}

impl Drop for QuitKey {
    fn drop(&mut self) {
        let _ = tcsetattr(io::stdin(), OptionalActions::Now, &self.original);
    }
}
