//! Operations that list sandboxes.

use atoll_api::ids::SandboxId;

use crate::{ListSandboxes, Order as KeptSandboxes, SandboxPage, SandboxView, SortKey};

regional_operations! {
    ListOp in List {
        List(ListSandboxes) -> SandboxPage,
        /// Internal: returns the matching sandboxes in the receiver's region with their sort keys, unsorted.
        Order(ListSandboxes) -> Vec<(SortKey, SandboxId)>,
        /// Internal: returns the given sandboxes of the receiver's region, in order, if they still match the
        /// list.
        Listed { list: ListSandboxes, sandbox_ids: Vec<SandboxId> } -> Vec<SandboxView>,
        /// Internal: returns an order from the receiver's pagination cache, or `None` if it was evicted.
        KeptOrder { number: u64 } -> Option<KeptSandboxes>,
    }
}
