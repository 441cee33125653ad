//! Where and when sandboxes run: node capacity, the queue, links, moves and warm pools.

pub(super) mod architectures;
mod isolation;
pub(super) mod link;
pub(super) mod moves;
pub(super) mod nodes;
pub(super) mod queue;
pub(super) mod queue_classes;
pub(super) mod warm;
