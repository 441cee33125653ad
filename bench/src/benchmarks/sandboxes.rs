//! Measures the sandbox lifecycle, and the overhead of a running sandbox.

pub mod burst;
pub mod create;
pub mod database;
pub mod e2b;
pub mod forks;
pub mod gvisor;
pub mod gvisor_create;
pub mod idle;
