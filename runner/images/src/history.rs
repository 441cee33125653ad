//! Merges, prunes and compares the layers that are captured from sandboxes. It reads their tars and unpacks nothing.

mod compact;
mod contents;
mod diff;
mod flatten;
mod listing;
mod patch;
mod patched_file;
mod prune;
#[cfg(test)]
mod tests;
mod tree;

pub(crate) use compact::compact;
pub use contents::Patch;
pub use diff::{Change, ChangeKind, Diff, DiffOptions, FileKind, diff};
pub use flatten::{Flattened, flatten, has_patches};
pub use prune::{Pruned, prune};
