//! Tests the REST API as a whole: consistency across nodes, coverage and input validation.

pub mod api;
pub mod bad_input;
pub mod coverage;
pub mod lists;
pub mod names;
pub mod regions;
pub mod warnings;
