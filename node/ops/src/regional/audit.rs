//! Operations that search the audit log.

use crate::audit::{AuditPage, AuditQuery};

regional_operations! {
    AuditOp in Audit {
        /// What was changed in an organization, of all nodes that answer.
        Audit(AuditQuery) -> AuditPage,
        /// The same of the receiver only. Sent only by nodes.
        AuditOfNode(AuditQuery) -> AuditPage,
    }
}
