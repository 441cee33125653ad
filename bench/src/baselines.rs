//! Runs the systems that Atoll is compared with.

pub mod background;
pub mod docker;
pub mod etcd;
pub mod ports;
