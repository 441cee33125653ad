//! Keeps running sandboxes from exhausting the host's memory and disk space.

pub(crate) mod disk;
pub(crate) mod page_cache;
pub(crate) mod swap;
