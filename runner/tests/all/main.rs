//! Integration tests for the runner, with a fake runtime and with Docker. Each runs both in-process and over
//! the runner socket.

// The same suite is compiled for both transports.
#[allow(clippy::duplicate_mod)]
mod direct;
#[allow(clippy::duplicate_mod)]
mod remote;

#[path = "../network/namespace.rs"]
#[allow(dead_code, reason = "the tests of the embedded runtime's network use the rest")]
mod namespace;
mod seam;
mod security_page;
#[allow(dead_code, reason = "the embedded runtime's tests use the rest")]
mod world;
