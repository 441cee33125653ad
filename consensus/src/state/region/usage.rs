//! Usage metering and limits per organization.

pub(super) mod footprint;
pub(super) mod itemized;
pub(super) mod meter;
pub(super) mod quota;
