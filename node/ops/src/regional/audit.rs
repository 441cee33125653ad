//! Operations that search the audit log.

use crate::audit::{AuditPage, AuditQuery};

regional_operations! {
    AuditOp in Audit {
        /// Searches an organization's audit log on all reachable nodes.
        Audit(AuditQuery) -> AuditPage,
        /// Internal: searches only the receiver's audit log.
        AuditOfNode(AuditQuery) -> AuditPage,
    }
}
