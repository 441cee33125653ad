//! Runs the suite over a Unix socket, as `atoll runner` does, plus socket-specific tests.

use crate::seam::remote as through;

mod capabilities;
#[path = "docker.rs"]
mod docker;
mod hardening;
mod layers;
mod lease;
mod restart;
#[path = "with_fake.rs"]
mod with_fake;
