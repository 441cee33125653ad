//! Merges pages of sandboxes from several regions into one, newest first.

use atoll_consensus::state::region::Cursor;
use atoll_ops::{SandboxPage, SandboxView};

/// Returns the sort key. The ID breaks ties in creation time, so the order is total across regions.
fn key(view: &SandboxView) -> Cursor {
    Cursor::of(view.sandbox_id, &view.record)
}

/// Merges regional pages that start at the same cursor into one page of at most `limit` items.
pub fn merge_pages(pages: Vec<SandboxPage>, limit: usize) -> (Vec<SandboxView>, Option<String>) {
    let more = pages.iter().any(|page| page.next_cursor.is_some());
    let mut items: Vec<SandboxView> = pages.into_iter().flat_map(|page| page.items).collect();
    items.sort_by_key(|view| std::cmp::Reverse(key(view)));
    let truncated = items.len() > limit;
    items.truncate(limit);
    let next = items.last().filter(|_| truncated || more).map(|view| key(view).to_string());
    (items, next)
}
