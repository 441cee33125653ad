//! The runtime behind a Unix socket, as `atoll runner` has it; and what only the socket itself can do wrong.

use crate::seam::remote as through;

#[path = "docker.rs"]
mod docker;
mod fence;
mod layers;
mod lease;
mod restart;
#[path = "with_fake.rs"]
mod with_fake;
