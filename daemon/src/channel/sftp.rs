//! An SFTP version 3 server on stdin and stdout, which behaves like OpenSSH's. It runs in a separate process as the
//! sandbox user, so it may block on file I/O and can rely on the kernel's permission checks.

mod attributes;
mod extensions;
mod requests;
mod wire;

use std::fs::File;
use std::io::{self, BufReader, Write};
use std::os::fd::AsFd;
use std::path::Path;

use anyhow::{Context, Result};

use crate::sys::accounts::Accounts;

/// Serves requests until the client closes stdin.
pub fn serve_stdio() -> Result<()> {
    let mut input = BufReader::with_capacity(wire::PACKET_BYTES_MAX as usize, io::stdin().lock());
    // `Stdout` would split each response at its last newline.
    let mut output = File::from(io::stdout().as_fd().try_clone_to_owned().context("use standard output")?);
    let mut server = requests::Server::new(Accounts::read(Path::new("/etc")));
    while let Some(request) = wire::read_packet(&mut input).context("read a request")? {
        let response = server.respond(&request).context("parse a request")?;
        output.write_all(&response).context("write a response")?;
    }
    Ok(())
}
