//! Checkers for the histories that the fault tests record.

pub mod history;
pub mod linearize;
