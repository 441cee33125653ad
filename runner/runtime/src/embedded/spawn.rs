//! Creates the init processes of sandboxes ahead of time, through a zygote process.

pub(crate) mod init;
pub(crate) mod launch;
pub(crate) mod messages;
pub(crate) mod pool;
pub mod zygote;
pub(crate) mod zygote_client;
