//! Tests the CLI, the SDKs, third-party clients and the manual's examples.

pub mod cli;
pub mod e2b;
pub mod editors;
pub mod integrations;
pub mod manual;
pub mod sdk;
