//! The harness that the integration tests of several crates share.

pub mod dev;
pub mod host_sandboxes;
pub mod network;
pub mod s3;

/// Whether the trials that take long are wanted, too (`deploy/test.sh --all`). Else they are listed as ignored.
pub fn all_are_wanted() -> bool {
    std::env::var_os("ATOLL_TESTS_ALL").is_some()
}
