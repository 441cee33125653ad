//! Merges, prunes and compares the layers that are captured from sandboxes. It reads their tars and unpacks nothing.

mod compact;
mod diff;
mod listing;
mod prune;
#[cfg(test)]
mod tests;
mod tree;

pub(crate) use compact::compact;
pub use diff::{Change, ChangeKind, Diff, FileKind, diff};
pub use prune::{Pruned, prune};
