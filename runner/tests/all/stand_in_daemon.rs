//! A stub daemon for runner tests. It uses only `std` and is built statically by the test that needs it. It
//! sends a hello, responds to `GET` after the preamble, reaps no children and exits on SIGTERM.
//!
//! The sandbox environment in its config controls it:
//! - `MUTE`: never send the hello.
//! - `QUIT`: exit immediately with code 3.
//! - `LOCALHOST_PORT`: also listen on this port of 127.0.0.1, and write `inside` to every client.
//! - `PUBLIC_PORT`: the same on all addresses.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::net::UnixStream;
use std::thread;

unsafe extern "C" {
    fn signal(number: i32, handler: extern "C" fn(i32)) -> usize;
    fn _exit(code: i32) -> !;
}

extern "C" fn on_sigterm(_: i32) {
    unsafe { _exit(143) }
}

fn main() {
    unsafe { signal(15, on_sigterm) };
    let config = std::fs::read_to_string("/.atoll/run/config.json").expect("config");
    let secret = json_string(&config, "secret").expect("secret");
    let sandbox_id = json_string(&config, "sandboxId").expect("sandbox id");
    if json_string(&config, "QUIT").is_some() {
        std::process::exit(3);
    }
    for (name, address) in [("LOCALHOST_PORT", "127.0.0.1"), ("PUBLIC_PORT", "0.0.0.0")] {
        let Some(port) = json_string(&config, name) else { continue };
        let listener = TcpListener::bind(format!("{address}:{port}")).expect("bind");
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let _ = (&stream).write_all(b"inside");
            }
        });
    }
    let listener = TcpListener::bind("127.0.0.1:2280").expect("bind 2280");
    if json_string(&config, "MUTE").is_none() {
        let mut hello = UnixStream::connect("/.atoll/run/hello.sock").expect("hello socket");
        let line =
            format!("{{\"sandboxId\":\"{sandbox_id}\",\"secret\":\"{secret}\",\"version\":\"stand-in\"}}\n");
        hello.write_all(line.as_bytes()).expect("hello");
    }
    for stream in listener.incoming().flatten() {
        let expected = format!("ATOLL/1 {secret}\n");
        thread::spawn(move || serve(stream, &expected));
    }
}

fn serve(mut stream: TcpStream, expected: &str) {
    let mut preamble = vec![0u8; expected.len()];
    if stream.read_exact(&mut preamble).is_err() || preamble != expected.as_bytes() {
        return;
    }
    let mut request = [0u8; 1024];
    if stream.read(&mut request).is_ok_and(|count| count > 0) {
        let _ =
            stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 8\r\nConnection: close\r\n\r\nstand-in");
    }
}

/// Extracts the value of `"name":"value"`, which is sufficient for the runner's JSON.
fn json_string(json: &str, name: &str) -> Option<String> {
    let rest = json.split_once(&format!("\"{name}\":\""))?.1;
    Some(rest.split_once('"')?.0.to_owned())
}
