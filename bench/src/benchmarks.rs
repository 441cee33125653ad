//! The benchmarks, grouped by subject. Each has a `measure` function that adds its results to the report.

pub mod control_plane;
pub mod data_path;
pub mod sandboxes;
