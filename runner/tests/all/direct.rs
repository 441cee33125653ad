//! Runs the suite against an in-process runtime.

use crate::seam::direct as through;

#[path = "docker.rs"]
mod docker;
#[path = "with_fake.rs"]
mod with_fake;
