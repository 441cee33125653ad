//! The runtime in this process.

use crate::seam::direct as through;

#[path = "docker.rs"]
mod docker;
#[path = "with_fake.rs"]
mod with_fake;
