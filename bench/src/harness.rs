//! Code that the benchmarks share: the cluster client, process control, statistics and the report.

pub mod cluster;
pub mod host_resources;
pub mod measure;
pub mod nodes;
pub mod process;
pub mod report;
pub mod serve;
