//! Integration tests of the SSH gateway, with stock OpenSSH clients, a fake cluster, and a fake daemon that
//! runs real processes.

mod fake_daemon;
mod hostile;
mod openssh;
mod protocol;
mod world;
