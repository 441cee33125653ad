//! Operations that list sandboxes.

use atoll_api::ids::SandboxId;

use crate::{ListSandboxes, Order as KeptSandboxes, SandboxPage, SandboxView, SortKey};

regional_operations! {
    ListOp in List {
        List(ListSandboxes) -> SandboxPage,
        /// Between nodes: the sandboxes of the receiver's region that match a list, with sort keys but unsorted.
        Order(ListSandboxes) -> Vec<(SortKey, SandboxId)>,
        /// Between nodes: those of these sandboxes in the receiver's region that still match the list, in this order.
        Listed { list: ListSandboxes, sandbox_ids: Vec<SandboxId> } -> Vec<SandboxView>,
        /// Between nodes: an order that the receiver keeps for a client's next pages; `None` if it was dropped.
        KeptOrder { number: u64 } -> Option<KeptSandboxes>,
    }
}
