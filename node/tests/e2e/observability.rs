//! Tests metrics, traces, events and webhooks.

pub mod events;
pub mod monitoring;
pub mod telemetry;
pub mod traces;
pub mod webhooks;
