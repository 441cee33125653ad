//! Maps sandboxes to the requests that are creating them, so that their operations appear in those requests'
//! traces.

use std::collections::HashMap;
use std::sync::Arc;

use atoll_api::ids::SandboxId;
use parking_lot::Mutex;
use tracing::Span;

/// Parent spans by sandbox. Clones share state. Empty unless tracing is enabled.
#[derive(Debug, Clone, Default)]
pub struct ParentSpans(Arc<Mutex<HashMap<SandboxId, Span>>>);

/// Keeps the span registered as the parent of the sandbox's operations until dropped.
#[derive(Debug)]
#[must_use]
pub struct ParentSpanGuard {
    parent_spans: ParentSpans,
    sandbox_id: SandboxId,
}

impl ParentSpans {
    /// Registers `span` for a sandbox. Spans are dropped outside the lock, because dropping the last
    /// reference exports the span.
    pub fn register(&self, sandbox_id: SandboxId, span: Span) -> ParentSpanGuard {
        let previous = self.0.lock().insert(sandbox_id, span);
        drop(previous);
        ParentSpanGuard { parent_spans: self.clone(), sandbox_id }
    }

    pub(crate) fn get(&self, sandbox_id: SandboxId) -> Option<Span> {
        self.0.lock().get(&sandbox_id).cloned()
    }
}

impl Drop for ParentSpanGuard {
    fn drop(&mut self) {
        let span = self.parent_spans.0.lock().remove(&self.sandbox_id);
        drop(span);
    }
}
