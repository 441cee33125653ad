//! The terminal views of API responses. The commands themselves print the stable formats for pipes.

pub mod access;
pub mod cluster;
pub mod resources;
pub mod sandboxes;
